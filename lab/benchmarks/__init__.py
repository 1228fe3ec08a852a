"""The benchmarks that `diloco-lab bench` runs."""

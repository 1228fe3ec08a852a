"""The benchmarks that `diloco bench` runs."""

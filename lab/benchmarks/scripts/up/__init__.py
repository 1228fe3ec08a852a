"""Scripts that run `diloco up` and measure its processes from outside."""

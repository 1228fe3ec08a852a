"""`diloco-lab bench chaos`: faults.py injects faults into the run of cluster.py, and history.py checks the outcome."""

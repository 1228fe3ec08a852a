"""`diloco doctor`: checks whether this machine can take part in a run. Start with diagnose.py."""

"""`diloco doctor`: checks whether this machine can join a run. Start with diagnose.py."""

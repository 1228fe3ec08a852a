"""Simulated `cuda` devices for a CPU build of PyTorch. launch.py runs a command with them; device.cpp explains them."""

"""One pretraining job on two machines, with DDP, torchft and this project. Start with `trials.py` and `runner.py`."""

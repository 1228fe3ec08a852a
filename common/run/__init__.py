"""What a run stores: its folder, metrics, tapes and model files."""

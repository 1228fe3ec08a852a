"""What the syncer reports about a run: its status, metrics and advice. No merge depends on any of it."""

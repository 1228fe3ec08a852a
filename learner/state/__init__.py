"""State that the training thread shares with the network thread."""

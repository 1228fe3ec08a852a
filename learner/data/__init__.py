"""Reads the rows that the run leases to this learner (docs/method/data.md). Start with feed.py."""

"""The job, the plan for sharing it, and positions in its data (docs/method/data.md)."""

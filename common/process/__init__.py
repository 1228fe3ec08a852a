"""Process-level concerns: signals, resource limits and standard streams."""

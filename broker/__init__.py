"""The broker forwards frames, so that each process needs only one address. It never imports torch or reads payloads."""

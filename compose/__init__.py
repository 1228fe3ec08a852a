"""Launchers for a run: `diloco up` on this machine, and the Docker Compose files."""

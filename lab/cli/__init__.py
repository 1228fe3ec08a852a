"""The `diloco-lab` command."""

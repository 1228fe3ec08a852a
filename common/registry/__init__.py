"""The run's membership, token counts and step metadata in Redis."""

"""The global model, delta aggregation and the outer optimizer."""

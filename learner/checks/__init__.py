"""Checks that run in each step: whether the optimizer stepped, the loss is finite, and the model is unchanged."""

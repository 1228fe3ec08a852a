"""Modules shared by several components: settings, errors, logging, tensors, networking and the registry."""

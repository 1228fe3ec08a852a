"""The learner's sockets and network threads."""

"""Which rows a learner reads, and the count of those that it has trained on."""

"""Fragment layouts, flat vectors, digests and codecs."""

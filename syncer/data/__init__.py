"""Who reads which rows, and how many of them were distinct. No I/O."""

"""The progress of a shared job, and who reads which rows (docs/method/data.md). No I/O."""

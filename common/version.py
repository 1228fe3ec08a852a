"""The package version, for the parts that report it to their peers."""

__version__ = "0.10.0"

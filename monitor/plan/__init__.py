"""`diloco plan`: predicts a run from a description of its machines."""

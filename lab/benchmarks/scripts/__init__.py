"""Stand-alone scripts that reproduce the results in the documentation.

They are not part of the wheel: run them from a checkout, in the environment that `make setup` creates.
"""

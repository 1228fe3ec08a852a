"""The launchers put this folder on a command's PYTHONPATH, so it must hold no module other than sitecustomize."""

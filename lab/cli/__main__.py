"""Module entry point, `python -m diloco_lab.cli`."""

from .commands import main

if __name__ == "__main__":
    main()

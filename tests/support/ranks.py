"""Processes of one mesh, with the environment that torchrun gives them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from transport import free_port

SIZE = 2


def run_ranks(script: ModuleType, folder: Path, *arguments: str) -> None:
    """Run a script with these arguments in each process. It writes to FOLDER, its first argument. None may fail."""
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "LOCAL_WORLD_SIZE": str(SIZE)}
    environment = os.environ | place | {"WORLD_SIZE": str(SIZE)}
    command = [sys.executable, str(script.__file__), str(folder), *arguments]
    started = [
        subprocess.Popen(command, env=environment | {"RANK": str(rank), "LOCAL_RANK": str(rank)})
        for rank in range(SIZE)
    ]
    try:
        assert [process.wait() for process in started] == [0] * SIZE, "also that no process hangs as it exits"
    finally:
        for process in started:
            process.kill()
            process.wait()


def results(folder: Path, name: str, size: int = SIZE) -> list[Any]:
    """What each process has saved under this name."""
    return [torch.load(folder / f"{name}-{rank}.pt") for rank in range(size)]

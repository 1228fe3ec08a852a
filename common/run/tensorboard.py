"""TensorBoard event files in a run's folder.

TensorBoard's own writer keeps a thread and a file per directory, and blocks or raises in its caller after a failed
write. This one only uses its encoding.
"""

from __future__ import annotations

import io
import math
import os
import time
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

from ..errors import MissingLibrary
from ..log import Repeats, get_logger

log = get_logger("tensorboard")


def is_installed() -> bool:
    return find_spec("tensorboard") is not None


def check_installed() -> None:
    """Raise MissingLibrary unless TensorBoard is installed."""
    if not is_installed():
        raise MissingLibrary.of("--tensorboard", "tensorboard>=2.16.2", extra="tensorboard")


class EventWriter:
    """Appends scalars to this process's event file in each subfolder of `folder`. Failed writes are only logged."""

    def __init__(self, folder: Path) -> None:
        check_installed()
        from tensorboard.compat.proto.event_pb2 import Event  # noqa: PLC0415
        from tensorboard.summary.writer.record_writer import RecordWriter  # noqa: PLC0415

        self._event = Event
        self._records = RecordWriter
        self._folder = folder
        self._file_name = f"events.out.tfevents.{time.time():017.6f}.{os.getpid()}"  # files are read in this order
        self._failures = Repeats(60.0)

    def write(self, subfolder: str, step: int, scalars: Mapping[str, float | None]) -> None:
        """Append one event. None is written as NaN."""
        path = self._folder / subfolder / self._file_name
        encoded = io.BytesIO()
        event = self._event(wall_time=time.time(), step=step)
        for tag, value in scalars.items():
            event.summary.value.add(tag=tag, simple_value=math.nan if value is None else value)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("ab", buffering=0) as file:
                size = file.tell()
                header = [] if size else [self._event(wall_time=event.wall_time, file_version="brain.Event:2")]
                for each in (*header, event):
                    self._records(encoded).write(each.SerializeToString())
                if file.write(encoded.getvalue()) < encoded.tell():
                    file.truncate(size)  # a partial record would hide all later ones
                    raise OSError(f"no space left for {path}")
        except OSError as error:
            if self._failures.due(time.monotonic()):
                log.warning("tensorboard_failed", message=f"events are lost until they can be written: {error}")

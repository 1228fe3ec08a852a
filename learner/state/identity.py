"""Identity of a learner or observer: run, name, incarnation and the layout of its model, as sent in its messages."""

from __future__ import annotations

import os
import random
import re
import socket
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any, Literal

import torch

from ...common.config import MESSAGE_BYTES, ScriptLength
from ...common.errors import Malformed, SettingError
from ...common.net.frames import HEADER_BYTES, decode, encode, pack_layout, unpack_layout
from ...common.net.messages import MAX_COUNT, Hello, Who
from ...common.tensors.fragments import Layout
from ..model.tensors import Entry


@dataclass(frozen=True, kw_only=True)
class Identity:
    """One membership: a name, and a random incarnation that is unique to this join."""

    run: str
    name: str
    incarnation: int
    layout: Layout
    role: Literal["learner", "observer"] = "learner"
    data_hash: str = ""
    device: str = ""
    host: str = ""
    pid: int = 0
    public_device: torch.device = torch.device("cpu")
    """Holds the public model."""
    length: ScriptLength | None = None

    @property
    def who(self) -> Who:
        return self.name, self.incarnation

    @property
    def sender(self) -> dict[str, Any]:
        """The fields of a message that name its sender."""
        return {"run": self.run, "name": self.name, "incarnation": self.incarnation}

    @cached_property
    def hello(self) -> Hello:
        """Sent once both uplinks are proven."""
        return Hello(
            **self.sender,
            role=self.role,
            fingerprint=self.layout.fingerprint,
            data_hash=self.data_hash,
            device=self.device,
            host=self.host,
            pid=self.pid,
            **asdict(self.layout.provenance),
            bulk_proven=True,
            **(self.length or ScriptLength())._asdict(),
            payload=pack_layout(self.layout),
        )


def layout_to_send(entries: Sequence[Entry]) -> Layout:
    """The layout of the model in `entries`. Raises SettingError if no Hello can carry it. Call before connecting."""
    layout = Layout(tuple(entry.spec() for entry in entries))
    try:
        packed = pack_layout(layout)
        unpack_layout(packed)
    except (Malformed, ValueError, TypeError) as wrong:  # msgpack raises the latter two
        raise SettingError(f"the model cannot join a run, since the run would reject its {wrong}") from wrong
    if len(packed) > MESSAGE_BYTES - HEADER_BYTES:
        raise SettingError(
            f"names and shapes of the model's {len(layout.tensors)} tensors take {len(packed)} bytes, and a message "
            f"holds {MESSAGE_BYTES - HEADER_BYTES}: give the modules shorter names, or combine small tensors"
        )
    return layout


def identify(
    run: str,
    name: str,
    entries: Sequence[Entry],
    layout: Layout,
    *,
    data_hash: str = "",
    observer: bool = False,
    length: ScriptLength | None = None,
    public_device: torch.device | str = "cpu",
) -> Identity:
    """The identity of this process, with the model in `entries`. Raises SettingError if no Hello can carry it, or if
    `public_device` is neither the CPU nor the one CUDA device that holds all trainable tensors.
    """
    device = next(entry.source.device for entry in entries if entry.kind == "trainable")
    public_device = _public_device(entries, public_device)
    device_name = torch.cuda.get_device_name(device) if device.type == "cuda" else str(device)
    me = Identity(
        run=run,
        name=name,
        incarnation=random.SystemRandom().randrange(1, MAX_COUNT),
        layout=layout,
        role="observer" if observer else "learner",
        data_hash=data_hash,
        device=_plain(device_name, 64),
        host=_plain(socket.gethostname(), 255),
        pid=os.getpid(),
        length=length,
        public_device=public_device,
    )
    try:
        decode(encode(me.hello))
    except (Malformed, ValueError, TypeError) as wrong:
        raise SettingError(f"{name} cannot join run {run}, which would reject its Hello: {wrong}") from wrong
    return me


def _public_device(entries: Sequence[Entry], wanted: torch.device | str) -> torch.device:
    """`wanted`, with its number. SettingError unless it is the CPU, or the CUDA device of all trainable tensors."""
    devices = {entry.source.device for entry in entries if entry.kind == "trainable"}
    if str(wanted) == "cpu":
        return torch.device("cpu")
    device: torch.device = next(iter(devices))
    if len(devices) == 1 and device.type == "cuda" and str(wanted) in {"cuda", str(device)}:
        return device
    raise SettingError(
        f"public_device={wanted}, but the model is on {', '.join(sorted(map(str, devices)))}; "
        "give the one CUDA device that holds all of it, or 'cpu'"
    )


def _plain(text: str, most: int) -> str:
    """Printable ASCII of at most `most` characters: no Hello may be rejected because of a display text."""
    return re.sub(r"[^ -~]", "?", text)[:most]

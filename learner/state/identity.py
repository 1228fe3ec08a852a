"""Identity of a learner or observer: run, name, incarnation and the layout of its model, as sent in its messages."""

from __future__ import annotations

import os
import random
import re
import socket
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal, NamedTuple

import torch

from ...common.config import MESSAGE_BYTES
from ...common.data.job import Job
from ...common.data.plan import RowLimit
from ...common.errors import Malformed, SettingError
from ...common.hardware import Hardware, local_hardware
from ...common.net.frames import HEADER_BYTES, decode, encode, pack_layout, unpack_layout
from ...common.net.messages import Hello, Who
from ...common.schema import MAX_COUNT
from ...common.tensors.device import accelerator_id, device_name
from ...common.tensors.fragments import Layout
from ..model.tensors import TensorEntry


class Script(NamedTuple):
    """What a script has told join() about its training."""

    job: Job = Job()
    shared_data: bool = True
    loss_should_fall: bool | None = None
    row_limit: RowLimit = RowLimit()


@dataclass(frozen=True, kw_only=True)
class Identity:
    """Describes a learner or observer to the syncer. The random `incarnation` is unique to each join."""

    run: str
    name: str
    incarnation: int
    layout: Layout
    role: Literal["learner", "observer"] = "learner"
    data_hash: str = ""
    device: str = ""
    host: str = ""
    pid: int = 0
    hardware: Hardware = Hardware()
    model_device: torch.device = torch.device("cpu")
    """The device of the first trainable tensor."""
    script: Script = Script()
    share_model: bool = True

    @property
    def shares_data(self) -> bool:
        """Whether the learner trains on the run's common dataset. No fingerprint of private data is sent."""
        return self.script.shared_data

    @property
    def who(self) -> Who:
        return self.name, self.incarnation

    @property
    def sender(self) -> dict[str, Any]:
        """The fields of a message that name its sender."""
        return {"run": self.run, "name": self.name, "incarnation": self.incarnation}

    @cached_property
    def hello(self) -> Hello:
        """The message that asks the syncer for admission. It is sent once both uplinks are connected."""
        return Hello(
            **self.sender,
            role=self.role,
            fingerprint=self.layout.fingerprint,
            data_hash=self.data_hash,
            device=self.device,
            host=self.host,
            pid=self.pid,
            hardware=self.hardware,
            provenance=self.layout.provenance,
            share_model=self.share_model,
            bulk_connected=True,
            job=replace(self.script.job, start=0.0),
            row_limit=self.script.row_limit,
            shared_data=self.script.shared_data,
            loss_should_fall=self.script.loss_should_fall,
            payload=pack_layout(self.layout),
        )


def layout_to_send(entries: Sequence[TensorEntry]) -> Layout:
    """Return the model's layout. Raise SettingError if it does not fit in a Hello. Call before connecting."""
    layout = Layout(tuple(entry.spec() for entry in entries))
    try:
        packed = pack_layout(layout)
        unpack_layout(packed)
    except (Malformed, ValueError, TypeError) as error:  # msgpack raises the latter two
        raise SettingError(f"the model cannot join a run, since the run would reject its {error}") from error
    if len(packed) > MESSAGE_BYTES - HEADER_BYTES:
        raise SettingError(
            f"the names and shapes of the model's {len(layout.tensors)} tensors take {len(packed)} bytes, but a "
            f"message holds at most {MESSAGE_BYTES - HEADER_BYTES}; give the modules shorter names, or combine small "
            "tensors"
        )
    return layout


def identify(
    run: str,
    name: str,
    entries: Sequence[TensorEntry],
    layout: Layout,
    *,
    data_hash: str = "",
    observer: bool = False,
    script: Script | None = None,
    share_model: bool = True,
) -> Identity:
    """Create this process's identity for the model in `entries`.

    Raises SettingError if the identity does not fit in a Hello.
    """
    device = next(entry.source.device for entry in entries if entry.kind == "trainable")
    me = Identity(
        run=run,
        name=name,
        incarnation=random.SystemRandom().randrange(1, MAX_COUNT),
        layout=layout,
        role="observer" if observer else "learner",
        data_hash=data_hash,
        device=_plain(device_name(device), 64),
        host=_plain(socket.gethostname(), 255),
        pid=os.getpid(),
        hardware=local_hardware(accelerator_id(device)),
        script=script or Script(),
        share_model=share_model,
        model_device=device,
    )
    try:
        decode(encode(me.hello))
    except (Malformed, ValueError, TypeError) as error:
        raise SettingError(f"{name} cannot join run {run}, which would reject its Hello: {error}") from error
    return me


def _plain(text: str, most: int) -> str:
    """Reduce `text` to at most `most` printable ASCII characters, so that it cannot invalidate a Hello."""
    return re.sub(r"[^ -~]", "?", text)[:most]

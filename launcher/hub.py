"""Addresses and keys of `diloco up --host`, whose broker accepts learners from other machines."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path

from ..common.config import FIRST_LEARNER
from ..common.errors import SettingError
from ..common.net.auth_keys import Role, new_key, revoke
from ..common.net.sockets import Address
from ..common.run.folder import RunFolder
from .ports import LOOPBACK

REMOTE = "remote"
"""Name of the key shared by remote learners."""
_ROLES: dict[str, Role] = {"syncer": "syncer", "evaluator": "observer"}
_LOOPBACK_OF = {"0.0.0.0": LOOPBACK, "::": "::1"}  # noqa: S104 only compared


def local_host(host: str | None) -> str:
    """Return the host that local processes use to reach the broker."""
    return _LOOPBACK_OF.get(host, host) if host else LOOPBACK


def public_address(host: str, port: int) -> str:
    """Return the broker's address for other machines."""
    return str(Address(socket.gethostname() if host in _LOOPBACK_OF else host, port))


def key_file(folder: RunFolder, name: str) -> Path:
    """Return a process's key file, creating it on first use. Resuming keeps existing keys and revocations."""
    path = folder.path / "learner.key" if name == REMOTE else folder.keys / f"{name}.key"
    if not path.exists():
        run = folder.setup().settings.run
        role = _ROLES.get(name, "learner")
        with suppress(SettingError):  # a grant exists only if the key file was deleted
            revoke(folder.keys, role=role, run=run, name=name)
        new_key(folder.keys, role=role, run=run, name=name, may_stop=name == FIRST_LEARNER).save(path)
    return path

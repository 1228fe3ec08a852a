"""Authentication keys for a broker's clients. A client holds the secret key, and the broker keeps a public grant.

    DIR/broker.key                   the broker's own key pair, mode 0600
    DIR/grants/RUN.ROLE.NAME.json    one grant for each key: run, role, name and public key; no secret

A key serves NAME and every NAME-*, so that replicas can share it. No error message quotes the content of a file.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal, cast, get_args

import zmq
from typing_extensions import Self

from ..config import NAME_PATTERN, check_name
from ..errors import SettingError
from ..files import write_text
from ..redaction import KeySource, KeyText, is_invitation
from .invitation import Invitation

Role = Literal["syncer", "learner", "observer"]
ROLES: tuple[Role, ...] = get_args(Role)
FORMAT = 1
"""Format version of the key and grant files, stored in their `diloco_key` field."""
FILE_BYTES = 4096
"""Upper bound of a key file's size."""
KEY_PATTERN = re.compile(r"[0-9a-zA-Z.\-:+=^!/*?&<>()\[\]{}@%$#]{40}")
"""Matches a CURVE key: 32 bytes in ZeroMQ's Z85 text encoding."""


@dataclass(frozen=True, kw_only=True)
class Grant:
    """The broker's record of a key: its public half, run, role and name."""

    run: str
    role: Role
    name: str
    public: str
    """The public key, in ZeroMQ's Z85 text encoding."""
    may_stop: bool = False
    """Whether the holder is permitted to end the run."""

    @property
    def can_stop(self) -> bool:
        return self.may_stop or self.role == "syncer"

    def __str__(self) -> str:
        return f"{self.role} {self.name} of {self.run}"

    @property
    def file_name(self) -> str:
        return f"{self.run}.{self.role}.{self.name}.json"

    def may_be_called(self, name: str) -> bool:
        """Return whether a holder of this key may use `name`: the key's own NAME, or NAME-*."""
        return NAME_PATTERN.fullmatch(name) is not None and f"{name}-".startswith(f"{self.name}-")


@dataclass(frozen=True, kw_only=True)
class Key(Grant):
    """A client's key: its run, role, name and key pair, and the broker's public key, which authenticates the broker."""

    secret: str = field(repr=False)
    """The client's secret key, in Z85."""
    broker: str
    """The broker's public key, in Z85."""

    @classmethod
    def load(cls, source: KeySource) -> Self:
        """Load a key from its file, its text or an invitation. Raise SettingError if it is unreadable or invalid."""
        if is_invitation(source):
            held = Invitation.parse(_content(source))
            pair = {"public": held.public, "secret": held.secret}
            return cls(run=held.run, role="learner", name=held.name, broker=held.broker_key, may_stop=False, **pair)
        return cls(**_read(source, "run", "role", "name", "public", "secret", "broker"))

    def save(self, path: Path) -> None:
        """Write the key file atomically with mode 0600. Raise SettingError if `path` exists or is unwritable."""
        _write_new(path, self.text(), 0o600)

    def text(self) -> str:
        """Return the content of the key file, which includes the secret key."""
        return _text(asdict(self))

    @property
    def grant(self) -> Grant:
        return Grant(run=self.run, role=self.role, name=self.name, public=self.public, may_stop=self.may_stop)


class KeyRing:
    """A broker's key folder: its own key pair, and its clients' grants as of the last `reload`."""

    def __init__(self, directory: Path) -> None:
        """Load the keys. Raise SettingError if the directory has no broker key or cannot be read."""
        self.directory = directory
        if not (directory / "broker.key").exists():
            raise SettingError(
                f"the key folder {directory} has no broker.key; create the first key with: diloco keys new --role "
                f"syncer --run RUN --name syncer --dir {directory}"
            )
        pair = _read(directory / "broker.key", "public", "secret")
        self.public: str = pair["public"]
        self.secret: str = pair["secret"]
        self._grants: dict[str, Grant] = {}
        self._files: dict[str, tuple[tuple[int, int, int], Grant | SettingError]] = {}
        """For each grant file: its inode, modification time and size when it was last read, and the result."""
        try:
            self.reload()
        except OSError as cause:
            raise SettingError(f"the key folder {directory} cannot be read: {cause.strerror}") from cause

    @property
    def grants(self) -> list[Grant]:
        """All grants, sorted by run, role and name."""
        return sorted(self._grants.values(), key=lambda grant: grant.file_name)

    def grant_of(self, public: str) -> Grant | None:
        """Return the grant for a public key, or None if the key is unknown or revoked."""
        return self._grants.get(public)

    def reload(self) -> None:
        """Read the new and changed grants, and warn once about each file that is invalid or unreadable.

        An unreadable file is retried on the next call. Raises OSError, leaving the grants unchanged, if the directory
        cannot be read. A missing directory counts as empty.
        """
        grants: dict[str, Grant] = {}
        files = {}
        for name, stamp in sorted(self._stat_grants().items()):
            stamp_before, before = self._files.get(name, (None, None))
            if before is None or stamp != stamp_before or _is_transient(before):
                grant = self._read_grant(name)
            else:
                grant = before
            if isinstance(grant, Grant) and (grant.file_name != name or grant.public in grants):
                path = self.directory / "grants" / name
                grant = SettingError(f"the content of the grant {path} does not match its file name; create a new key")
            if isinstance(grant, Grant):
                grants[grant.public] = grant
            elif str(grant) != str(before):
                _warn(str(grant))
            files[name] = stamp, grant
        self._grants = grants
        self._files = files

    def _read_grant(self, name: str) -> Grant | SettingError:
        try:
            return Grant(**_read(self.directory / "grants" / name, "run", "role", "name", "public"))
        except SettingError as error:
            return error

    def _stat_grants(self) -> dict[str, tuple[int, int, int]]:
        """Return the inode, modification time and size of each grant file, by file name."""
        found = {}
        with suppress(FileNotFoundError), os.scandir(self.directory / "grants") as entries:
            for entry in entries:
                if entry.name.endswith(".json") and not entry.name.startswith("."):
                    with suppress(FileNotFoundError):  # revoked meanwhile
                        about = os.stat(entry.path)  # noqa: PTH116 an entry's own stat may be as old as the listing
                        found[entry.name] = (about.st_ino, about.st_mtime_ns, about.st_size)
        return found


def new_key(directory: Path, *, role: Role, run: str, name: str, may_stop: bool = False) -> Key:
    """Create a key for the broker whose keys are in `directory`. The broker's own key pair is created on first use.

    Raises SettingError if an existing key permits the same name, because the two holders could impersonate each other.
    Learners and observers share one namespace, since both send Hellos.
    """
    check_name("--run", run)
    check_name("--name", name)
    public, secret = (half.decode() for half in zmq.curve_keypair())
    with _locked_ring(directory) as ring:
        key = Key(run=run, role=role, name=name, public=public, secret=secret, broker=ring.public, may_stop=may_stop)
        for held in ring.grants:
            if held.run == run and _share_names(held, role, name):
                raise SettingError(
                    f"{directory} already has a key for {held}, and a key for NAME also permits NAME-*; choose a name "
                    f"other than {name}, or revoke that key first"
                )
        _write_new(directory / "grants" / key.grant.file_name, _text(asdict(key.grant)), 0o644)
    return key


def _share_names(held: Grant, role: Role, name: str) -> bool:
    """Return whether a new key's names would overlap with those of `held`. Syncers have a separate namespace."""
    own, other = f"{held.name}-", f"{name}-"
    is_same_namespace = (held.role == "syncer") == (role == "syncer")
    return is_same_namespace and (own.startswith(other) or other.startswith(own))


@contextmanager
def _locked_ring(directory: Path) -> Iterator[KeyRing]:
    """Lock and yield the keys in `directory`, creating the broker's key pair on first use.

    Without the lock, two processes that create a key at the same time would both find the name free.
    """
    path = directory / "broker.key"
    if not path.exists():
        public, secret = (half.decode() for half in zmq.curve_keypair())
        try:
            _write_new(path, _text({"public": public, "secret": secret}), 0o600)
        except SettingError:
            if not path.exists():  # otherwise another process created it
                raise
    try:
        file = path.open("r+b")
    except OSError as cause:
        raise SettingError(f"cannot create a key in {directory}: {cause.strerror}") from cause
    with file:
        fcntl.flock(file, fcntl.LOCK_EX)  # until it is closed
        yield KeyRing(directory)


def revoke(directory: Path, *, role: Role, run: str, name: str) -> Grant:
    """Revoke a key, or raise SettingError if it does not exist. A running broker disconnects it within seconds."""
    for grant in KeyRing(directory).grants:
        if (grant.run, grant.role, grant.name) == (run, role, name):
            path = directory / "grants" / grant.file_name
            try:
                path.unlink(missing_ok=True)
            except OSError as cause:
                raise SettingError(f"the grant {path} cannot be removed: {cause.strerror}") from cause
            return grant
    raise SettingError(f"{directory} has no key for {role} {name} of {run}; see: diloco keys list --dir {directory}")


# --- files -----------------------------------------------------------------------------------------------------------
def _text(fields: Mapping[str, object]) -> str:
    fields = {name: value for name, value in fields.items() if value is not False}  # only granted rights are listed
    # Env files end a value at a line break, and shells split it at spaces.
    return json.dumps({"diloco_key": FORMAT, **fields}, separators=(",", ":")) + "\n"


def _warn(message: str) -> None:
    from ..log import get_logger  # noqa: PLC0415 slow to import, and not needed by clients that only read a key

    get_logger("keys").warning("grant_unreadable", why=message)


def _is_transient(read: Grant | SettingError) -> bool:
    """Return whether the failure was a read error, which may be transient, rather than invalid content."""
    return isinstance(read, SettingError) and isinstance(read.__cause__, OSError)


def _content(source: KeySource) -> bytes:
    if isinstance(source, KeyText):
        # `docker run --env-file` and secret forms keep a value's quotes and escapes. No key contains a backslash.
        return source.content.replace(rb"\n", b"").replace(rb"\"", b'"').strip().strip(b"'\"")
    try:
        with source.open("rb") as file:
            return file.read(FILE_BYTES + 1)
    except OSError as cause:
        raise SettingError(f"the key file {source} cannot be read: {cause.strerror}") from cause


def _read(source: KeySource, *names: str) -> dict[str, Any]:
    """Parse a key file or key text with the fields `names`. Raises SettingError, which never quotes the content."""
    octets = _content(source)
    invalid = SettingError(
        f"the key ({len(octets)} bytes, not shown) is neither an existing file nor the text of a valid key; pass a key "
        "file's path, or set DILOCO_KEY to its whole content, including the braces and quotes"
        if isinstance(source, KeyText)
        else f"{source} is not a valid key file; create one with diloco keys new"
    )
    try:
        fields = json.loads(octets) if len(octets) <= FILE_BYTES else None
    except (ValueError, RecursionError):
        raise invalid from None  # the cause would quote the content
    if not isinstance(fields, dict) or fields.pop("diloco_key", None) != FORMAT:
        raise invalid
    rights = {"may_stop": fields.pop("may_stop")} if "role" in names and fields.get("may_stop") is True else {}
    if fields.keys() != set(names):
        raise invalid
    for name, value in fields.items():
        pattern = KEY_PATTERN if name in ("public", "secret", "broker") else NAME_PATTERN
        if not isinstance(value, str) or not pattern.fullmatch(value):
            raise invalid
        if name == "role" and value not in ROLES:
            raise invalid
    return cast("dict[str, Any]", fields | rights)


def _write_new(path: Path, text: str, mode: int) -> None:
    """Create a file atomically, and its folder if needed. Raise SettingError if the file exists."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o755)
        try:
            write_text(temporary, text, mode)
            os.link(temporary, path)  # unlike a rename, it never replaces a file
        finally:
            temporary.unlink(missing_ok=True)
    except FileExistsError as cause:
        raise SettingError(
            f"{path} already exists and was not changed; choose a different name or remove it"
        ) from cause
    except OSError as cause:
        raise SettingError(f"{path} cannot be written: {cause.strerror}") from cause


def held_key(source: KeySource | None, *roles: Role) -> Key | None:
    """Load the key in `source`, if any. Raise SettingError if it is invalid or has none of the given `roles`."""
    if source is None:
        return None
    key = Key.load(source)
    if key.role not in (roles or ROLES):
        raise SettingError(
            f"the key {source} is for {key.role}s and cannot be used here; use a key created with diloco keys new "
            f"--role {roles[0]} --run {key.run}"
        )
    return key


def run_of(key: Key | None, run: str, source: KeySource | None) -> str:
    """Return the key's run, or `run` without a key. Raise SettingError if the two conflict."""
    if key is None:
        return run
    if run not in ("", key.run):
        raise SettingError(f"the key {source} is for the run {key.run}, not for --run {run}; omit --run")
    return key.run


def check_called(key: Key | None, name: str, source: KeySource | None) -> str:
    """Return `name` if the key permits it. Raise SettingError otherwise."""
    if key is not None and not key.may_be_called(name):
        raise SettingError(
            f"the key {source} permits only the names {key.name} and {key.name}-*, not {name}; use {key.name}-{name}, "
            "or omit the name"
        )
    return name

"""Durable key-value storage for a run: a folder or an object store. Imports no torch."""

from __future__ import annotations

import errno
import fcntl
import math
import os
import re
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

from ...common.config import SLOWEST_BYTES_PER_SECOND, storage_location
from ...common.errors import MissingLibrary, PeerLost, SettingError
from ...common.files import WRITING, sync
from ...common.log import Repeats, get_logger

T = TypeVar("T")
Bytes = bytes | memoryview
PROBE = "probe-"
SETTINGS = "settings.json"
CHUNK_BYTES = 2**20
TIMEOUT_SECONDS = 10.0
"""How long an object store may be silent before a request fails."""
PATIENCE_SECONDS = 120.0
_PART_BYTES = 2**23
_MOST_PARTS = 9000
_PARTS_IN_FLIGHT = 4
_OWN_TEMPORARY = f"{WRITING}{secrets.token_hex(6)}-"


class Storage(ABC):
    """A thread-safe store of objects under keys such as `log/000000000007`. `str()` is its location, without secrets.

    Every write is atomic, and durable when it returns. Failures are OSError; a write that failed may still take effect.
    """

    @abstractmethod
    def create(self, key: str, parts: Sequence[Bytes]) -> None:
        """Write the concatenated parts only if the key is absent.

        Raises FileExistsError otherwise. If a response was lost, the existing object may be this call's own.
        """

    @abstractmethod
    def upload(self, key: str, parts: Iterable[Bytes], size: int) -> None:
        """Write or replace an object of about `size` bytes, without holding all of it in memory."""

    @abstractmethod
    def download(self, key: str) -> Generator[Bytes]:
        """Yield an object in chunks. Raises FileNotFoundError."""

    @abstractmethod
    def get(self, key: str) -> bytes:
        """Return a whole object. Raises FileNotFoundError."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Delete an object if it exists."""

    @abstractmethod
    def list(self, prefix: str) -> list[str]:
        """Return the full keys that start with `prefix`, sorted."""

    def put(self, key: str, data: Bytes) -> None:
        """Write or replace a small object."""
        self.upload(key, [data], len(data))

    def leftovers(self) -> Sequence[str]:
        """Return the keys of other processes' unfinished writes, which `list` omits."""
        return []

    def probe(self, *, is_shared: bool = True) -> None:  # noqa: ARG002
        """Test the storage. Raise SettingError if it lacks conditional writes or consistent listings, or OSError.

        With `is_shared`, `create` must also exclude writers on other machines.
        """
        key = f"{PROBE}{secrets.token_hex(8)}"
        content = bytes(4096)
        with suppress(FileExistsError):  # the client's own retry
            self.create(key, [content])
        with suppress(FileExistsError):
            self.create(key, [b"replaced"])
        is_kept = self.get(key) == content
        is_listed = key in self.list(PROBE)
        self.delete(key)
        if not (is_kept and is_listed):
            lacking = "consistent listings" if is_kept else "conditional writes (If-None-Match)"
            raise SettingError(
                f"{self} does not support {lacking}, so two syncers could overwrite each other's work; "
                "upgrade the server, or use a different --storage"
            )


def open_storage(location: str | Path) -> Storage:
    """Open a folder, or an s3://, gs:// or az:// URL, without accessing it yet. Raises SettingError."""
    location = storage_location(str(location))
    return ObjectStorage(location) if "://" in location else FolderStorage(Path(location))


@contextmanager
def reported(storage: Storage) -> Iterator[Storage]:
    """Turn a failure of the storage into PeerLost if a restart may help, and into SettingError otherwise."""
    try:
        yield storage
    except OSError as error:
        kind = PeerLost if isinstance(error, ConnectionError | TimeoutError) else SettingError
        problem = str(error).removeprefix(f"{storage}: ")
        if error.strerror:
            problem = f"{error.strerror}; it must be a writable folder with free space"
        raise kind(f"cannot use {storage}: {problem}") from error


def patiently(operation: Callable[[], T]) -> T:
    """Repeat an idempotent operation while the server is unreachable, for up to PATIENCE_SECONDS."""
    deadline = math.inf
    pause = 0.5
    while True:
        try:
            return operation()
        except (ConnectionError, TimeoutError) as error:
            # The time counts from the first failure, since a large upload may have run for much longer.
            deadline = min(deadline, time.monotonic() + PATIENCE_SECONDS)
            if time.monotonic() >= deadline:
                raise
            get_logger("syncer").warning("storage_unavailable", message=f"{error}; retrying")
        time.sleep(pause)
        pause = min(2 * pause, 5.0)


def persistently(operation: Callable[[], T]) -> T:
    """Retry an operation forever while the storage is full or has I/O errors, and `patiently` if unreachable."""
    warnings = Repeats(30.0)
    while True:
        try:
            return patiently(operation)
        except OSError as error:
            if type(error) is not OSError:  # such as a wrong path or missing permissions
                raise
            if warnings.due(time.monotonic()):
                get_logger("syncer").warning("storage_unavailable", message=f"waiting for the run's storage: {error}")
        time.sleep(0.5)


class FolderStorage(Storage):
    """Storage in a local or shared folder, created by the first write. Hard links make `create` atomic, even on NFS."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._has_existed = self._has_held_run = self._lacks_links = False

    def __str__(self) -> str:
        return str(self.root)

    def create(self, key: str, parts: Sequence[Bytes]) -> None:
        self._write_whole(key, parts, self._link)

    def put(self, key: str, data: Bytes) -> None:
        self._write_whole(key, [data], os.replace)

    def upload(self, key: str, parts: Iterable[Bytes], size: int) -> None:  # noqa: ARG002
        self._write(key, parts, os.replace)

    def download(self, key: str) -> Generator[Bytes]:
        with self._present(), (self.root / key).open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk

    def get(self, key: str) -> bytes:
        with self._present():
            return (self.root / key).read_bytes()

    def delete(self, key: str) -> None:
        path = self.root / key
        with self._present():
            path.unlink(missing_ok=True)
        if path.parent != self.root:
            with suppress(OSError):  # it still holds other objects
                path.parent.rmdir()

    def list(self, prefix: str) -> list[str]:
        with self._present():
            return sorted(self._walk(prefix[: prefix.rfind("/") + 1], prefix))

    def leftovers(self) -> Sequence[str]:
        paths = self.root.glob(f"{WRITING}*")
        return [path.name for path in paths if path.is_file() and not path.name.startswith(_OWN_TEMPORARY)]

    def probe(self, *, is_shared: bool = True) -> None:
        super().probe()
        if is_shared and self._lacks_links:
            raise SettingError(
                f"{self} is on a file system without hard links, which conditional writes need; set --storage to "
                "a folder on a different file system, or to the bucket's URL if this is a mounted bucket"
            )

    def _link(self, source: Path, target: Path) -> None:
        """Hard-link `source` to `target`, and raise FileExistsError if `target` exists.

        Without hard links (exFAT, many FUSE mounts), rename under a lock instead, which other machines may not see.
        """
        try:
            os.link(source, target)
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS):
                raise
            self._lacks_links = True
            with (self.root / ".create-lock").open("ab") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                with suppress(FileNotFoundError):
                    target.stat()
                    raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target)) from None
                source.rename(target)

    def _walk(self, folder: str, prefix: str) -> Iterator[str]:
        with suppress(FileNotFoundError), os.scandir(self.root / folder) as entries:
            for entry in entries:
                key = folder + entry.name
                if key.startswith(prefix) and not entry.name.startswith(".") and key != "lost+found":
                    yield from self._walk(f"{key}/", prefix) if entry.is_dir() else [key]

    def _write_whole(self, key: str, parts: Sequence[Bytes], commit: Callable[[Path, Path], None]) -> None:
        try:
            self._write(key, parts, commit)
        except FileNotFoundError:  # a new leader mistook a spare's temporary file for a leftover
            self._write(key, parts, commit)

    def _write(self, key: str, parts: Iterable[Bytes], commit: Callable[[Path, Path], None]) -> None:
        path = self.root / key
        temporary = self.root / (_OWN_TEMPORARY + secrets.token_hex(6))
        if not self._has_existed and not self.root.exists():
            self.root.mkdir(parents=True, exist_ok=True)
            sync(self.root.parent)
        with self._present():
            try:
                with temporary.open("xb") as file:
                    file.writelines(parts)
                    file.flush()
                    os.fsync(file.fileno())
                for folder in reversed(Path(key).parents[:-1]):
                    with suppress(FileExistsError):
                        (self.root / folder).mkdir()
                        sync((self.root / folder).parent)
                commit(temporary, path)
            finally:
                temporary.unlink(missing_ok=True)
            sync(path.parent)

    @contextmanager
    def _present(self) -> Iterator[None]:
        """Raise OSError if the folder has been removed or unmounted, both before and after the enclosed operation.

        Otherwise the storage would look empty, and a write to a bare mount point would succeed without being durable.
        """
        self._check_root()
        try:
            yield
        finally:
            self._check_root()

    def _check_root(self) -> None:
        has_existed = self._has_existed
        has_held_run = self._has_held_run
        if (self.root / SETTINGS).is_file():
            self._has_existed = self._has_held_run = True
        elif (exists := self.root.is_dir()) and not has_held_run:
            self._has_existed = True
        elif has_existed:
            raise OSError(f"{self} no longer {f'holds the run ({SETTINGS})' if exists else 'exists'}; restore it")


class ObjectStorage(Storage):
    """Storage under a prefix in a bucket. obstore reads the endpoint and the credentials from the environment.

    PermissionError means that a retry cannot help until the credentials or the server's configuration change.
    """

    def __init__(self, url: str, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        try:
            import obstore.store  # noqa: PLC0415
        except ImportError as error:
            raise MissingLibrary.of(f"--storage {url}", "obstore", extra="storage") from error
        if url.startswith("s3:"):
            _check_aws_variables()
        self._obstore: Any = obstore
        self._url = url
        self._seconds = timeout_seconds
        self._writers: dict[int, Any] = {}
        try:
            with self._translated():
                self._reader = self._client(timeout=86400.0, read_timeout=timeout_seconds)
        except OSError as error:
            raise SettingError(f"cannot open --storage {error}; see `diloco docs recovery`") from None

    def __str__(self) -> str:
        return self._url

    def create(self, key: str, parts: Sequence[Bytes]) -> None:
        data = b"".join(parts)
        try:
            with self._translated():
                self._writer(len(data)).put(key, data, mode="create")
        except ConnectionError as error:  # a server that refuses the write may reset the connection, as MinIO does
            try:
                with self._translated():
                    self._reader.head(key)
            except OSError:
                raise error from None
            raise FileExistsError(f"{self}: the object already exists") from None

    def upload(self, key: str, parts: Iterable[Bytes], size: int) -> None:
        part_bytes = max(_PART_BYTES, size // _MOST_PARTS)
        data = map(bytes, parts) if size > part_bytes else b"".join(parts)
        with self._translated():
            writer = self._writer(min(size, part_bytes * _PARTS_IN_FLIGHT))
            writer.put(key, data, chunk_size=part_bytes, max_concurrency=_PARTS_IN_FLIGHT)

    def download(self, key: str) -> Generator[Bytes]:
        with self._translated():
            for chunk in self._reader.get(key).stream(CHUNK_BYTES):
                yield memoryview(chunk)

    def get(self, key: str) -> bytes:
        return b"".join(self.download(key))

    def delete(self, key: str) -> None:
        with suppress(FileNotFoundError), self._translated():
            self._reader.delete(key)

    def list(self, prefix: str) -> list[str]:
        with self._translated():
            rows = self._reader.list(prefix.rpartition("/")[0] or None).collect()
        return sorted(key for row in rows if (key := row["path"]) and key.startswith(prefix))

    def _writer(self, size: int) -> Any:
        """Return a client whose timeout suits an upload of `size` bytes. Only a timeout can detect a stalled upload."""
        extra_seconds = 2 ** (size // SLOWEST_BYTES_PER_SECOND).bit_length() // 2
        if extra_seconds <= self._seconds / 2:
            return self._reader
        if extra_seconds not in self._writers:
            self._writers[extra_seconds] = self._client(timeout=self._seconds + extra_seconds)
        return self._writers[extra_seconds]

    def _client(self, **seconds: float) -> Any:
        options: dict[str, object] = {name: timedelta(seconds=value) for name, value in seconds.items()}
        options["allow_http"] = True  # applies only if the user has configured an http:// endpoint
        retries = {"max_retries": 3, "retry_timeout": timedelta(seconds=self._seconds)}
        return self._obstore.store.from_url(self._url, client_options=options, retry_config=retries)

    @contextmanager
    def _translated(self) -> Iterator[None]:
        errors = self._obstore.exceptions
        try:
            yield
        except errors.AlreadyExistsError:
            raise FileExistsError(f"{self}: the object already exists") from None
        except (errors.BaseError, FileNotFoundError, NotImplementedError, ValueError) as error:
            kind, problem = _diagnose(error)
            raise kind(f"{self}: {problem}") from None


def _check_aws_variables() -> None:
    """Raise SettingError for malformed AWS_* environment variables, on which obstore would panic."""
    for name, value in os.environ.items():
        if re.fullmatch("AWS_ENDPOINT(_URL(_S3)?)?", name) and not re.fullmatch(r"https?://\S+", value):
            raise SettingError(f"{name} must start with http:// or https://; correct it, or unset it for Amazon S3")
        if name.startswith("AWS_") and not value.isprintable():
            raise SettingError(f"{name} contains a line break or another control character; remove it")


# The storage library reports most failures with one exception type, so only its message tells them apart.
_DIAGNOSES: tuple[tuple[str, type[OSError], str], ...] = (
    ("NoSuchBucket|ContainerNotFound", PermissionError, "the bucket does not exist; create it, or correct the URL"),
    ("RequestTimeTooSkewed", PermissionError, "this machine's clock differs too much from the server's; correct it"),
    ("incorrectly configured region|AuthorizationHeaderMalformed", PermissionError, "wrong region; set AWS_REGION"),
    (
        "401 Unauthorized|403 Forbidden|ExpiredToken|InvalidToken",
        PermissionError,
        "access was denied; check the credentials in the environment and their permissions",
    ),
    (
        r"169\.254\.169\.254|metadata\.google",
        PermissionError,
        "no credentials were found; set them in the environment (for S3: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY)",
    ),
    ("501 Not Implemented", PermissionError, "the server does not support conditional writes; upgrade it"),
    ("507 Insufficient|QuotaExceeded", OSError, "the store is full; free some space"),
    ("(?i:timed ?out)", TimeoutError, "the server did not respond in time"),
    (r"status code: (5\d\d|429)", ConnectionError, "the server is unavailable or overloaded"),
    (
        "HTTP error|error sending request",
        ConnectionError,
        "the server is unreachable; check the endpoint and the network",
    ),
)


def _diagnose(error: Exception) -> tuple[type[OSError], str]:
    """Return the OSError type and a message for a storage failure. Omit URLs and bodies, which may hold secrets."""
    text = str(error)
    code = "".join(f" ({name})" for name in re.findall(r"<Code>(\w+)</Code>", text)[:1])
    for pattern, kind, problem in _DIAGNOSES:
        if re.search(pattern, text):
            return kind, problem + code
    summary = re.sub(r"\w+://\S+", "request", re.split(r"[<{\n]", text)[0]).rstrip(": ")
    return FileNotFoundError if isinstance(error, FileNotFoundError) else OSError, summary + code

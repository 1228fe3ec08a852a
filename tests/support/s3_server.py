"""A real S3 server (MinIO) on loopback. `make test-storage` installs it."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from transport import free_port
from waiting import wait_for

BUCKET = "runs"
MINIO = shutil.which("minio") or shutil.which("minio", path=Path(sys.prefix) / "minio" / "bin")


class S3Server:
    """One server with one bucket. Clients need the variables in `environment`."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_port()
        self.user, self.secret = f"user{secrets.token_hex(6)}", secrets.token_hex(16)
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.port}",
            "AWS_ACCESS_KEY_ID": self.user,
            "AWS_SECRET_ACCESS_KEY": self.secret,
            "AWS_REGION": "us-east-1",
        }

    def url(self) -> str:
        """A new, empty location for --storage."""
        return f"s3://{BUCKET}/{secrets.token_hex(4)}"

    def start(self) -> None:
        assert MINIO, "minio is not installed; run `make test-storage`"
        (self.folder / "data" / BUCKET).mkdir(parents=True, exist_ok=True)
        settings = {"ROOT_USER": self.user, "ROOT_PASSWORD": self.secret, "BROWSER": "off", "UPDATE": "off"}
        with (self.folder / "minio.log").open("ab") as log:
            self._process = subprocess.Popen(
                [MINIO, "server", "--address", f"127.0.0.1:{self.port}", str(self.folder / "data")],
                env={f"MINIO_{name}": value for name, value in settings.items()}
                | {"HOME": str(self.folder), "PATH": os.defpath, "CI": "1"},  # CI: no preallocated buffers
                stdout=log,
                stderr=log,
            )
        try:
            wait_for(self._is_ready, "the S3 server is ready", 120)
        except BaseException:
            self.kill()
            raise

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Requests hang meanwhile, and may take effect afterwards."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            os.waitpid(self._process.pid, os.WUNTRACED)
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def _is_ready(self) -> bool:
        assert self._process.poll() is None, (self.folder / "minio.log").read_text()
        try:
            with closing(HTTPConnection("127.0.0.1", self.port, timeout=5)) as connection:
                connection.request("GET", "/minio/health/cluster")
                return connection.getresponse().status == 200
        except OSError:
            return False


@contextmanager
def running_s3(folder: Path) -> Iterator[S3Server]:
    server = S3Server(folder)
    server.start()
    try:
        yield server
    finally:
        server.kill()

"""Record the upgrade fixtures of a release: `python record_release.py VERSION`."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tarfile
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgpack
import upgrade_script
import zmq
from decoupled_diloco.common.net.frames import encode
from decoupled_diloco.common.net.messages import MESSAGES, Notice, Ping, Stop
from decoupled_diloco.common.net.sockets import Address
from decoupled_diloco.common.run.folder import RunFolder
from run import Process, wait_until_ended
from stored_fields import current_records, spelled
from transport import free_port
from upgrade_script import STEPS, logged_steps
from waiting import wait_for

RELEASES = Path(__file__).parents[1] / "upgrade" / "releases"
RUNS = {"paused": "shards", "killed": "table"}
"""How each run ends, and its data. A killed run is recovered from its log, and not only from a checkpoint."""
RARE_MESSAGES = [
    Stop(run="it", name="owner"),
    Ping(run="it", name="a", nonce=1, reply_bytes=4, payload=b"ping"),
    Notice(run="it", name="a", incarnation=1, term=1, kind="reset", message="fetch every fragment again"),
]
MACHINE_FILES = {"logs", "command.json", "run.json", "report.html"}


def record_run(place: Path, ending: str) -> list[list[bytes]]:
    """Train half of the job in `place`, and return the longest message of each kind that the broker forwarded."""
    port = free_port()
    address = Address.parse(f"tcp://127.0.0.1:{port}")
    options = ["--run=it", "--learners=2", "--no-dashboard", "--max-time=1h", "--outer-momentum=0.1"]
    command = ["python", "-m", upgrade_script.__name__, RUNS[ending]]
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(Path(__file__).parent),
        "SECONDS_PER_STEP": "0.3",  # so that the last second, which a kill loses, has few rows
    }
    with ExitStack() as stack:
        context: zmq.Context[Any] = stack.enter_context(zmq.Context())
        sockets = [stack.enter_context(context.socket(zmq.SUB)) for _ in range(2)]
        for socket, endpoint in zip(sockets, (address.control_out, address.bulk_out), strict=True):
            socket.rcvhwm = 0
            socket.subscribe(b"")
            endpoint.connect(socket)
        with Process(place, "up", *options, f"--broker-port={port}", "--", *command, environment=environment) as up:
            wait_for(lambda: len(logged_steps(place)) > 1.1 * STEPS, "two learners are past the middle", 300)
            if ending == "paused":
                assert up.interrupt(60) == 130, up.output
            else:
                pids = [up.pid, *RunFolder(place / "runs/it").run_map()["processes"].values()]
                for number in signal.SIGSTOP, signal.SIGKILL:  # so that none reacts to the death of another
                    for pid in pids:
                        os.kill(pid, number)
                wait_until_ended(pids)
        heard = []
        for socket in sockets:
            while socket.poll(0):
                heard.append(socket.recv_multipart())
    heard.sort(key=lambda frames: len(frames[1]))
    return list({kind_of(frames): frames for frames in heard}.values())


def kind_of(frames: list[bytes]) -> str:
    return frames[0].decode().split("/")[1]


def _portable(file: tarfile.TarInfo) -> tarfile.TarInfo | None:
    is_output = file.name.endswith(".txt")
    return None if is_output or Path(file.name).name in MACHINE_FILES else file


def main(scratch: Path, version: str) -> None:
    if (RELEASES / version).exists():
        sys.exit(f"the fixtures of {version} exist, and are never recorded again")
    release = scratch / version
    release.mkdir()
    messages = [list(map(bytes, encode(each))) for each in RARE_MESSAGES]
    for ending in RUNS:
        messages += record_run(scratch / ending, ending)
        with tarfile.open(release / f"{ending}.tar.gz", "w:gz") as archive:
            archive.add(scratch / ending, ".", filter=_portable)
    missing = MESSAGES.keys() - set(map(kind_of, messages))
    assert not missing, f"add {missing} to RARE_MESSAGES"
    (release / "messages.msgpack").write_bytes(msgpack.packb(messages))
    with (release / "stored_fields.txt").open("w") as listing:
        for path, fields in current_records().items():
            print(path, *(spelled(field, path) for field in fields), file=listing)
    shutil.copytree(release, RELEASES / version)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        main(Path(temporary), sys.argv[1])

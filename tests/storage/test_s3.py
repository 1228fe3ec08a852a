"""--storage on a real S3 server."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.errors import Superseded
from decoupled_diloco.syncer.storage.backend import ObjectStorage, open_storage, patiently
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from facts import assert_mentions
from logged import logged
from records import bookkeeping_at
from run import START_SECONDS, TEXT, Run, wait_until_ended
from s3_server import S3Server, running_s3
from states import advance, fresh, leader, reader, seeded, settings
from storage_contract import check_contract
from waiting import wait_for

pytestmark = pytest.mark.storage


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with running_s3(tmp_path_factory.mktemp("s3")) as running:
        yield running


@pytest.fixture
def s3(server: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> S3Server:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    return server


def test_s3_fulfils_the_storage_contract(s3: S3Server) -> None:
    url = s3.url()
    open_storage(f"{url}-neighbour").put("lease", b"another run")
    check_contract(open_storage(url))


def test_large_objects_are_streamed_in_both_directions(s3: S3Server) -> None:
    storage, mib, used = open_storage(s3.url()), 320, list[float]()

    def measure() -> None:
        used.append(int(re.findall(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024)

    def chunks() -> Iterator[bytes]:
        for number in range(mib):
            measure()
            yield bytes([number % 256]) * 2**20

    storage.upload("large", chunks(), mib * 2**20)
    offset = 0
    for chunk in storage.download("large"):
        measure()
        assert chunk[0] == offset // 2**20 % 256
        offset += len(chunk)
    storage.delete("large")
    assert offset == mib * 2**20
    assert max(used) - used[0] < 100


def test_checkpoints_are_restored_exactly_and_a_deposed_leader_changes_nothing(s3: S3Server) -> None:
    url, model = s3.url(), fresh()
    with seeded(url) as old:
        new = leader(url)
        for _ in range(3):
            advance(model)
            new.save(model.snapshot(), bookkeeping_at())
        before = new.storage.list("")
        with pytest.raises(Superseded):
            old.save(fresh().snapshot(), bookkeeping_at())
    assert new.storage.list("") == before
    assert len(new.storage.list("checkpoint-")) == 2 * 3
    restored = reader(url).restore(settings())
    assert restored is not None
    assert restored.state.model_hash() == model.model_hash()


@pytest.mark.parametrize(
    ("changes", "bucket", "code", "expected"),
    [
        ({"AWS_SECRET_ACCESS_KEY": "SECRET"}, "runs", 2, "check the credentials"),
        ({"AWS_ACCESS_KEY_ID": "SECRET"}, "runs", 2, "check the credentials"),
        ({"AWS_SESSION_TOKEN": "SECRET"}, "runs", 2, "check the credentials"),
        ({"AWS_SESSION_TOKEN": "SECRET\n"}, "runs", 2, "AWS_SESSION_TOKEN"),
        ({}, "absent", 2, "the bucket does not exist"),
        ({"AWS_ENDPOINT_URL": "http://user:SECRET@127.0.0.1:1"}, "runs", 3, "unreachable"),
        ({"AWS_ENDPOINT_URL": "127.0.0.1:1"}, "runs", 2, "must start with http"),
    ],
)
def test_a_wrong_configuration_is_one_message_without_secrets(
    *,
    s3: S3Server,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    changes: dict[str, str],
    bucket: str,
    code: int,
    expected: str,
) -> None:
    for name, value in changes.items():
        monkeypatch.setenv(name, value)
    assert run_command(["syncer", "--own-model", "--storage", f"s3://{bucket}/it"]) == code
    (message,) = capfd.readouterr().err.splitlines()
    assert expected in message
    assert not any(secret in message for secret in ("SECRET", s3.user, s3.secret))
    assert not list(Path().iterdir())


def test_a_store_that_ignores_conditional_writes_is_refused(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    objects: dict[str, bytes] = {}

    class Unconditional(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            objects[self.path] = self.rfile.read(int(self.headers["Content-Length"]))
            self.reply(b"")

        def do_GET(self) -> None:
            self.reply(b"<ListBucketResult/>" if "?" in self.path else objects.get(self.path))

        def do_POST(self) -> None:
            (key,) = re.findall("<Key>(.*)</Key>", self.rfile.read(int(self.headers["Content-Length"])).decode())
            del objects[f"/runs/{key}"]
            self.reply(f"<DeleteResult><Deleted><Key>{key}</Key></Deleted></DeleteResult>".encode())

        def reply(self, body: bytes | None) -> None:
            self.send_response_only(404 if body is None else 200)
            self.send_header("ETag", "1")
            self.send_header("Content-Length", str(len(body or b"")))
            self.end_headers()
            self.wfile.write(body or b"")

    with HTTPServer(("127.0.0.1", 0), Unconditional) as old:
        threading.Thread(target=old.serve_forever, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{old.server_port}")
        code = run_command(["syncer", "--own-model", "--storage", s3.url()])
        old.shutdown()
    assert_mentions(capsys.readouterr().err, "If-None-Match", "--storage")
    assert (code, objects) == (2, {})


def test_requests_to_a_hung_server_time_out_and_succeed_when_it_returns(s3: S3Server, tmp_path: Path) -> None:
    storage = ObjectStorage(s3.url(), timeout_seconds=0.5)
    with logged(tmp_path) as events, ThreadPoolExecutor(5) as threads:
        with s3.frozen():
            retried = threads.submit(patiently, lambda: storage.put("a", b"1"))
            errors = [
                threads.submit(storage.create, "small", [b"1"]).exception,
                threads.submit(storage.create, "larger", [bytes(2**17)]).exception,
                threads.submit(storage.get, "a").exception,
                threads.submit(Checkpoints(storage).restore, settings()).exception,
            ]
            assert [type(error(60)) for error in errors] == [TimeoutError] * 4
            wait_for(lambda: events("storage_unavailable"), "the outage is logged")
        retried.result()
    assert open_storage(str(storage)).get("a") == b"1"


def test_a_killed_run_continues_and_exports_from_s3_after_its_disk_is_lost(s3: S3Server, tmp_path: Path) -> None:
    url = s3.url()
    storage, options = open_storage(url), ["--storage", url, "--learners", "1"]
    with Run(tmp_path / "a", *options, "--checkpoint-every", "24") as first:
        first.wait_until_training()
        wait_for(lambda: first.events("syncer", "checkpoint"), "a checkpoint is written", START_SECONDS)
        s3.kill()
        wait_for(lambda: first.events("syncer", "log_failed"), "the outage is reported", START_SECONDS)
        s3.start()
        wait_for(lambda: first.events("syncer", "log_recovered"), "the log is written again", START_SECONDS)
        first.wait_for_versions(1, "merging resumes")
        assert first.run_map["faults"] == 0
        published, tokens, pids = first.versions(), first.merged_of("learner-1"), first.pids()
        os.kill(first.pid_of("syncer"), signal.SIGKILL)
    wait_until_ended(pids, 120)
    assert not list(first.folder.path.glob("global/checkpoint-*"))
    shutil.rmtree(tmp_path / "a")

    with Run(tmp_path / "b", *options, "--data", TEXT, "--threads", "1", "--no-evaluator", resumes=True) as second:
        wait_for(lambda: min(second.versions()) >= 0, "the run is restored", START_SECONDS)
        assert second.events("syncer", "seeded") == []
        assert all(now >= before for now, before in zip(second.versions(), published, strict=True))
        second.wait_for_versions(1, "training continues")
        assert run_command(["stop", str(second.folder.path), "--timeout", "120"]) == 0
        results = second.final_metrics()
    assert results["tokens_merged"] > tokens
    final = second.folder.model.read_bytes()
    local = [path.read_bytes() for path in (tmp_path / "b").rglob("*") if path.is_file()]
    for content in (*local, storage.get("settings.json")):
        assert s3.secret.encode() not in content
    shutil.rmtree(tmp_path / "b")

    model, summary = map(storage.get, storage.list("results-"))
    assert (model, json.loads(summary)["model_hash"]) == (final, results["model_hash"])
    storage.delete(max(key for key in storage.list("checkpoint-") if key.endswith("manifest.json")))
    assert run_command(["export", "--storage", url, "--to", "model.safetensors"]) == 0
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [final]

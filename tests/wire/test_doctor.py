"""`diloco doctor` against real brokers and syncers."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco import __version__, join
from decoupled_diloco.broker import probes
from decoupled_diloco.broker.broker import Broker
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import BrokerConfig, RunSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.net.auth_keys import ROLES, Key, Role, new_key
from decoupled_diloco.common.net.connection_monitor import Refusal
from decoupled_diloco.common.net.messages import PROTOCOL, SyncerHeartbeat
from decoupled_diloco.common.net.sockets import Address, PublishSocket
from decoupled_diloco.monitor.doctor.checks import Check
from decoupled_diloco.monitor.doctor.diagnose import diagnose, exit_code
from facts import assert_mentions
from run import DILOCO
from session_mailbox import mailbox_of
from syncer_run import syncer_run
from torch import nn
from transport import context, free_port
from waiting import wait_for, with_growing_timeout

HEARTBEAT = SyncerHeartbeat(
    run="r",
    term=1,
    state="running",
    t=7,
    steps=9,
    step_seconds=0.1,
    versions=(),
    calls=(),
    syncer=1,
    package=__version__,
    settings=RunSettings(run="r").to_map(),
)


@contextlib.contextmanager
def broker(keys: Path | None = None) -> Iterator[str]:
    port = free_port()
    running = Broker(BrokerConfig(port=port, keys=keys))
    running.start()
    try:
        yield f"tcp://127.0.0.1:{port}"
    finally:
        running.stop()


def key_file(place: Path, role: Role, name: str = "me") -> Path:
    file = place / f"{role}.key"
    new_key(place / "keys", role=role, run="r", name=name).save(file)
    return file


@pytest.fixture
def send_heartbeats() -> Iterator[Callable[..., None]]:
    """What sends heartbeats of run r to an address, until the test ends."""
    over = threading.Event()
    threads: list[threading.Thread] = []

    def begin(address: str, key: Path | None = None) -> None:
        thread = threading.Thread(target=_heartbeat, args=(address, key, over))
        threads.append(thread)
        thread.start()

    yield begin
    over.set()
    for thread in threads:
        thread.join()


def _heartbeat(address: str, key: Path | None, over: threading.Event) -> None:
    with context() as made:
        held = None if key is None else Key.load(key)
        up = PublishSocket(made, Address.parse(address).control_in, hwm_messages=10, key=held)
        while not over.wait(0.05):
            up.send(HEARTBEAT)


def doctor(address: str, **options: Any) -> dict[str, Check]:
    return {check.name: check for check in diagnose(address, **{"timeout_seconds": 30, **options})}


def statuses(checks: dict[str, Check]) -> dict[str, str]:
    return {name: check.status for name, check in checks.items()}


def printed_checks(stdout: str) -> dict[str, tuple[str, str]]:
    """Return the status and the message of each check that the command has printed, by name."""
    rows = (line.split(maxsplit=2) for line in stdout.splitlines())
    return {name: (status, message) for status, name, message in rows}


def command(setup: str, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run `diloco doctor` in a process that executes `setup` first."""
    program = f"{setup}\nfrom decoupled_diloco.cli.commands import main\nmain()"
    line = [sys.executable, "-c", program, "doctor", *arguments]
    return subprocess.run(line, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("role", ROLES)
def test_every_key_passes_a_quick_check(tmp_path: Path, role: Role) -> None:
    file = key_file(tmp_path, role, name=40 * "x" if role == "observer" else "me")
    with broker(tmp_path / "keys") as address:
        assert statuses(doctor(address, key=file, quick=True)) == {"broker": "ok"}


def test_a_heartbeat_is_awaited_if_a_run_is_required(tmp_path: Path, send_heartbeats: Callable[..., None]) -> None:
    observer, syncer = key_file(tmp_path, "observer"), key_file(tmp_path, "syncer")
    with broker(tmp_path / "keys") as address:
        missing = wait_for(
            lambda: doctor(address, key=observer, quick=True, require_run=True, timeout_seconds=0.5).get("run"),
            "a round trip fits into the timeout",
        )
        assert missing is not None
        assert (missing.status, missing.exit_code) == ("fail", 3)
        assert_mentions(missing.message, "run r", "heartbeat", "syncer")
        send_heartbeats(address, syncer)
        checks = doctor(address, key=observer, require_run=True)
    passed = dict.fromkeys(["broker", "key", "versions", "run", "bandwidth"], "ok")
    assert list(statuses(checks).items()) == [*passed.items(), ("capacity", "skip")]


def test_without_a_key_the_run_is_any_or_the_named_one(send_heartbeats: Callable[..., None]) -> None:
    with broker() as address:
        send_heartbeats(address)
        for run in ("", "r"):
            assert doctor(address, run=run, quick=True, require_run=True)["run"].message == "r is running"
        assert exit_code(diagnose(address, run="other", quick=True, require_run=True, timeout_seconds=0.5)) == 3


def test_the_broker_with_the_run_decides_in_a_list(send_heartbeats: Callable[..., None]) -> None:
    with broker() as spare, broker() as leader:
        send_heartbeats(leader)

        def check_list(seconds: float) -> None:
            checks = list(diagnose(f"{spare},{leader}", quick=True, require_run=True, timeout_seconds=seconds))
            runs = [(check.broker, check.status) for check in checks if check.name == "run"]
            assert runs == [(spare, "warn"), (leader, "ok")]
            assert exit_code(checks) == 0

        with_growing_timeout(check_list)


def test_a_rejection_is_distinguished_from_silence(tmp_path: Path) -> None:
    file = key_file(tmp_path, "learner")
    with broker(tmp_path / "keys") as keyed, broker() as keyless:
        (without,), (needless,) = diagnose(keyed, timeout_seconds=30), diagnose(keyless, key=file, timeout_seconds=30)
    (silent,) = diagnose(f"tcp://127.0.0.1:{free_port()}", timeout_seconds=0.1)
    assert [exit_code([check]) for check in (without, needless, silent)] == [2, 2, 3]
    assert without.message == Refusal.WANTS_KEY.message(keyed, None)
    assert needless.message == Refusal.TAKES_NO_KEYS.message(keyless, file)
    assert silent.name == "broker"
    assert_mentions(silent.message, silent.broker, "firewall")


def test_invalid_arguments_are_rejected_at_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SettingError, match="--timeout must be above 0"):
        doctor("tcp://127.0.0.1:1", timeout_seconds=0)
    with pytest.raises(SettingError, match="not for --run other"):
        doctor("tcp://127.0.0.1:1", key=key_file(tmp_path, "learner"), run="other")
    assert run_command(["doctor", "--quick", "--device", "cpu"]) == 2
    assert_mentions(capsys.readouterr().err, "--device", "--quick")


def test_a_different_version_is_named(tmp_path: Path) -> None:
    newer = "from decoupled_diloco.common import version; version.__version__ = '99.0'"
    incompatible = f"{newer}; from decoupled_diloco.common.net import messages; messages.PROTOCOL += 1"
    with syncer_run(tmp_path) as run:
        options = ("--broker", run.address, "--require-run", "--timeout", "30")
        full, quick = command(incompatible, *options), command(incompatible, *options, "--quick")
        compatible = command(newer, *options, "--quick")
    theirs = f"{__version__} (protocol {PROTOCOL})"
    assert (full.returncode, quick.returncode, compatible.returncode) == (2, 2, 0)
    for result, expected, protocol, peers in (
        (full, "FAIL", PROTOCOL + 1, ["broker", "syncer"]),
        (quick, "FAIL", PROTOCOL + 1, ["syncer"]),
        (compatible, "warn", PROTOCOL, ["syncer"]),
    ):
        status, message = printed_checks(result.stdout)["versions"]
        assert (status, message.count(theirs)) == (expected, len(peers))
        assert_mentions(message, f"99.0 (protocol {protocol})", *peers)


def test_a_run_is_judged_by_its_size_and_not_joined(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.Sequential(*(nn.Linear(128, 128, bias=False) for _ in range(3)))
    with (
        syncer_run(tmp_path, codec_up="bf16", sync_every=3000) as run,
        join(model, None, address=run.address) as session,
    ):
        wait_for(lambda: session.step(1) and run.rounds.step_seconds, "a step is timed")
        heartbeat = wait_for(
            lambda: (heartbeat := mailbox_of(session).heartbeat) and heartbeat.step_seconds and heartbeat,
            "it is announced",
        )
        assert isinstance(heartbeat, SyncerHeartbeat)
        assert run_command(["doctor", "--broker", run.address, "--timeout", "30", "--json"]) == 0
        assert len(run.rounds.members.by_name) == 1
        assert not run.rejected
    size = 3 * 128 * 128
    assert (heartbeat.delta_bytes, heartbeat.update_bytes, heartbeat.model_bytes) == (
        2 * size,
        size // 2 + size // 64,
        4 * size,
    )
    report = json.loads(capsys.readouterr().out)
    checks = {check["name"]: check for check in report["checks"]}
    assert report["ok"]
    assert list(checks) == ["broker", "key", "versions", "run", "bandwidth", "capacity"]
    assert checks["capacity"]["needed_up_mbit"] / checks["capacity"]["needed_down_mbit"] == pytest.approx(
        3.88, rel=0.02
    )


def test_no_rate_is_reported_once_the_budget_is_used_up(
    send_heartbeats: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probes, "BURST_BYTES", 1000)
    with broker() as address:
        send_heartbeats(address)
        assert list(statuses(doctor(address)).items())[-2:] == [("bandwidth", "warn"), ("capacity", "skip")]


def test_a_health_check_reads_the_environment_and_needs_only_the_broker_s_libraries(tmp_path: Path) -> None:
    absent = "import sys; sys.modules |= dict.fromkeys(['torch', 'numpy', 'redis', 'rich', 'blake3', 'safetensors'])"
    file = key_file(tmp_path, "observer")
    with broker(tmp_path / "keys") as address:
        environment = {"DILOCO_BROKER": address, "DILOCO_KEY": str(file), "DILOCO_DEVICE": "cuda"}
        healthy = command(absent, "--quick", **environment)
    assert (healthy.returncode, healthy.stderr) == (0, "")
    status, message = printed_checks(healthy.stdout)["broker"]
    assert status == "ok"
    assert_mentions(message, address, "ms")
    unhealthy = command(absent, "--quick", "--require-run", "--timeout", "0.2", **environment)
    assert unhealthy.returncode == 3
    status, message = printed_checks(unhealthy.stdout)["broker"]
    assert status == "FAIL"
    assert_mentions(message, address, "firewall")
    assert command(absent, "--device", "cpu").stderr.startswith("diloco: --device needs PyTorch")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("device", "code", "statuses"),
    [
        ("auto", 0, {"system": "ok", "device": "ok", "session": "ok"}),
        ("cuda:99", 8, {"system": "ok", "device": "fail"}),
    ],
)
def test_a_device_is_checked_without_a_broker(device: str, code: int, statuses: dict[str, str]) -> None:
    done = subprocess.run([*DILOCO, "doctor", "--device", device, "--json"], capture_output=True, check=False)
    assert done.returncode == code
    assert {check["name"]: check["status"] for check in json.loads(done.stdout)["checks"]} == statuses


@pytest.mark.slow
@pytest.mark.parametrize(("rtt_ms", "up", "down"), [(40, 2, 50), (150, 40, 5)])
def test_both_directions_of_an_asymmetric_link_are_measured(rtt_ms: int, up: int, down: int) -> None:
    expected = pytest.approx({"up_mbit": up, "down_mbit": down}, rel=0.2)
    with broker() as address:
        port, machine = free_port(), f"wan.Machine(rtt_ms={rtt_ms}, up_mbit={up}, down_mbit={down})"
        program = "import asyncio; from diloco_lab.benchmarks import wan; "
        program += f"asyncio.run(wan.shaped_link({port}, {Address.parse(address).port}, {machine}))"
        with subprocess.Popen([sys.executable, "-c", program]) as proxy:
            try:
                assert not exit_code(diagnose(f"tcp://127.0.0.1:{port}", quick=True, timeout_seconds=120))
                for _ in range(4):  # on a busy machine, the proxy itself may fall short of its rates
                    checks = doctor(f"tcp://127.0.0.1:{port}")
                    if checks["bandwidth"].metrics == expected:
                        break
            finally:
                proxy.kill()
    assert rtt_ms <= checks["broker"].metrics["rtt_ms"] <= rtt_ms + 30
    assert checks["bandwidth"].metrics == expected

"""Who may read the dashboard, and what `diloco dashboard` does with a bad address."""

from __future__ import annotations

import json
import re
import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.files import write_json
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.dashboard import Dashboard
from facts import assert_mentions
from http_client import get
from run import Process
from transport import free_port
from waiting import wait_for

NO_REDIS = ("it", "--redis", "redis://:hunter2@127.0.0.1:1/0")


@pytest.fixture(scope="module")
def public(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, str]]:
    """The port and the generated token of a dashboard that listens on all addresses."""
    port = free_port()
    options = ("--host", "0.0.0.0", "--port", str(port), "--allow-host", "Runs.example.org")  # noqa: S104
    with Process(tmp_path_factory.mktemp("public"), "dashboard", *NO_REDIS, *options) as server:
        server.wait_for_output("from another machine")
        file = Path(re.findall(r"in the file (\S+)", server.output)[0])
        token = file.read_text().strip().partition("?token=")[2]
        assert file.stat().st_mode & 0o077 == 0
        assert token not in server.output
        yield port, token
        server.signal(signal.SIGTERM)
        assert (server.wait(), file.exists()) == (143, False)


def test_off_loopback_every_request_needs_the_token(public: tuple[int, str]) -> None:
    port, token = public
    for path in ("/", "/api/view", "/?token=wrong", "/?token=%ff%00"):
        assert get(port, path, Authorization="Bearer \xff", Cookie=f"diloco-token-{port}=x")[0] == 401
    status, headers, _ = get(port, f"/?token={token}")
    assert (status, headers["Location"]) == (303, "./")
    assert "HttpOnly" in headers["Set-Cookie"]
    assert get(port, "/", Cookie=headers["Set-Cookie"].partition(";")[0])[0] == 200
    assert get(port, f"/api/view?token={token}")[0] == 200
    assert get(port, "/api/view", "POST", Authorization=f"Bearer {token}")[0] == 405


def test_a_foreign_host_name_is_refused_even_with_the_token(public: tuple[int, str]) -> None:
    port, token = public
    allowed = ("localhost:9", "runs.example.org", "10.1.2.3:8550", "[::1]:8550")
    for host in (*allowed, "evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "[", ""):
        assert get(port, "/", Host=host, Authorization=f"Bearer {token}")[0] == (200 if host in allowed else 400), host


def test_a_missing_redis_is_an_alert_without_its_password(public: tuple[int, str]) -> None:
    port, token = public
    _, _, body = get(port, "/api/view", Authorization=f"Bearer {token}")
    view = json.loads(body)
    assert "127.0.0.1:1" in view["alerts"][0]["message"]
    assert "hunter2" not in body
    _, _, body = get(port, f"/api/view?revision={view['history']['revision']}", Authorization=f"Bearer {token}")
    assert json.loads(body)["history"] is None, "what the page has already is not sent again"


def test_a_bad_option_is_a_clear_error(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        errors = {
            f"--port={taken.getsockname()[1]}": "is in use",
            "--host=192.0.2.1": "not an address of this machine",
            "--token=short": "at least 16",
            "--redis=http://x": "redis://",
        }
        for option, message in errors.items():
            assert run_command(["dashboard", *NO_REDIS, option]) == 2
            assert message in capsys.readouterr().err


def test_up_continues_without_the_extra_and_with_a_busy_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    dashboard = Dashboard(RunFolder(tmp_path))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert re.match("not started: .* --dashboard-port", dashboard.start(taken.getsockname()[1], ""))
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert "pip install starlette uvicorn" in dashboard.start(0, "")
    assert dashboard.check() == []


@pytest.mark.slow
def test_up_gives_up_a_dashboard_that_cannot_start(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    dashboard = Dashboard(RunFolder(tmp_path))  # which holds no run
    assert dashboard.start(0, "").startswith("http://127.0.0.1:")
    (message,) = wait_for(dashboard.check, "it is given up", 120)
    assert_mentions(message, "diloco:", "dashboard.err")  # its error, and where to find the rest


@pytest.mark.slow
def test_as_a_service_it_exits_with_143_if_stopped_and_successfully_if_the_run_finishes(tmp_path: Path) -> None:
    folder = RunFolder.create(tmp_path / "it", Setup(settings=RunSettings(run="it", steps=5), task=None))
    port = free_port()
    command = ("dashboard", str(folder.path), *NO_REDIS[1:], "--port", str(port), "--exit-when-finished")
    with Process(tmp_path, *command) as server:
        server.wait_for_output("dashboard of it")
        assert get(port, "/api/view")[0] == 200
        server.signal(signal.SIGTERM)
        assert server.wait() in (143, -signal.SIGTERM), server.output
    with Process(tmp_path, *command) as server:
        server.wait_for_output("dashboard of it")
        write_json(folder.path / "summary.json", {"state": "finished", "t": 5})
        assert server.wait() == 0, server.output

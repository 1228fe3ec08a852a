"""A key can be given as text, and no secret is printed or stored, even if it is malformed or in the wrong setting."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
import traceback
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from decoupled_diloco import Observer, join
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import RunSettings, SyncerConfig
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.log import configure
from decoupled_diloco.common.net.auth_keys import Key
from decoupled_diloco.launcher.config import UpConfig
from facts import assert_mentions, raises_with
from run import DILOCO
from torch import nn

SECRET = "hunter2"  # noqa: S105
KEY = Key(run="r", role="learner", name="a", public="0" * 40, broker="1" * 40, secret=f"00//0{SECRET * 5}")
"""As a path, its text would lose a slash."""
NOWHERE = "tcp://127.0.0.1:1"
KEY_TEXTS = {
    "as in the file": KEY.text(),
    "up to the first line break or space": KEY.text().split()[0],
    "indented": json.dumps(json.loads(KEY.text()), indent=1),
    "in single quotes": f"'{KEY.text()}'",
    "in double quotes": f'"{KEY.text()}"\r\n',
    "as a JSON string": json.dumps(KEY.text()),
}
MALFORMED_KEYS = {
    "truncated": KEY.text()[:-20],
    "without quotes": KEY.text().replace('"', ""),
    "quoted twice and truncated": json.dumps(KEY.text())[:-20],
    "base64": base64.b64encode(KEY.text().encode()).decode(),
    "only the secret": KEY.secret,
    "only the secret, with a leading slash": f"/{SECRET * 5}",
    "too long": KEY.text() * 100,
}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_WAIT_POLICY", "PASSIVE")  # `diloco learner` would set it for good
    yield
    configure("")


def files_with(text: str) -> list[Path]:
    return [path for path in Path().rglob("*") if path.is_file() and text.encode() in path.read_bytes()]


def error_of(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Run a command that must fail without revealing the secret, and return its output."""
    assert run_command(["--log-file", "log", "--error-file", "error", *arguments]) in (2, 3)
    output = "".join(capsys.readouterr())
    assert SECRET not in output
    assert not files_with(SECRET)
    return output


@pytest.mark.parametrize("command", ["learner --run x", "evaluator --run x", "doctor --run x", "stop x", "syncer"])
def test_every_command_reads_the_text_of_a_key(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DILOCO_KEY", KEY.text())
    assert "run r" in error_of(capsys, *command.split())


@pytest.mark.parametrize("text", KEY_TEXTS.values(), ids=KEY_TEXTS)
def test_the_api_reads_the_text_of_a_key(text: str) -> None:
    with raises_with(SettingError, "for the run r"):
        join(nn.Linear(2, 2), None, address=NOWHERE, run="x", key=text)
    with raises_with(SettingError, "for the run r"):
        Observer(NOWHERE, nn.Linear(2, 2), run="x", key=text)


@pytest.mark.parametrize("text", MALFORMED_KEYS.values(), ids=MALFORMED_KEYS)
def test_a_malformed_key_is_not_quoted(
    text: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DILOCO_KEY", text)
    with pytest.raises(SettingError) as caught:
        join(nn.Linear(2, 2), None, address=NOWHERE)
    for output in ("".join(traceback.format_exception(caught.value)), error_of(capsys, "doctor")):
        assert SECRET not in output
        assert text[-20:] not in output
        assert_mentions(output, "DILOCO_KEY")


@pytest.mark.parametrize("path", ["learner.key", "/keys/learner/key", "folder/mine"])
def test_a_missing_key_file_is_named(path: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("folder").mkdir()
    assert_mentions(error_of(capsys, "doctor", "--key", path), path)


def test_the_settings_are_logged_without_the_key(capsys: pytest.CaptureFixture[str]) -> None:
    key = replace(KEY, secret=f"00000{SECRET * 5}").text()
    options = ["--key", key, "--broker", NOWHERE, "--join-timeout", "0.1"]
    assert "settings" in error_of(capsys, "--verbose", "learner", *options)


@pytest.mark.parametrize(
    "arguments",
    [
        f"learner --broker tcp://ann:{SECRET}@host:5550",
        f"learner --broker ann:{SECRET}@host:5550",
        f"learner --broker tcp://host:5550?token={SECRET}",
        f"doctor --broker tcp://ann:{SECRET},x@host:5550",
        f"doctor --broker tcp://ann:{SECRET * 40}@host:5550",
        f"status --redis redis://ann:{SECRET}",
        f"status --redis redis://host/0?pass={SECRET}",
        f"status --redis redis://host/0?password=a&{SECRET}",
        f"status --redis unix://:a/{SECRET}@/redis.sock",
        f"status --redis {SECRET}",
        f"status redis://:{SECRET}@host/0",
        f"dashboard --port redis://:{SECRET}@host/0",
        f"export --storage s3://id:{SECRET}@bucket/run",
        f"syncer --init s3://id:a/{SECRET}@bucket/run@best",
        f"syncer --init https://host/model.safetensors?signature={SECRET}",
        f"syncer --data https://{SECRET}@host/text",
        pytest.param(f"doctor --key {KEY.text()}", id="a key that the shell has split"),
        pytest.param(f"keys list --dir {''.join(replace(KEY, public='').text().split())}", id="a key as a folder"),
    ],
)
def test_a_secret_in_an_invalid_setting_is_not_shown(arguments: str, capsys: pytest.CaptureFixture[str]) -> None:
    error_of(capsys, *arguments.split())


@pytest.mark.parametrize("text", ["s3://bucket/run@best", "s3://bucket@40", "redis://[USER:PASSWORD@]HOST", NOWHERE])
def test_urls_without_secrets_are_shown(text: str) -> None:
    assert str(SettingError(text)) == text


def test_the_repr_of_settings_has_no_password() -> None:
    url = f"redis://:{SECRET}@host/0"
    assert SECRET not in repr(UpConfig(redis=url))
    assert SECRET not in repr(SyncerConfig(settings=RunSettings(), task=None, directory=Path(), redis=url))


SCRIPT = """
import decoupled_diloco, torch
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with decoupled_diloco.join(model, optimizer, job=decoupled_diloco.Job(steps=24)) as session:
    while not session.finished:
        model(torch.randn(4)).sum().backward()
        optimizer.step()
        session.step(tokens=1)
"""


@pytest.mark.slow
def test_a_script_finishes_a_run_with_the_text_of_its_key() -> None:
    Path("train.py").write_text(SCRIPT)
    learner = [
        "sh",
        "-c",
        'DILOCO_KEY="$(cat "$DILOCO_KEY")" exec "$@"',
        "sh",
        *DILOCO,
        "learner",
        "--tape",
        "tape",
        "--",
    ]
    up = [*DILOCO, "up", "--run", "r", "--learners", "1", "--host", "127.0.0.1", "--no-dashboard", "--"]
    result = subprocess.run([*up, *learner, sys.executable, "train.py"], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert Path("runs/r/model.safetensors").exists()
    assert any(Path("tape").iterdir())
    file = Path("runs/r/keys/learner-1.key")
    secret = Key.load(file).secret
    assert files_with(secret) == [file]
    assert secret not in result.stdout + result.stderr

"""What a launched command inherits: the import hook, and the options for join()."""

from __future__ import annotations

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest
from decoupled_diloco import SettingError, TensorOptions, join
from decoupled_diloco.common.process import outcome
from decoupled_diloco.launcher.script_options import ScriptOptions, dropped_join_options
from decoupled_diloco.learner.arguments import overridden
from facts import assert_mentions, raises_with
from torch import nn


def run(python: str | Path, code: str, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | ScriptOptions().script_environment() | variables
    return subprocess.run([python, "-c", code], env=environment, capture_output=True, text=True, check=False)


def test_the_hook_is_light_and_runs_the_user_s_sitecustomize(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("ANSWER = 42")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    loaded = "*(name in sys.modules for name in ('decoupled_diloco.adapters.auto_attach', 'torch', 'zmq'))"
    result = run(sys.executable, f"import sys, sitecustomize; print(sitecustomize.ANSWER, {loaded})")
    assert (result.stdout, result.stderr) == ("42 True False False\n", "")


def test_an_environment_without_the_package_fails_only_if_it_trains(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.chdir(tmp_path)
    venv.create(tmp_path / "bare", symlinks=True)
    python, outcomes = tmp_path / "bare" / "bin" / "python", tmp_path / "outcomes"
    for folder in (outcomes, tmp_path / "transformers"):
        folder.mkdir()
    (tmp_path / "transformers" / "trainer.py").write_text("class Trainer:\n    def train(self): pass")
    imports = "from transformers.trainer import Trainer"
    helper = run(python, imports)
    assert (helper.returncode, helper.stderr) == (0, "")

    trainer = run(
        python, f"{imports}; Trainer().train()", **{outcome.VARIABLE: str(outcomes)}, DILOCO_BROKER="tcp://hub:1"
    )
    result = outcome.overall_outcome(trainer.returncode, outcome.recorded(outcomes), None)
    assert result.exit_code == SettingError.exit_code
    assert_mentions(result.message, str(python), "install")
    alone = run(python, f"{imports}; Trainer().train()")
    assert alone.returncode == 0


@pytest.mark.parametrize("text", ["optional=false", "[]", '{"tensors": 1}'])
def test_join_options_must_be_an_object(text: str) -> None:
    with raises_with(SettingError, "--join-options", "JSON"):
        ScriptOptions(join_options=text)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (ScriptOptions(local="bias, head"), "'head'"),
        (ScriptOptions(join_options='{"data": {"privat": 1}}'), "did you mean private?"),
        (ScriptOptions(join_options='{"notice_seconds": -1}'), "--notice-seconds must"),
    ],
)
def test_the_options_reach_join(options: ScriptOptions, words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in options.script_environment().items():
        monkeypatch.setenv(name, value)
    with raises_with(SettingError, words):
        join(nn.Linear(4, 1), None, address="tcp://127.0.0.1:9", tensors=TensorOptions(local=["bias"]))


def test_wandb_runs_are_grouped_unless_the_user_has_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("WANDB_RUN_GROUP", raising=False)
    assert ScriptOptions().script_environment("my-run")["WANDB_RUN_GROUP"] == "my-run"
    monkeypatch.setenv("WANDB_RUN_GROUP", "sweep")
    assert ScriptOptions().script_environment("my-run")["WANDB_RUN_GROUP"] == "sweep"


def test_join_options_that_a_resume_drops_are_named() -> None:
    earlier = '{"tensors": {"local": ["a"], "send_frozen": false}, "tape": "x"}'
    assert dropped_join_options(earlier, '{"tensors": {"send_frozen": true}}') == ["tape", "tensors.local"]


@pytest.mark.parametrize(("group", "flag"), [("data", "private"), ("tensors", "send_frozen")])
def test_a_quoted_flag_is_refused(group: str, flag: str) -> None:
    with pytest.raises(SettingError, match=f"{flag} must be true or false"):
        overridden({}, {group: {flag: "false"}})

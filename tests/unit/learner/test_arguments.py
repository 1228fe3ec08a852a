"""How options from the launcher's command line change the arguments of join()."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco import DataOptions, Job, SettingError, TensorOptions, join
from decoupled_diloco.common.config import JOIN_OPTIONS_VARIABLE
from decoupled_diloco.launcher.script_options import ScriptOptions
from decoupled_diloco.learner.arguments import deployment_settings, launcher_options, overridden
from torch import nn

JOB = Job(steps=100, dataset_size=400)


def test_changes_replace_only_their_own_options() -> None:
    options = {"job": JOB, "name": "a"}
    assert overridden(options, {"name": "b", "optional": False}) == {"job": JOB, "name": "b", "optional": False}
    assert options == {"job": JOB, "name": "a"}


@pytest.mark.parametrize(
    ("options", "expected"),
    [({"job": JOB}, Job(steps=100, dataset_size=1)), ({"job": None}, Job(dataset_size=1)), ({}, Job(dataset_size=1))],
)
def test_a_dict_changes_only_its_fields_of_the_job(options: dict[str, Any], expected: Job) -> None:
    assert overridden(options, {"job": {"dataset_size": 1}}) == {"job": expected}


def test_a_job_replaces_the_whole_job() -> None:
    assert overridden({"job": JOB}, {"job": Job(epochs=2)}) == {"job": Job(epochs=2)}


@pytest.mark.parametrize(
    ("fields", "words"), [({"step": 5}, "Job has no option 'step'; did you mean steps"), ({"steps": 0}, "above 0")]
)
def test_a_wrong_field_of_the_job_is_refused(fields: dict[str, Any], words: str) -> None:
    with pytest.raises(SettingError, match=words):
        overridden({"job": JOB}, {"job": fields})


def test_the_launchers_flags_keep_the_other_fields_of_their_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    flags = ScriptOptions(private_data=True, local="head", join_options='{"tensors": {"send_frozen": true}}')
    monkeypatch.setenv(JOIN_OPTIONS_VARIABLE, flags.script_environment()[JOIN_OPTIONS_VARIABLE])
    script = {"data": DataOptions(hash="a"), "tensors": TensorOptions(merge={"w": "mean"})}
    assert overridden(script, launcher_options()) == {
        "data": DataOptions(private=True, hash="a"),
        "tensors": TensorOptions(local=["head"], merge={"w": "mean"}, send_frozen=True),
    }


def test_join_options_override_the_environment_and_the_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DILOCO_JOIN_TIMEOUT_SECONDS", "5")
    monkeypatch.setenv("DILOCO_ORPHAN_TIMEOUT_SECONDS", "")
    monkeypatch.setenv("DILOCO_NOTICE_SECONDS", "7")
    monkeypatch.setenv("DILOCO_TAPE", "tapes")
    monkeypatch.setenv(JOIN_OPTIONS_VARIABLE, '{"notice_seconds": 0}')
    assert deployment_settings() == {
        "join_timeout_seconds": 5,
        "orphan_timeout_seconds": 600,
        "notice_seconds": 0,
        "directory": None,
        "tape": Path("tapes"),
    }


def test_an_invalid_variable_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DILOCO_NOTICE_SECONDS", "2m")
    with pytest.raises(SettingError, match="DILOCO_NOTICE_SECONDS must be a number of seconds, not '2m'"):
        join(nn.Linear(4, 1), None, address="tcp://127.0.0.1:9")


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"private": True}, "data=DataOptions(private=...)"),
        ({"local": ["bias"]}, "tensors=TensorOptions(local=...)"),
        ({"steps": 10}, "job=Job(steps=...)"),
        ({"notice_seconds": 10}, "set DILOCO_NOTICE_SECONDS"),
        ({"data": [1, 2]}, "data must be a decoupled_diloco.DataOptions"),
    ],
)
def test_a_misplaced_option_is_refused_with_advice(options: dict[str, Any], advice: str) -> None:
    with pytest.raises(SettingError, match=re.escape(advice)):
        join(nn.Linear(4, 1), None, optional=True, **options)

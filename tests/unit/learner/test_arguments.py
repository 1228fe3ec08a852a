"""How options from the launcher's command line change the arguments of join()."""

from __future__ import annotations

from typing import Any

import pytest
from decoupled_diloco import Job, SettingError
from decoupled_diloco.learner.arguments import overridden

JOB = Job(steps=100, dataset_size=400)


def test_changes_replace_only_their_own_options() -> None:
    options = {"job": JOB, "name": "a"}
    assert overridden(options, {"name": "b", "shared_data": False}) == {"job": JOB, "name": "b", "shared_data": False}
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

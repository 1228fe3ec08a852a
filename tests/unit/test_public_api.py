"""The names that the package root exports, and their docstrings."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable

import decoupled_diloco
import pytest
from decoupled_diloco import DataOptions, Observer, Session, TensorOptions, join
from decoupled_diloco.common import errors
from lone_session import Lone
from torch import nn

# Users must learn each of these names, so add one only if a guide or an example needs it.
EXPORTS = """
    join join_epochs attach EpochLoop Session Observer Job Shards DataOptions TensorOptions __version__
    DilocoError Diverged LimitReached Orphaned PeerLost Refused RunStopped SettingError
"""
JOIN_PARAMETERS = """
    model optimizer job data tensors loss_should_fall optional leave_on_sigterm process_group
    address run name key share_model
"""
SESSION_MEMBERS = """
    steps step learning_rate progress local_steps log run_metrics global_weights
    sampler accumulation_steps data_seed data_rank data_world_size should_checkpoint state_dict load_state_dict
    name run is_main_learner finished preempted finish stop_run close abort
"""


def public_members(session: Session) -> set[str]:
    return {name for name in dir(session) if not name.startswith("_")}


def documented(function: object, section: str) -> list[str]:
    body = (inspect.getdoc(function) or "").partition(f"\n{section}:\n")[2].partition("\n\n")[0]
    return re.findall(r"^    (\w+):", body, re.MULTILINE)


@pytest.mark.parametrize("function", [join, Session.step, Observer])
def test_documented_errors_are_exported(function: object) -> None:
    names = documented(function, "Raises")
    assert names
    for name in names:
        assert name in decoupled_diloco.__all__
        assert getattr(decoupled_diloco, name) is getattr(errors, name)


@pytest.mark.parametrize(
    "function", [join, Session.step, Session.close, Session.abort, Observer, DataOptions, TensorOptions]
)
def test_every_argument_is_documented(function: Callable[..., object]) -> None:
    assert documented(function, "Args") == [name for name in inspect.signature(function).parameters if name != "self"]


def test_the_package_exports_only_the_listed_names() -> None:
    assert set(decoupled_diloco.__all__) == set(EXPORTS.split())


def test_join_takes_only_the_listed_parameters() -> None:
    assert list(inspect.signature(join).parameters) == JOIN_PARAMETERS.split()


def test_a_session_has_only_the_listed_members_with_or_without_a_run() -> None:
    with Lone(nn.Linear(4, 1), None).session as session:
        assert public_members(session) == {*SESSION_MEMBERS.split(), "adapter"}
    with join(nn.Linear(4, 1), None, optional=True) as solo:
        assert public_members(solo) == set(SESSION_MEMBERS.split())

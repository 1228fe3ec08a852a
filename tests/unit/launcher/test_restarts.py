"""The rules by which `diloco up` restarts its processes."""

from __future__ import annotations

import signal

import pytest
from decoupled_diloco.launcher.restarts import Exit, ExitAction, ExitHistory, Role, RunStage, decide

KILLED, CRASHED = -signal.SIGKILL, -signal.SIGSEGV
FOREVER = 50


def repeat(role: Role, ended: Exit, phase: RunStage) -> tuple[int, ExitAction]:
    """Let a process exit in the same way until it is not restarted. Return its number of starts, and the verdict."""
    verdict, history = ExitAction.RESTART, ExitHistory()
    while verdict is ExitAction.RESTART and history.exits < FOREVER:
        verdict, history = decide(role, ended, history, phase)
    return history.exits, verdict


@pytest.mark.parametrize(
    ("role", "ended", "phase", "starts", "verdict"),
    [
        (Role.SERVICE, Exit(1, 1), RunStage.STARTING, 5, ExitAction.ABORT),
        (Role.SERVICE, Exit(CRASHED, 1), RunStage.TRAINING, 10, ExitAction.ABORT),
        (Role.SERVICE, Exit(2, 1), RunStage.STARTING, 1, ExitAction.ABORT),
        (Role.SERVICE, Exit(1, 20), RunStage.TRAINING, FOREVER, ExitAction.RESTART),
        (Role.SERVICE, Exit(KILLED, 1), RunStage.TRAINING, FOREVER, ExitAction.RESTART),
        (Role.SERVICE, Exit(0, 1), RunStage.TRAINING, FOREVER, ExitAction.RESTART),
        (Role.SYNCER, Exit(6, 100), RunStage.TRAINING, 1, ExitAction.ABORT),
        (Role.SYNCER, Exit(6, 100), RunStage.FINISHED, 1, ExitAction.ABORT),
        (Role.SYNCER, Exit(143, 1), RunStage.TRAINING, FOREVER, ExitAction.RESTART),
        (Role.SYNCER, Exit(0, 100), RunStage.FINISHED, 1, ExitAction.DONE),
        (Role.OPTIONAL, Exit(1, 1), RunStage.TRAINING, 10, ExitAction.GIVE_UP),
        (Role.OPTIONAL, Exit(2, 1), RunStage.STARTING, 1, ExitAction.ABORT),
        (Role.OPTIONAL, Exit(3, 70), RunStage.TRAINING, FOREVER, ExitAction.RESTART),
        (Role.LEARNER, Exit(8, 1), RunStage.STARTING, 1, ExitAction.ABORT),
        (Role.LEARNER, Exit(KILLED, 70), RunStage.STARTING, 5, ExitAction.ABORT),
        (Role.LEARNER, Exit(3, 70), RunStage.TRAINING, 10, ExitAction.GIVE_UP),
        (Role.LEARNER, Exit(KILLED, 1, has_joined=True), RunStage.TRAINING, FOREVER, ExitAction.RESTART),
        (Role.LEARNER, Exit(2, 70, has_joined=True), RunStage.TRAINING, 1, ExitAction.GIVE_UP),
        (Role.LEARNER, Exit(7, 70, has_joined=True), RunStage.TRAINING, 1, ExitAction.GIVE_UP),
        (Role.SCRIPT, Exit(0, 1), RunStage.STARTING, 1, ExitAction.ABORT),
        (Role.SCRIPT, Exit(1, 500, has_joined=True), RunStage.TRAINING, 3, ExitAction.GIVE_UP),
        (Role.SCRIPT, Exit(KILLED, 500, has_joined=True), RunStage.TRAINING, 3, ExitAction.GIVE_UP),
        (Role.SCRIPT, Exit(1, 700, has_joined=True), RunStage.TRAINING, FOREVER, ExitAction.RESTART),
        (Role.SCRIPT, Exit(143, 1), RunStage.TRAINING, FOREVER, ExitAction.RESTART),
        (Role.SCRIPT, Exit(1, 700, has_joined=True), RunStage.FINISHED, 1, ExitAction.GIVE_UP),
        (Role.SCRIPT, Exit(0, 1, has_joined=True), RunStage.TRAINING, 1, ExitAction.DONE),
    ],
)
def test_how_often_a_process_is_started(
    role: Role, ended: Exit, phase: RunStage, starts: int, verdict: ExitAction
) -> None:
    assert repeat(role, ended, phase) == (starts, verdict)


def test_a_broker_whose_port_is_taken_during_a_restart_is_retried() -> None:
    _, history = decide(Role.SERVICE, Exit(KILLED, 100), ExitHistory(), RunStage.TRAINING)
    assert decide(Role.SERVICE, Exit(2, 1), history, RunStage.TRAINING)[0] is ExitAction.RESTART


def test_the_delay_doubles_up_to_its_limit_and_a_long_life_resets_it() -> None:
    history, delays = ExitHistory(), []
    for seconds in (*[1] * 8, 100):
        _, history = decide(Role.SERVICE, Exit(1, seconds), history, RunStage.TRAINING)
        delays.append(history.delay_seconds)
    assert delays == [0.5, 1, 2, 4, 8, 16, 30, 30, 0.5]
    assert history.failures == 0


def test_a_script_that_always_fails_before_joining_is_given_up_on_however_long_it_loads() -> None:
    history = ExitHistory(exits=1)
    actions = []
    for _ in range(3):
        action, history = decide(Role.SCRIPT, Exit(1, 700), history, RunStage.TRAINING)
        actions.append(action)
    assert actions == [ExitAction.RESTART, ExitAction.RESTART, ExitAction.GIVE_UP]

"""The rules by which `diloco up` restarts its processes."""

from __future__ import annotations

import signal

import pytest
from decoupled_diloco.launcher.restarts import Exit, History, Phase, Role, Verdict, decide

KILLED, CRASHED = -signal.SIGKILL, -signal.SIGSEGV
FOREVER = 50


def repeat(role: Role, ended: Exit, phase: Phase) -> tuple[int, Verdict]:
    """Let a process exit in the same way until it is not restarted. Return its number of starts, and the verdict."""
    verdict, history = Verdict.RESTART, History()
    while verdict is Verdict.RESTART and history.exits < FOREVER:
        verdict, history = decide(role, ended, history, phase)
    return history.exits, verdict


@pytest.mark.parametrize(
    ("role", "ended", "phase", "starts", "verdict"),
    [
        (Role.SERVICE, Exit(1, 1), Phase.STARTING, 5, Verdict.ABORT),
        (Role.SERVICE, Exit(CRASHED, 1), Phase.TRAINING, 10, Verdict.ABORT),
        (Role.SERVICE, Exit(2, 1), Phase.STARTING, 1, Verdict.ABORT),
        (Role.SERVICE, Exit(1, 20), Phase.TRAINING, FOREVER, Verdict.RESTART),
        (Role.SERVICE, Exit(KILLED, 1), Phase.TRAINING, FOREVER, Verdict.RESTART),
        (Role.SERVICE, Exit(0, 1), Phase.TRAINING, FOREVER, Verdict.RESTART),
        (Role.SYNCER, Exit(6, 100), Phase.TRAINING, 1, Verdict.ABORT),
        (Role.SYNCER, Exit(6, 100), Phase.FINISHED, 1, Verdict.ABORT),
        (Role.SYNCER, Exit(143, 1), Phase.TRAINING, FOREVER, Verdict.RESTART),
        (Role.SYNCER, Exit(0, 100), Phase.FINISHED, 1, Verdict.DONE),
        (Role.OPTIONAL, Exit(1, 1), Phase.TRAINING, 10, Verdict.GIVE_UP),
        (Role.OPTIONAL, Exit(2, 1), Phase.STARTING, 1, Verdict.ABORT),
        (Role.OPTIONAL, Exit(3, 70), Phase.TRAINING, FOREVER, Verdict.RESTART),
        (Role.LEARNER, Exit(8, 1), Phase.STARTING, 1, Verdict.ABORT),
        (Role.LEARNER, Exit(KILLED, 70), Phase.STARTING, 5, Verdict.ABORT),
        (Role.LEARNER, Exit(3, 70), Phase.TRAINING, 10, Verdict.GIVE_UP),
        (Role.LEARNER, Exit(KILLED, 1, has_joined=True), Phase.TRAINING, FOREVER, Verdict.RESTART),
        (Role.LEARNER, Exit(2, 70, has_joined=True), Phase.TRAINING, 1, Verdict.GIVE_UP),
        (Role.LEARNER, Exit(7, 70, has_joined=True), Phase.TRAINING, 1, Verdict.GIVE_UP),
        (Role.SCRIPT, Exit(0, 1), Phase.STARTING, 1, Verdict.ABORT),
        (Role.SCRIPT, Exit(1, 500, has_joined=True), Phase.TRAINING, 3, Verdict.GIVE_UP),
        (Role.SCRIPT, Exit(KILLED, 500, has_joined=True), Phase.TRAINING, 3, Verdict.GIVE_UP),
        (Role.SCRIPT, Exit(1, 700, has_joined=True), Phase.TRAINING, FOREVER, Verdict.RESTART),
        (Role.SCRIPT, Exit(143, 1), Phase.TRAINING, FOREVER, Verdict.RESTART),
        (Role.SCRIPT, Exit(1, 700, has_joined=True), Phase.FINISHED, 1, Verdict.GIVE_UP),
        (Role.SCRIPT, Exit(0, 1, has_joined=True), Phase.TRAINING, 1, Verdict.DONE),
    ],
)
def test_how_often_a_process_is_started(role: Role, ended: Exit, phase: Phase, starts: int, verdict: Verdict) -> None:
    assert repeat(role, ended, phase) == (starts, verdict)


def test_a_broker_whose_port_is_taken_during_a_restart_is_retried() -> None:
    _, history = decide(Role.SERVICE, Exit(KILLED, 100), History(), Phase.TRAINING)
    assert decide(Role.SERVICE, Exit(2, 1), history, Phase.TRAINING)[0] is Verdict.RESTART


def test_the_delay_doubles_up_to_its_limit_and_a_long_life_resets_it() -> None:
    history, delays = History(), []
    for seconds in (*[1] * 8, 100):
        _, history = decide(Role.SERVICE, Exit(1, seconds), history, Phase.TRAINING)
        delays.append(history.delay_seconds)
    assert delays == [0.5, 1, 2, 4, 8, 16, 30, 30, 0.5]
    assert history.failures == 0

"""A key holder ends a run of real processes with a false report, and the operator extends it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from by_hand import learner, syncer
from decoupled_diloco.common.net.auth_keys import revoke
from decoupled_diloco.common.net.messages import Goodbye, LearnerHeartbeat, Plane
from decoupled_diloco.common.run.folder import RunFolder
from keyed import RUN, START_SECONDS, Insider, KeyedRun
from run import FOR_EVER
from waiting import wait_for

pytestmark = pytest.mark.slow


def test_a_run_that_a_false_step_ended_continues_with_more_steps(tmp_path: Path) -> None:
    with KeyedRun(tmp_path, "a") as run:
        run.processes["a"].interrupt(START_SECONDS)  # the insider becomes the pacer
        with Insider(run, run.key("learner", "mallory")) as mallory:
            mallory.join()
            who: dict[str, Any] = {"run": RUN, "name": "mallory", "incarnation": mallory.incarnation}
            timers = ("step", "last_step_age", "inner", "session", "since_first_step")
            spent: dict[str, Any] = {f"{name}_seconds": 0.05 for name in timers}
            lie = LearnerHeartbeat(**who, **spent, term=1, local_steps=1, tokens=1, t=FOR_EVER)

            def has_ended() -> bool:
                mallory.send(lie, Plane.CONTROL)
                mallory.send(replace(lie, remaining=()), Plane.CONTROL)  # or the last rounds would wait for its deltas
                mallory.down.socket.poll(300)
                mallory.listen()
                return bool(run.events("finished"))

            wait_for(has_ended, "the false step ends the run", START_SECONDS)
            mallory.send(Goodbye(**who, reason="finished", local_steps=1, tokens=1), Plane.CONTROL)
            assert run.processes["syncer"].wait(START_SECONDS) == 0
        revoke(run.keys, role="learner", run=RUN, name="mallory")
        folder = RunFolder(tmp_path / "runs" / RUN)
        before = folder.summary()

        with (
            syncer(tmp_path, str(run.address), "--key", str(run.files["syncer"]), steps=FOR_EVER + 40) as resumed,
            learner(tmp_path, str(run.address), "a", "--key", str(run.files["a"])) as honest,
        ):
            assert (honest.wait(START_SECONDS), resumed.wait()) == (0, 0), honest.output + resumed.output
        after = folder.summary()
        assert before["state"] == after["state"] == "finished"
        steps = [sum(row["local_steps"] for row in summary["learners"]) for summary in (before, after)]
        assert steps[1] - steps[0] == 40
        assert after["model_hash"] != before["model_hash"]

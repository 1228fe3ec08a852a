"""Learners whose data differs are warned that they are separate sites."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from decoupled_diloco import DataOptions, Job, join
from decoupled_diloco.common.config import TaskSettings
from facts import assert_mentions
from logged import logged
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for


def test_different_data_is_announced_to_the_syncer_and_to_both_sites(tmp_path: Path) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path, fragments=1, overlap=1) as run, ExitStack() as stack:
        run.stop()
        run.start(task=TaskSettings(), needs_data=True)
        for name, size in (("home", 300), ("cloud", 100)):
            data = DataOptions(hash=name)
            session = join(nn.Linear(4, 4), None, address=run.address, name=name, data=data, job=Job(dataset_size=size))
            stack.callback(session.abort)
        wait_for(lambda: len(events("data_differs")) == 3, "the warnings")
        warned = {(event["part"], event["learner"]) for event in events("data_differs")}
        assert warned == {("syncer", "cloud"), ("learner", "cloud"), ("learner", "home")}
        assert_mentions(events("data_differs")[-1]["message"], "separate sites", "25%", "exact copy")

"""A syncer whose merges keep producing non-finite values."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import torch
from decoupled_diloco.common.errors import Diverged
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import Delta, Message
from decoupled_diloco.syncer.rounds.open_rounds import FAILED_MERGES
from logged import logged
from states import reader
from syncer_run import syncer_run
from waiting import wait_for


def huge_after_first_merge(message: Message) -> Message:
    if not isinstance(message, Delta) or message.is_marker or message.base_version == 0:
        return message
    values = torch.frombuffer(bytearray(message.payload), dtype=torch.float32)
    return replace(message, **split((3e37 * values.sign()).numpy().tobytes())[0])


def test_a_run_whose_merges_are_never_finite_keeps_what_was_good_and_says_why_it_ends(tmp_path: Path) -> None:
    with (
        logged(tmp_path) as events,
        syncer_run(tmp_path, fragments=1, overlap=1, outer_lr=100.0, codec_up="f32", codec_down="f32") as run,
    ):
        run.learner("a", alter=huge_after_first_merge)
        wait_for(lambda: run.failure, "the syncer gives up")
        failure = run.failure.pop()
        assert isinstance(failure, Diverged)
        assert "--outer-lr" in str(failure)
        assert str(failure) in (tmp_path / "history.jsonl").read_text(), "the dashboard can show the cause"
        assert len(events("merge_failed")) == FAILED_MERGES
        model = run.store.model
        state = [*model.public, *model.residual, *(t for own in model.optimizer_state for t in own.values())]
        assert all(torch.isfinite(tensor).all() for tensor in state)
        saved = reader(tmp_path / "global").newest()
        assert saved is not None
        assert tuple(saved.snapshot.versions) == run.versions == (1,)

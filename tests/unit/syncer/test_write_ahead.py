"""Replay of log entries onto a checkpoint."""

from __future__ import annotations

import pytest
import torch
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.protocol.write_ahead import Records, WriteAhead, encode_entry
from decoupled_diloco.syncer.rounds.lead_times import RoundPlan
from decoupled_diloco.syncer.rounds.types import ClosedRound, OpenRound
from records import bookkeeping_at
from states import PLAN, STATIC, advance, delta, fresh, merge


def logged_merges(model: GlobalModel, cycles: int) -> list[Records]:
    """Merge fragments 0 and 1 in each cycle, and return one entry per cycle."""
    store, generator, entries = FragmentStore(model, 1), torch.Generator().manual_seed(1), []
    for _ in range(cycles):
        updates = []
        for p in (0, 1):
            result = merge(model, p, [delta(model, p, generator) for _ in range(2)], [1.0, 2.0])
            closed = ClosedRound(OpenRound(0, 0, p, result.base_version, 0.0, RoundPlan()), (), ())
            updates.append((store.update_of(closed, result, 0), result.payload))
        entries.append([bytes(record) for record in encode_entry(bookkeeping_at(0, model.versions), updates)])
    return list(entries)


def digests(model: GlobalModel) -> list[str]:
    return [model.version_digest(p) for p in range(PLAN.P)]


@pytest.mark.parametrize("codec", list(CODECS))
def test_replay_restores_the_published_bits_and_estimates_the_momentum(codec: str) -> None:
    model = fresh(codec_down=codec, outer_lr=0.7, outer_momentum=0.9)
    advance(model, rounds=3)
    restored = GlobalModel(PLAN, model.settings, model.snapshot(), STATIC)
    checkpoint, wal = bookkeeping_at(log_position=4, digests=tuple(digests(model))), WriteAhead()
    wal.replay(FragmentStore(restored, 2), checkpoint, enumerate(logged_merges(model, 20), 5))
    assert (wal.position, restored.versions) == (24, [23, 23, 3])
    assert (restored.model_hash(), digests(restored)) == (model.model_hash(), digests(model))
    assert not restored.residual[0].any()
    assert torch.equal(restored.residual[2], model.residual[2])
    for ours, true in zip(restored.optimizer_state, model.optimizer_state, strict=True):
        error = (ours["momentum"] - true["momentum"]).norm() / true["momentum"].norm()
        assert error < {"int4": 0.12, "f32": 1e-5}.get(codec, 0.01)


def test_an_entry_that_does_not_continue_the_model_is_refused() -> None:
    first, second, third = logged_merges(fresh(), 3)
    for wrong in (first, third, [second[0], *third[1:]], second[:-1], [b"{"], []):
        with pytest.raises(SettingError, match=r"\b2\b.*--init"):
            WriteAhead().replay(FragmentStore(fresh(), 2), None, enumerate([first, wrong], 1))

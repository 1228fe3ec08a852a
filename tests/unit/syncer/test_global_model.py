"""Global model: merges, payloads and version numbers."""

from __future__ import annotations

import hashlib
import weakref
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from blake3 import blake3
from decoupled_diloco.common.errors import Malformed, MergeFailed, SettingError
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.digests import digest, version_digest
from decoupled_diloco.common.tensors.flat_vectors import cast_through
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.model.outer_optimizer import State
from states import LAYOUT, PLAN, STATIC, advance, delta, fresh, merge, settings, vectors
from torch import Tensor

pytestmark = pytest.mark.usefixtures("both_paths")


@pytest.fixture
def generator() -> torch.Generator:
    return torch.Generator().manual_seed(7)


def momenta(state: Sequence[State]) -> list[Tensor]:
    """The momentum of every fragment."""
    return [fragment["momentum"] for fragment in state]


# --- a merge and what it sends ---------------------------------------------------------------------------------------
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_a_receiver_of_every_update_holds_the_same_bits_as_the_syncer(
    codec: str, momentum: float, generator: torch.Generator
) -> None:
    state = fresh(codec_down=codec, outer_momentum=momentum, outer_lr=0.7)
    held = [vector.clone() for vector in vectors()]
    known = [digest(vector) for vector in held]
    for round_ in range(17):
        for p in range(PLAN.P):
            merged = merge(state, p, [delta(state, p, generator), delta(state, p, generator)], [1.0, 2.0])
            assert (merged.base_version, merged.version) == (round_, round_ + 1)
            held[p] = CODECS[codec].apply_step(held[p], merged.payload)
            known[p] = version_digest(merged.version, known[p], merged.payload, held[p])
            assert merged.digest == known[p]
            assert (merged.digest == digest(held[p])) == (merged.version == 16)
            keyframe = state.keyframe(p)
            assert (keyframe.version, keyframe.digest) == (merged.version, digest(held[p]))
            assert keyframe.version_digest == merged.digest
            assert held[p].numpy().tobytes() == bytes(keyframe.payload)


@pytest.mark.parametrize("codec", CODECS)
def test_what_the_code_could_not_carry_is_carried_later(codec: str, generator: torch.Generator) -> None:
    state = fresh(codec_down=codec)
    exact = [vector.double() for vector in vectors()]
    for _ in range(30):
        for p in range(PLAN.P):
            step = delta(state, p, generator)
            exact[p] -= step.double()
            merge(state, p, [step], [1.0])
    for p in range(PLAN.P):
        assert torch.allclose(state.public[p].double() + state.residual[p].double(), exact[p], rtol=0, atol=1e-5)
        error = state.public[p].double() - exact[p]
        assert error.abs().max() < 0.02, "the residual must not add up"


def test_with_one_learner_and_f32_both_ways_the_global_model_is_the_learners(generator: torch.Generator) -> None:
    state = fresh(codec_up="f32", codec_down="f32")
    for p, part in enumerate(PLAN.fragments):
        anchor = state.anchor(p, 0)
        assert anchor is not None
        theta = cast_through(part, anchor + 1e-3 * vectors(seed=3)[p])
        payload = CODECS["f32"].encode_delta(anchor, theta).numpy().tobytes()
        merge(state, p, [state.decode(p, "f32", payload, 0)[0]], [5.0])
        assert torch.equal(state.public[p], theta)
        assert not state.residual[p].any()


def test_payloads_and_keyframes_are_read_only_and_never_change_after_they_were_handed_out(
    generator: torch.Generator,
) -> None:
    for codec in CODECS:
        state = fresh(codec_down=codec, outer_momentum=0.9)
        handed_out: list[tuple[memoryview, bytes]] = []
        for _ in range(4):
            for p in range(PLAN.P):
                merged = merge(state, p, [delta(state, p, generator), delta(state, p, generator)], [1.0, 2.0])
                for view in (merged.payload, state.keyframe(p)[1]):
                    assert (view.readonly, view.format, view.ndim) == (True, "B", 1)
                    handed_out.append((view, bytes(view)))
        advance(state)
        assert all(view == copy for view, copy in handed_out)


def test_a_snapshot_stays_what_it_was_while_merges_continue(generator: torch.Generator) -> None:
    state = fresh(outer_momentum=0.9, codec_up="f32")
    advance(state, rounds=2)
    snapshot = state.snapshot()
    groups = (snapshot.public, snapshot.residual, momenta(snapshot.optimizer_state))
    assert all(len(group) == PLAN.P for group in groups)
    before = [tensor.clone() for group in groups for tensor in group]
    advance(state, rounds=3)
    assert snapshot.versions == (2, 2, 2)
    after = [tensor for group in groups for tensor in group]
    assert all(torch.equal(old, new) for old, new in zip(before, after, strict=True))
    held = [*state.public, *state.residual, *momenta(state.optimizer_state)]
    assert not any(torch.equal(old, new) for old, new in zip(before, held, strict=True) if old.any())


@pytest.mark.parametrize(("codec", "kept"), [("int4", 1), ("f32", 3)])
def test_only_the_versions_that_a_late_delta_may_need_are_kept(codec: str, kept: int) -> None:
    state = fresh(codec_up=codec, codec_down=codec)
    seen = [weakref.ref(state.public[0])]
    for _ in range(10):
        advance(state)
        seen.append(weakref.ref(state.public[0]))
    assert [ref() is not None for ref in seen] == [False] * (11 - kept) + [True] * kept


def test_the_holes_between_tensors_stay_zero_whatever_a_learner_sends(generator: torch.Generator) -> None:
    holes = 0
    for codec in CODECS:
        state = fresh(codec_up=codec, codec_down=codec, outer_momentum=0.5)
        for p, part in enumerate(PLAN.fragments):
            noisy = state.public[p] + torch.randn(part.length, generator=generator)
            payload = CODECS[codec].encode_delta(state.public[p], noisy).numpy().tobytes()
            for _ in range(2):
                merge(state, p, [state.decode(p, codec, payload, 0)[0], delta(state, p, generator)], [1.0, 1.0])
            hole = torch.ones(part.length, dtype=torch.bool)
            for span in part.spans:
                hole[span.offset : span.stop] = False
            holes += int(hole.sum())
            assert not state.public[p][hole].any()
            assert not state.residual[p][hole].any()
    assert holes


def test_a_merge_changes_nothing_until_it_is_committed_into_the_version_that_it_began_from(
    generator: torch.Generator,
) -> None:
    state = fresh(outer_momentum=0.9, codec_up="f32")
    advance(state)
    before, steps = state.snapshot(), [delta(state, 0, generator), delta(state, 0, generator)]
    with ThreadPoolExecutor(1) as elsewhere:
        merged = elsewhere.submit(state.merge, 0, steps, [1.0, 2.0]).result()
    again = state.merge(0, steps, [1.0, 2.0])
    assert merged.digest == again.digest
    assert state.snapshot() == before, "the same tensors, not only equal ones"
    state.commit(merged)
    assert state.versions == [2, 1, 1]
    assert state.public[0] is merged.public
    with pytest.raises(ValueError):
        state.commit(again)


# --- what is refused, and changes nothing ----------------------------------------------------------------------------
def test_a_merge_that_leaves_the_finite_numbers_changes_nothing(generator: torch.Generator) -> None:
    f16 = next(p for p, part in enumerate(PLAN.fragments) if any(s.tensor.dtype == "float16" for s in part.spans))
    for codec in CODECS:
        for p, size in ((0, 3.3e38), (f16, 1e5)):
            state = fresh(codec_down=codec, outer_momentum=0.9, outer_lr=2.0)
            advance(state)
            before, hash_ = state.snapshot(), state.model_hash()
            part = PLAN.fragments[p]
            huge = torch.zeros(part.length)
            for span in part.spans:
                huge[span.offset : span.stop] = size
            with pytest.raises(MergeFailed, match="nonfinite"):
                merge(state, p, [huge], [1.0])
            after = state.snapshot()
            assert state.model_hash() == hash_
            assert after.versions == before.versions
            assert all(a is b for a, b in zip(after.public, before.public, strict=True))
            assert all(a is b for a, b in zip(after.residual, before.residual, strict=True))
            old, new = (momenta(snapshot.optimizer_state) for snapshot in (before, after))
            assert all(torch.equal(a, b) for a, b in zip(old, new, strict=True))
            advance(state)
            assert state.versions == [2, 2, 2]


def test_a_delta_of_another_codec_size_or_value_is_malformed() -> None:
    state = fresh(codec_up="int8")
    good = CODECS["int8"].encode_delta(state.public[0], state.public[0] * 0.9).numpy().tobytes()
    state.decode(0, "int8", good, 0)
    for codec, payload, reason in (
        ("f32", good, "codec"),
        ("int8", good[:-1], "size"),
        ("int8", good + b"\0", "size"),
        ("int8", b"\x80\x7f" + good[2:], "scale"),
    ):
        with pytest.raises(Malformed) as caught:
            state.decode(0, codec, payload, 0)
        assert caught.value.reason == reason
    state = fresh(codec_up="f32")
    with pytest.raises(Malformed, match="nonfinite"):
        state.decode(0, "f32", (state.public[0] * float("nan")).numpy().tobytes(), 0)


def test_an_f32_delta_may_be_two_versions_late_and_no_more() -> None:
    state = fresh(codec_up="f32")
    history = {0: vectors()[0]}
    for _ in range(4):
        advance(state)
        history[state.versions[0]] = state.public[0]
    for version in (4, 3, 2):
        anchor = state.anchor(0, version)
        assert anchor is not None
        assert torch.equal(anchor, cast_through(PLAN.fragments[0], history[version]))
    for version in (0, 1, 5, 2**53):
        with pytest.raises(Malformed, match="stale"):
            state.anchor(0, version)
    assert fresh(codec_up="int4").anchor(0, 0) is None


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("nan", "nonfinite"),
        ("beyond f16", "nonfinite"),
        ("hole", "holes"),
        ("short", "size"),
        ("f64", "size"),
        ("one too few", "size"),
        ("static", "size"),
    ],
)
def test_a_version_zero_that_does_not_fit_is_malformed(fault: str, reason: str) -> None:
    bad, static = vectors(), STATIC
    span = next(s for part in PLAN.fragments for s in part.spans if s.tensor.dtype == "float16")
    p = next(p for p, part in enumerate(PLAN.fragments) if span in part.spans)
    if fault == "nan":
        bad[p][0] = float("nan")
    elif fault == "beyond f16":
        bad[p][span.offset] = 1e5
    elif fault == "hole":
        q = next(q for q, part in enumerate(PLAN.fragments) if part.spans[-1].stop < part.length)
        bad[q][-1] = 1
    elif fault == "short":
        bad[p] = bad[p][:-128]
    elif fault == "f64":
        bad[p] = bad[p].double()
    elif fault == "one too few":
        bad = bad[:-1]
    else:
        static = static[:-1]
    with pytest.raises(Malformed) as caught:
        GlobalModel.from_version_zero(PLAN, settings(), bad, static)
    assert caught.value.reason == reason


def test_a_snapshot_of_another_run_or_another_plan_is_refused() -> None:
    snapshot = fresh().snapshot()
    with pytest.raises(SettingError, match="tiny"):
        GlobalModel(PLAN, settings(run="other"), snapshot, STATIC)
    with pytest.raises(SettingError, match="tiny"):
        GlobalModel(balanced_plan(LAYOUT, 4), settings(fragments=4), snapshot, STATIC)


# --- finishing and numbering -----------------------------------------------------------------------------------------
def test_the_model_hash_covers_the_keyframes() -> None:
    state = fresh(codec_down="int4")
    advance(state, rounds=3)
    running = hashlib.sha256()
    for p in range(PLAN.P):
        version, keyframe, keyframe_digest, _ = state.keyframe(p)
        assert version == 3
        assert keyframe_digest == blake3(keyframe).hexdigest()
        running.update(keyframe)
    assert state.model_hash() == running.hexdigest()


def test_the_static_part_is_a_keyframe_that_never_changes() -> None:
    state = fresh()
    advance(state, rounds=2)
    version, raw, raw_digest, _ = state.keyframe(PLAN.static_index)
    assert (version, bytes(raw), raw_digest) == (0, STATIC, blake3(STATIC).hexdigest())


def test_static_tensors_are_hashed_once() -> None:
    state = fresh()
    digests = [state.keyframe(PLAN.static_index).digest for _ in range(10)]
    assert digests[0] == blake3(STATIC).hexdigest()
    assert len(set(map(id, digests))) == 1, "each hash would create a new string"

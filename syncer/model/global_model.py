"""The syncer's global model: public Theta, residual e (error feedback), the outer optimizer's state, versions.

Theta is what every learner can reconstruct. The outer step starts from Theta + e, its result is encoded for the
learners, Theta moves by exactly what they decode, and the quantization error becomes the new e.

Tensors are never modified: a merge replaces them. So a snapshot is a list of references, and payloads and keyframes can
be sent without a copy while the next merge runs. Tensors that exceed the memory budget are mapped files (`spill`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from ...common.config import MAX_LAG, RunSettings
from ...common.errors import Malformed, MergeFailed, SettingError
from ...common.tensors.codec import CODECS, payload_tensor
from ...common.tensors.digests import digest, model_hash, version_digest
from ...common.tensors.flat_vectors import cast_through, check_range, holes
from ...common.tensors.fragments import Plan
from . import spill
from .aggregate import merge as merge_deltas
from .aggregate import norm
from .outer_optimizer import Replacement, State, make_outer_optimizer


@dataclass(frozen=True, kw_only=True)
class MergeResult:
    """One merge, ready to be committed and sent. Its tensors and its payload never change."""

    fragment: int
    version: int
    base_version: int
    payload: memoryview
    """The step from `base_version` to `version`, encoded with the run's codec_down."""
    digest: str
    """Identifies the new version, see `version_digest`."""
    delta_norm: float
    """L2 norm of the merged outer gradient, before the outer step."""
    public: Tensor
    """The fragment at `version`, flat f32, [fragment.length]; the same for residual."""
    residual: Tensor
    optimizer_state: State


@dataclass(frozen=True, kw_only=True)
class StaticOrigin:
    """Origin of static tensors that differ from version 0."""

    learner: str
    names: tuple[str, ...]
    """Tensors that this learner's training had changed."""


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """The global model at one moment, as references to tensors that are never modified."""

    run: str
    plan_digest: str
    versions: tuple[int, ...]
    public: tuple[Tensor, ...]
    """One flat f32 vector per fragment, [fragment.length]; the same for residual."""
    residual: tuple[Tensor, ...]
    optimizer_state: tuple[State, ...]
    """The outer optimizer's tensors for each fragment, by name."""


class KeyframeContent(NamedTuple):
    """What a keyframe of one fragment contains."""

    version: int
    payload: memoryview
    """f32 values, or the bytes of the static tensors."""
    digest: str
    """BLAKE3 (hex) of the payload."""
    version_digest: str


class GlobalModel:
    """The global model, fragment by fragment. One thread changes it; `merge` and its results may be used by any."""

    def __init__(self, plan: Plan, settings: RunSettings, snapshot: Snapshot, static: bytes) -> None:
        """Take over the snapshot's tensors, which must not be modified afterwards. SettingError if the plan differs."""
        if (snapshot.run, snapshot.plan_digest) != (settings.run, plan.digest):
            raise SettingError(
                f"this global state belongs to run {snapshot.run!r} with another model or another number of fragments; "
                "resume with the run's original settings, or start a new run in another directory"
            )
        self.plan = plan
        self.settings = settings
        self._codec_up = CODECS[settings.codec_up]
        self.static = static
        self._static_digest = ""
        self.static_origin: StaticOrigin | None = None
        """None: they are those of version 0."""
        self.versions = list(snapshot.versions)
        self.public = list(snapshot.public)
        self.residual = list(snapshot.residual)
        self.outer_optimizer = make_outer_optimizer(settings)
        """May be replaced between merges, by the same one with another lr or momentum."""
        self.optimizer_state: list[State] = [
            {
                name: kept[name] if name in kept else spill.keep(initial)
                for name, initial in self.outer_optimizer.initial_state(vector).items()
            }
            for vector, kept in zip(self.public, snapshot.optimizer_state, strict=True)
        ]
        self._digests, self._version_digests = [""] * plan.P, [""] * plan.P
        """Of the public fragments' contents, and of their versions; '' where none was needed yet. Version 0 has the
        digest of its content."""
        self._anchors = self._current_anchors()

    @classmethod
    def from_version_zero(
        cls, plan: Plan, settings: RunSettings, vectors: Sequence[Tensor], static: bytes | memoryview
    ) -> GlobalModel:
        """Version 0 from flat f32 vectors [fragment.length], which must not be modified afterwards. Malformed if they
        do not match the plan.
        """
        check_model(plan, vectors, static)
        snapshot = Snapshot(
            run=settings.run,
            plan_digest=plan.digest,
            versions=(0,) * plan.P,
            public=tuple(vectors),
            residual=tuple(spill.zeros(len(vector)) for vector in vectors),
            optimizer_state=({},) * plan.P,
        )
        return cls(plan, settings, snapshot, bytes(static))

    def anchor(self, fragment: int, base_version: int) -> Tensor | None:
        """The base of a learner's delta at `base_version`: Theta cast through the parameters' dtypes, flat f32.

        None unless codec_up needs it to decode a delta; zeros for averaged buffers. Malformed if that version is not
        available (any more, or yet).
        """
        if self.plan.fragments[fragment].is_averaged:
            return torch.zeros_like(self.public[fragment])
        if not self._codec_up.needs_anchor:
            return None
        public = self._anchors[fragment].get(base_version)
        if public is None:
            raise Malformed("stale", f"version {base_version} of fragment {fragment}, now {self.versions[fragment]}")
        return cast_through(self.plan.fragments[fragment], public)

    def decode(self, fragment: int, codec: str, payload: bytes | memoryview, base_version: int) -> tuple[Tensor, float]:
        """The outer gradient (anchor - theta) of a Delta's payload, and its norm. The gradient is flat f32 or f64
        [fragment.length], or the payload itself (uint8) for codec int4, which is merged without being decoded first.

        Malformed for a wrong codec, a wrong size, an unknown base version or a non-finite value.
        """
        part = self.plan.fragments[fragment]
        if codec != part.codec(self.settings.codec_up):
            raise Malformed("codec", f"{codec}, but the run uses {part.codec(self.settings.codec_up)}")
        anchor = self.anchor(fragment, base_version)
        if codec == "int4":
            delta = payload_tensor(payload, torch.device("cpu"))
        else:
            delta = CODECS[codec].decode_delta(self.public[fragment] if anchor is None else anchor, payload)
        return delta, norm(delta, part.length)

    @torch.no_grad()
    def merge(
        self,
        fragment: int,
        deltas: Sequence[Tensor],
        weights: Sequence[float],
        scale: float = 1.0,
        pool: Executor | None = None,
    ) -> MergeResult:
        """Merge outer gradients (sorted by contributor), take the outer step and encode it (arXiv 2604.21428, section
        3). Changes nothing: `commit` makes the result the next version. `scale` multiplies the merged outer gradient
        of parameters, but not of averaged buffers. The idle threads of `pool` share the work.

        MergeFailed if the result is not finite, also after the cast to the parameters' dtypes.
        """
        part, version, old = self.plan.fragments[fragment], self.versions[fragment], self.public[fragment]
        optimizer = Replacement(lr=1.0, momentum=0.0) if part.is_averaged else self.outer_optimizer
        codec = CODECS[part.codec(self.settings.codec_down)]
        try:
            delta, delta_norm = merge_deltas(part, deltas, weights, 1.0 if part.is_averaged else scale, pool)
            step = optimizer.encoded_step(
                part, old, self.residual[fragment], delta, self.optimizer_state[fragment], codec=codec, pool=pool
            )
        except Malformed as error:
            raise MergeFailed(f"merging fragment {fragment} failed ({error}); merge new answers") from error
        identity = version_digest(version + 1, self.version_digest(fragment), step.payload, step.public)
        return MergeResult(
            fragment=fragment,
            version=version + 1,
            base_version=version,
            payload=readable(spill.keep(step.payload)),
            digest=identity,
            delta_norm=delta_norm,
            public=spill.keep(step.public),
            residual=spill.keep(step.residual),
            optimizer_state={name: spill.keep(tensor) for name, tensor in step.state.items()},
        )

    @torch.no_grad()
    def replayed(self, fragment: int, codec: str, payload: memoryview) -> MergeResult:
        """Reconstruct a merge from its logged payload. Raises Malformed if the payload is invalid.

        The public fragment is exact. The residual becomes zero: the old one is part of this step already, and the new
        one is not logged.
        """
        version, old = self.versions[fragment], self.public[fragment]
        step = payload_tensor(payload, torch.device("cpu"))
        new = CODECS[codec].apply_step(old, step)
        state = self.optimizer_state[fragment]
        if not self.plan.fragments[fragment].is_averaged:
            estimated = self.outer_optimizer.replayed_state(old, new, state)
            state = {name: each if each is state.get(name) else spill.keep(each) for name, each in estimated.items()}
        return MergeResult(
            fragment=fragment,
            version=version + 1,
            base_version=version,
            payload=readable(spill.keep(step)),
            digest=version_digest(version + 1, self.version_digest(fragment), payload, new),
            delta_norm=0.0,
            public=spill.keep(new),
            residual=spill.zeros(len(new)),
            optimizer_state=state,
        )

    def commit(self, merged: MergeResult) -> None:
        """Make a merge's result the fragment's current version. ValueError if that has changed since the merge."""
        fragment = merged.fragment
        if merged.base_version != self.versions[fragment]:
            raise ValueError(f"a merge into version {merged.base_version}, but now it is {self.versions[fragment]}")
        self.residual[fragment] = merged.residual
        self.optimizer_state[fragment] = merged.optimizer_state
        self._publish(fragment, merged.version, merged.public, merged.digest)

    def keyframe(self, fragment: int) -> KeyframeContent:
        """The current version of a fragment; fragment P are the static tensors, with version 0."""
        if fragment == self.plan.static_index:
            self._static_digest = self._static_digest or digest(self.static)
            return KeyframeContent(0, memoryview(self.static), self._static_digest, self._static_digest)
        public = self.public[fragment]
        self._digests[fragment] = self._digests[fragment] or digest(public)
        return KeyframeContent(
            self.versions[fragment], readable(public), self._digests[fragment], self.version_digest(fragment)
        )

    def version_digest(self, fragment: int) -> str:
        """The digest that identifies the current version of a fragment."""
        if not self._version_digests[fragment]:
            self._digests[fragment] = self._digests[fragment] or digest(self.public[fragment])
            self._version_digests[fragment] = self._digests[fragment]
        return self._version_digests[fragment]

    def restore_digests(self, digests: Sequence[str]) -> None:
        """Take a checkpoint's version digests. They depend on each fragment's history, so they cannot be recomputed."""
        self._version_digests = list(digests)

    def unmerged(self) -> list[tuple[int, int, str]]:
        """(fragment, version, digest) of the versions that their content alone identifies, such as version 0."""
        return [
            (p, version, self._digests[p])
            for p, version in enumerate(self.versions)
            if self.version_digest(p) == self._digests[p]
        ]

    def replace_static(self, learner: str, moved: Iterable[int], static: bytes) -> None:
        """Replace the static tensors by values of a learner whose training changed `moved` (indices in the layout)."""
        self.static, self._static_digest = static, ""
        names = tuple(self.plan.layout.static[index].name for index in sorted(moved))
        self.static_origin = StaticOrigin(learner=learner, names=names)

    def model_hash(self) -> str:
        """sha256 (hex) over the public fragments, in order."""
        return model_hash(self.public)

    def snapshot(self) -> Snapshot:
        """The current state. Copies nothing: merges replace tensors, they do not modify them."""
        return Snapshot(
            run=self.settings.run,
            plan_digest=self.plan.digest,
            versions=tuple(self.versions),
            public=tuple(self.public),
            residual=tuple(self.residual),
            optimizer_state=tuple(self.optimizer_state),
        )

    def _current_anchors(self) -> list[dict[int, Tensor]]:
        """For each fragment: version -> public vector, if codec_up needs them."""
        keep = self._codec_up.needs_anchor
        return [{v: x} if keep else {} for v, x in zip(self.versions, self.public, strict=True)]

    def _publish(self, fragment: int, version: int, public: Tensor, digest_: str) -> None:
        self.versions[fragment] = version
        self.public[fragment] = public
        self._digests[fragment], self._version_digests[fragment] = "", digest_
        if self._codec_up.needs_anchor:
            anchors = self._anchors[fragment]
            anchors[version] = public
            anchors.pop(version - MAX_LAG - 1, None)


def check_model(plan: Plan, vectors: Sequence[Tensor], static: bytes | memoryview) -> None:
    """Malformed unless `vectors` are the plan's flat f32 vectors, finite (also after the cast to the parameters' own
    dtypes) and zero between tensors, and `static` has the layout's size.
    """
    if len(vectors) != plan.P or len(static) != plan.layout.static_bytes:
        raise Malformed("size", f"{len(vectors)} of {plan.P} fragments, {len(static)} static bytes")
    for part, vector in zip(plan.fragments, vectors, strict=True):
        if vector.shape != (part.length,) or vector.dtype != torch.float32:
            raise Malformed("size", f"fragment {part.index} is {vector.dtype} {list(vector.shape)}, not {part.length}")
        check_range(part, vector)
        if any(hole.any() for hole in holes(part, vector)):
            raise Malformed("holes", f"fragment {part.index} is not zero between its tensors")


def readable(tensor: Tensor) -> memoryview:
    """The bytes of a contiguous tensor, read-only, without a copy."""
    return tensor.numpy().data.cast("B").toreadonly()

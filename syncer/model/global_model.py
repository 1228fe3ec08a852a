"""The syncer's global model: public Theta, residual e (error feedback), the outer optimizer's state, versions.

Theta is the model that every learner can reconstruct. The outer step starts from Theta + e, and its result is encoded
for the learners. Theta moves by exactly what they decode, and the quantization error becomes the new e.

Tensors are never modified: a merge replaces them. So a snapshot is a list of references, and payloads and keyframes can
be sent without a copy while the next merge runs. Tensors that exceed the memory budget are mapped files (`spill`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from ...common.config import MAX_LAG, RunSettings
from ...common.errors import Malformed, MergeFailed, SettingError
from ...common.tensors.codec import CODECS, payload_tensor
from ...common.tensors.digests import digest, model_hash, version_digest
from ...common.tensors.flat_vectors import cast_through, check_range, decayed, holes
from ...common.tensors.fragments import Plan
from . import spill
from .aggregate import mean_decay, norm
from .aggregate import merge as merge_deltas
from .flatten import Samples, flatten_update, gain_for
from .outer_optimizer import Replacement, State, make_outer_optimizer


@dataclass(frozen=True, kw_only=True)
class MergeResult:
    """The immutable result of one merge, ready to be committed and sent."""

    fragment: int
    version: int
    base_version: int
    payload: memoryview
    """The step from `base_version` to `version`, encoded with the run's codec_down."""
    digest: str
    """The hash that identifies the new version (see `version_digest`)."""
    delta_norm: float
    """L2 norm of the merged outer gradient, before flattening and the outer step, and without weight decay."""
    public: Tensor
    """The fragment's new values, as learners will decode them: f32, [fragment.length], like `residual`."""
    residual: Tensor
    optimizer_state: State
    samples: Samples = ()
    """Samples of the last update that was flattened, with which the next merge compares its own."""


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """The global model at one moment, as references to tensors that are never modified."""

    run: str
    plan_digest: str
    versions: tuple[int, ...]
    public: tuple[Tensor, ...]
    """The published model's values: one f32 vector of shape [fragment.length] per fragment, as in `residual`."""
    residual: tuple[Tensor, ...]
    optimizer_state: tuple[State, ...]
    """The outer optimizer's tensors for each fragment, by name."""


class KeyframeContent(NamedTuple):
    """One fragment's complete values, version and digests, for a learner that joins or is too far behind."""

    version: int
    payload: memoryview
    """The bytes to send: a fragment's f32 values, or the static tensors, which are never merged."""
    digest: str
    """BLAKE3 (hex) of the payload."""
    version_digest: str


class GlobalModel:
    """The global model, stored by fragment. Only one thread may modify it, but any thread may call `merge`."""

    def __init__(self, plan: Plan, settings: RunSettings, snapshot: Snapshot, static: bytes) -> None:
        """Take ownership of the snapshot's tensors, which must not be modified afterwards.

        Raises:
            SettingError: The snapshot belongs to a different run or plan.
        """
        if (snapshot.run, snapshot.plan_digest) != (settings.run, plan.digest):
            raise SettingError(
                f"this global state belongs to run {snapshot.run!r} with a different model or number of "
                "fragments; resume with the run's original settings, or start a new run in a different directory"
            )
        self.plan = plan
        self.settings = settings
        self._codec_up = CODECS[settings.codec_up]
        self.static = static
        self._static_digest = ""
        self.versions = list(snapshot.versions)
        self.public = list(snapshot.public)
        self.residual = list(snapshot.residual)
        self.outer_optimizer = make_outer_optimizer(settings)
        """The outer optimizer. Between merges, it may be replaced by one with a different lr or momentum."""
        self.optimizer_state: list[State] = [
            {
                name: kept[name] if name in kept else spill.keep(initial)
                for name, initial in self.outer_optimizer.initial_state(vector).items()
            }
            for vector, kept in zip(self.public, snapshot.optimizer_state, strict=True)
        ]
        self._samples: list[Samples] = [()] * plan.P
        """Each fragment's `MergeResult.samples`. They are not saved, because one merge rebuilds them."""
        self._tensor_norms: dict[int, list[float]] = {}
        """By fragment: the L2 norm of each tensor in the current version, once a delta with weight decay needs it."""
        self._digests = [""] * plan.P
        self._version_digests = [""] * plan.P
        """For each fragment, the cached hash of its values (`_digests`) and the hash that identifies its version
        (`_version_digests`); '' if not computed yet. For version 0 they are equal.
        """
        self._anchors = self._current_anchors()

    @classmethod
    def from_version_zero(
        cls, plan: Plan, settings: RunSettings, vectors: Sequence[Tensor], static: bytes | memoryview
    ) -> GlobalModel:
        """Create version 0 of the global model.

        Args:
            plan: The model's fragmentation.
            settings: The run's settings.
            vectors: One f32 vector of shape [fragment.length] per fragment. They must not be modified afterwards.
            static: The bytes of the static tensors.

        Raises:
            Malformed: The values do not match the plan, or are not finite.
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
        """Return the point that a learner's delta at `base_version` is measured from.

        Returns:
            Theta rounded through the parameters' dtypes: f32, [fragment.length]. Zeros for averaged buffers, and None
            if codec_up decodes without an anchor.

        Raises:
            Malformed: `base_version` is too old, or does not exist yet.
        """
        if self.plan.fragments[fragment].is_averaged:
            return torch.zeros_like(self.public[fragment])
        if not self._codec_up.needs_anchor:
            return None
        public = self._anchors[fragment].get(base_version)
        if public is None:
            raise Malformed("stale", f"version {base_version} of fragment {fragment}, now {self.versions[fragment]}")
        return cast_through(self.plan.fragments[fragment], public)

    def decode(
        self, fragment: int, codec: str, payload: bytes | memoryview, base_version: int, decay: Sequence[float] = ()
    ) -> tuple[Tensor, float]:
        """Decode a Delta's payload into an outer gradient (anchor - theta), without the shares `decay` of the anchor.

        Returns:
            The outer gradient and its L2 norm. The gradient is f32 or f64, [fragment.length]. For int4 it is the
            payload itself (uint8), which is merged without being decoded. The norm includes the weight decay, as if
            that were orthogonal to the rest, so that clipping also limits a false share.

        Raises:
            Malformed: The codec or size is wrong, the base version is unknown, or a value is not finite.
        """
        part = self.plan.fragments[fragment]
        if codec != part.codec(self.settings.codec_up):
            raise Malformed("codec", f"{codec}, but the run uses {part.codec(self.settings.codec_up)}")
        anchor = self.anchor(fragment, base_version)
        if codec == "int4":
            delta = payload_tensor(payload)
        elif anchor is None:
            delta = CODECS[codec].decode_delta(self.public[fragment], payload)
        else:
            delta = CODECS[codec].decode_delta(decayed(part, anchor, decay), payload)
        return delta, math.hypot(norm(delta, part.length), *self._decay_norms(fragment, decay))

    def _decay_norms(self, fragment: int, shares: Sequence[float]) -> list[float]:
        """Return the L2 norm of what these shares of weight decay remove from each tensor."""
        if not shares:
            return []
        if fragment not in self._tensor_norms:
            tensors = [self.public[fragment][span.offset : span.stop] for span in self.plan.fragments[fragment].spans]
            self._tensor_norms[fragment] = [norm(tensor, len(tensor)) for tensor in tensors]
        return [share * length for share, length in zip(shares, self._tensor_norms[fragment], strict=True)]

    @torch.no_grad()
    def merge(
        self,
        fragment: int,
        deltas: Sequence[Tensor],
        weights: Sequence[float],
        scale: float = 1.0,
        pool: Executor | None = None,
        *,
        clips: Sequence[float] = (),
        steps: float = 1.0,
        decays: Sequence[Sequence[float]] = (),
    ) -> MergeResult:
        """Aggregate outer gradients, take the outer step and encode it (arXiv 2604.21428, algorithm 2).

        The aggregate of several deltas is flattened first. A single delta is not, so that a lone learner reproduces its
        script. The mean weight decay is added afterward, so that neither RDA nor flattening lengthens it. This has no
        side effects; `commit` makes the result the next version.

        Args:
            fragment: Index of the fragment.
            deltas: Outer gradients as returned by `decode`, sorted by contributor.
            weights: One non-negative weight per delta.
            scale: Factor for the merged outer gradient. It does not apply to averaged buffers.
            pool: Threads that may share the work.
            clips: One factor per delta by which it is shortened first. Empty if none is.
            steps: The inner steps that a typical delta covers, which limits the gain of flattening.
            decays: Each delta's `Delta.decay_shares`. Empty if none has any.

        Raises:
            MergeFailed: The result is not finite in f32 or in the parameters' dtypes.
        """
        part = self.plan.fragments[fragment]
        version = self.versions[fragment]
        old = self.public[fragment]
        optimizer = Replacement(lr=1.0, momentum=0.0) if part.is_averaged else self.outer_optimizer
        codec = CODECS[part.codec(self.settings.codec_down)]
        scale = 1.0 if part.is_averaged else scale
        rda = self.settings.weighting != "mean"
        samples = self._samples[fragment]
        try:
            delta, delta_norm = merge_deltas(part, deltas, weights, scale, pool, clips=clips, rda=rda)
            if self.settings.flatten_gain and len(deltas) > 1:
                gain = gain_for(weights, steps, self.settings.flatten_gain)
                samples = flatten_update(part, delta, gain, pool, previous=samples)
            if any(decays):
                remaining = decayed(part, old, mean_decay(decays, weights, scale, clips))  # a copy, so it can be reused
                delta.add_(torch.sub(old, remaining, out=remaining))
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
            samples=samples,
        )

    @torch.no_grad()
    def replayed(self, fragment: int, codec: str, payload: memoryview) -> MergeResult:
        """Reconstruct a merge from its logged payload. Raises Malformed if the payload is invalid.

        The public fragment is exact. The residual becomes zero: the old one is part of this step already, and the new
        one is not logged.
        """
        version = self.versions[fragment]
        old = self.public[fragment]
        step = payload_tensor(payload)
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
        """Make a merge's result the current version. Raises ValueError if its base version is no longer current."""
        fragment = merged.fragment
        if merged.base_version != self.versions[fragment]:
            raise ValueError(f"a merge into version {merged.base_version}, but now it is {self.versions[fragment]}")
        self.residual[fragment] = merged.residual
        self.optimizer_state[fragment] = merged.optimizer_state
        self._samples[fragment] = merged.samples
        self._publish(fragment, merged.version, merged.public, merged.digest)

    def keyframe(self, fragment: int) -> KeyframeContent:
        """Return a fragment's complete current values. The index after the last fragment selects the static tensors."""
        if fragment == self.plan.static_index:
            self._static_digest = self._static_digest or digest(self.static)
            return KeyframeContent(0, memoryview(self.static), self._static_digest, self._static_digest)
        public = self.public[fragment]
        self._digests[fragment] = self._digests[fragment] or digest(public)
        return KeyframeContent(
            self.versions[fragment], readable(public), self._digests[fragment], self.version_digest(fragment)
        )

    def version_digest(self, fragment: int) -> str:
        """Return the digest that identifies the current version of a fragment."""
        if not self._version_digests[fragment]:
            self._digests[fragment] = self._digests[fragment] or digest(self.public[fragment])
            self._version_digests[fragment] = self._digests[fragment]
        return self._version_digests[fragment]

    def restore_digests(self, digests: Sequence[str]) -> None:
        """Restore a checkpoint's version digests, which depend on history and cannot be recomputed."""
        self._version_digests = list(digests)

    def unmerged(self) -> list[tuple[int, int, str]]:
        """Return (fragment, version, digest) of each fragment whose digest is a plain content hash, as at version 0."""
        return [
            (p, version, self._digests[p])
            for p, version in enumerate(self.versions)
            if self.version_digest(p) == self._digests[p]
        ]

    def model_hash(self) -> str:
        """Return the SHA-256 (hex) of the public fragments, in order."""
        return model_hash(self.public)

    def snapshot(self) -> Snapshot:
        """Return the current state without copying; merges replace tensors instead of modifying them."""
        return Snapshot(
            run=self.settings.run,
            plan_digest=self.plan.digest,
            versions=tuple(self.versions),
            public=tuple(self.public),
            residual=tuple(self.residual),
            optimizer_state=tuple(self.optimizer_state),
        )

    def _current_anchors(self) -> list[dict[int, Tensor]]:
        """Return {current version: public vector} for each fragment, or empty dicts if codec_up needs no anchor."""
        keep = self._codec_up.needs_anchor
        return [{v: x} if keep else {} for v, x in zip(self.versions, self.public, strict=True)]

    def _publish(self, fragment: int, version: int, public: Tensor, digest_: str) -> None:
        self.versions[fragment] = version
        self.public[fragment] = public
        self._tensor_norms.pop(fragment, None)
        self._digests[fragment] = ""
        self._version_digests[fragment] = digest_
        if self._codec_up.needs_anchor:
            anchors = self._anchors[fragment]
            anchors[version] = public
            anchors.pop(version - MAX_LAG - 1, None)


def check_model(plan: Plan, vectors: Sequence[Tensor], static: bytes | memoryview) -> None:
    """Validate a model against `plan`.

    Raises:
        Malformed: A vector is not f32 of shape [fragment.length], is not finite in its parameters' dtypes, or has
            nonzero padding; or `static` has the wrong size.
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
    """Return a read-only, zero-copy view of a contiguous tensor's bytes."""
    return tensor.numpy().data.cast("B").toreadonly()

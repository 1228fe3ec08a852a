"""A model's layout (its tensors' names, shapes and dtypes), and the plan that assigns the tensors to fragments.

A fragment is sent and held as one flat f32 vector. Each tensor starts at a multiple of `ALIGN` elements and is padded
with zeros, so that a quantizer block never spans two tensors.
"""

from __future__ import annotations

import hashlib
import json
import math
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import zip_longest
from typing import Annotated, Any, Literal

from msgspec import Meta

from ..config import MAX_TENSORS
from ..errors import Malformed
from ..schema import Digest, Proportion, Validated
from .base_digest import BaseDigest

ALIGN = 128
"""The quantizer's block size in elements, and the alignment of each tensor inside its fragment's flat vector."""

SMALL_TENSOR = 32
"""Tensors with fewer elements are merged by the weighted mean: a direction in so few dimensions means little."""

DTYPES = {
    "float32": 4,
    "bfloat16": 2,
    "float16": 2,
    "float64": 8,
    "int64": 8,
    "int32": 4,
    "int16": 2,
    "int8": 1,
    "uint8": 1,
    "bool": 1,
}
"""Bytes per element of each dtype permitted in a layout."""

TRAINABLE_DTYPES = ("float32", "bfloat16", "float16")
DTYPE_LETTERS = {"float32": "f", "bfloat16": "b", "float16": "h"}
"""One-letter codes, as sent in a Welcome, of the dtypes that may differ between learners for an untrained tensor."""

QUANTIZATION_STATE = "<quantization state>"
"""Name suffix of a pseudo-tensor that represents a quantized module's state outside its parameters and buffers."""

Kind = Literal["trainable", "frozen", "buffer", "averaged", "base"]
MERGED_KINDS = ("trainable", "averaged")
MergeKind = Literal["mean", "rda", "hidden", "experts", "lora"]
"""How a tensor's deltas are merged (docs/method/merge.md). mean: their weighted mean. rda: Radial-Directional
Averaging. hidden: RDA, then flattened as a matrix [shape[0], -1]. experts: the same for each matrix of a stack
[experts, rows, columns]. lora: RDA, then lengthened."""

MAX_ELEMENTS = 2**40
MAX_ADAPTER_CONFIG_LENGTH = 2**15
MAX_MODEL_CONFIG_LENGTH = 2**13
MAX_SUMMARY_LENGTH = 2**10
TensorName = Annotated[str, Meta(min_length=1, max_length=512)]
Dimension = Annotated[int, Meta(ge=0, le=MAX_ELEMENTS)]
Summary = Annotated[str, Meta(max_length=MAX_SUMMARY_LENGTH)]


@dataclass(frozen=True, kw_only=True)
class TensorSpec(Validated):
    """One tensor of the model. Tied names are one tensor: the first name is `name`, the others are `tied`."""

    name: TensorName
    shape: Annotated[tuple[Dimension, ...], Meta(max_length=16)]
    dtype: str
    kind: Kind = "trainable"
    """frozen and buffer (a constant buffer) are static: the run sends them once to each joining learner. averaged: a
    buffer of which the run keeps the learners' weighted mean. base: a large or quantized frozen tensor, which is never
    sent."""
    merge: MergeKind = "rda"
    tied: tuple[TensorName, ...] = ()
    digest: BaseDigest | None = None
    """Hashes of the values, by which learners compare a frozen base tensor that is never sent; otherwise None."""

    @property
    def structure(self) -> TensorSpec:
        """This spec without what may differ between learners: an untrained tensor's float precision and digest."""
        if self.kind == "trainable":
            return self
        return replace(self, dtype="float32" if self.dtype in DTYPE_LETTERS else self.dtype, digest=None)

    def has_values(self, digest: BaseDigest | None) -> bool:
        """Return whether this base tensor has the values that `digest` identifies, up to rounding."""
        return self.digest.matches(digest) if self.digest and digest else self.digest == digest

    def validate(self) -> None:
        if self.numel > MAX_ELEMENTS:
            raise ValueError(f"the shape of {self.name} is too large")
        if not can_merge(self.merge, len(self.shape)):
            raise ValueError(f"the merge kind of {self.name} does not suit its shape")
        if self.kind == "base":  # it is never sent, so it may have any dtype, such as a quantized one
            is_dtype_valid = self.dtype.isidentifier()
        else:
            is_dtype_valid = self.dtype in (TRAINABLE_DTYPES if self.kind in MERGED_KINDS else DTYPES)
        if not is_dtype_valid:
            raise ValueError(f"{self.name} is {self.kind}, and cannot have the dtype {self.dtype}")
        if self.digest is not None and self.kind != "base":
            raise ValueError(f"{self.name} has a digest, but is not a base tensor")

    @property
    def numel(self) -> int:
        return math.prod(self.shape)

    @property
    def bytes(self) -> int:
        return self.numel * DTYPES[self.dtype]

    @property
    def blocks(self) -> int:
        """The number of blocks of ALIGN elements that the tensor occupies in a flat vector."""
        return math.ceil(self.numel / ALIGN)

    def describe(self) -> str:
        return f"{self.name} {list(self.shape)} {self.dtype} {self.kind}"


@dataclass(frozen=True, kw_only=True)
class Provenance(Validated):
    """Where a model came from, according to its learner. A run keeps that of its first learner. Empty if unknown."""

    base: Summary = ""
    """Hub name or path of the pretrained model."""
    base_revision: Digest = ""
    adapter_config: Annotated[str, Meta(max_length=MAX_ADAPTER_CONFIG_LENGTH)] = ""
    """The configuration of its peft adapter, as JSON."""
    weights_id: Digest = ""
    """Identifies the checkpoint from which the trainable weights were loaded."""
    start_fraction: Proportion = 0.0
    """The part of the script's training that this checkpoint has completed, from 0 to 1."""
    start_delay: Proportion = 0.0
    """The `Progress.delay` of the run that saved this checkpoint."""
    model_config: Annotated[str, Meta(max_length=MAX_MODEL_CONFIG_LENGTH)] = ""
    """The configuration, as JSON, of a transformers model that has no `base` to take it from."""
    local: Summary = ""
    """The comma-separated patterns of the tensors that stay at each site. They are not part of the layout."""
    labels: Summary = ""
    """Describes the classes of a shared classifier head, in their order."""

    @property
    def adapter(self) -> dict[str, Any]:
        """The parsed `adapter_config`; empty if there is none, or it is invalid."""
        try:
            config = json.loads(self.adapter_config)
        except (ValueError, RecursionError):
            return {}
        return config if isinstance(config, dict) else {}

    def describe_base(self) -> str:
        revision = f" (revision {self.base_revision})" if self.base_revision else ""
        return f"{self.base}{revision}" if self.base else "the frozen weights of the run's first learner"

    def describe_local(self) -> str:
        return f"the run's model lacks the tensors that each site keeps to itself ({self.local})"


@dataclass(frozen=True)
class Layout:
    """All tensors of a model, in the model's own order."""

    tensors: tuple[TensorSpec, ...]
    provenance: Provenance = field(default=Provenance(), compare=False)

    @cached_property
    def trainable(self) -> tuple[TensorSpec, ...]:
        """The tensors cut into fragments: trainable and not empty."""
        return tuple(t for t in self.tensors if t.kind == "trainable" and t.numel)

    @cached_property
    def averaged(self) -> tuple[TensorSpec, ...]:
        """The non-empty buffers that are averaged across learners. They form a separate fragment."""
        return tuple(t for t in self.tensors if t.kind == "averaged" and t.numel)

    @cached_property
    def static(self) -> tuple[TensorSpec, ...]:
        """The static tensors: frozen parameters and constant buffers, in layout order."""
        return tuple(t for t in self.tensors if t.kind in ("frozen", "buffer"))

    @cached_property
    def base(self) -> tuple[TensorSpec, ...]:
        """The frozen base-model tensors, which are never sent: each learner loads them itself."""
        return tuple(t for t in self.tensors if t.kind == "base")

    @cached_property
    def static_dtypes(self) -> str:
        """One letter for the dtype of each static f32, bf16 or f16 tensor. Learners may differ in these."""
        return "".join(DTYPE_LETTERS.get(t.dtype, "") for t in self.static)

    def with_static_dtypes(self, letters: str) -> Layout:
        """Return this layout with its static tensors in the dtypes that `letters` encode. Raises Malformed."""
        dtype_of = {letter: dtype for dtype, letter in DTYPE_LETTERS.items()}
        if len(letters) != len(self.static_dtypes) or not set(letters) <= dtype_of.keys():
            raise Malformed("layout", "the dtypes of the static tensors")
        pairs = zip((t for t in self.static if t.dtype in DTYPE_LETTERS), letters, strict=True)
        cast = {t.name: replace(t, dtype=dtype_of[letter]) for t, letter in pairs}
        return replace(self, tensors=tuple(cast.get(t.name, t) for t in self.tensors))

    @property
    def static_bytes(self) -> int:
        return sum(t.bytes for t in self.static)

    @property
    def parameters(self) -> int:
        return sum(t.numel for t in self.trainable)

    @property
    def hidden_share(self) -> float:
        """The share of the trainable parameters that is in hidden weight matrices, to which --flatten-gain applies."""
        return sum(t.numel for t in self.trainable if t.merge in ("hidden", "experts")) / self.parameters

    @cached_property
    def fingerprint(self) -> str:
        """SHA-256 (hex) of the tensors' names, shapes, dtypes and kinds, which must be equal on all learners."""
        # Stored runs contain this hash, so a new field of TensorSpec must not change it.
        rows = [(t.name, t.shape, t.structure.dtype, t.kind, t.merge, t.tied) for t in self.tensors]
        return hashlib.sha256(json.dumps(rows, separators=(",", ":")).encode()).hexdigest()

    def difference(self, other: Layout, own_name: str = "the run", other_name: str = "yours") -> str:
        """Describe the first difference between the layouts, using the given names for them; '' if there is none."""
        names, other_names = ({tensor.name for tensor in layout.tensors} for layout in (self, other))
        pairs = zip_longest(self.tensors, other.tensors)
        # Which frozen tensors are sent depends on all the others, so any other difference is the likelier cause.
        for mine, theirs in sorted(pairs, key=lambda pair: _differ_in_sending(*pair)):
            # If only one of two tensors at the same position is unknown to the other layout, that one was inserted.
            is_mine_shared = mine is not None and mine.name in other_names
            is_theirs_shared = theirs is not None and theirs.name in names
            if theirs is None or (mine is not None and is_theirs_shared and not is_mine_shared):
                return f"{other_name} lacks {mine.describe()}"
            if mine is None or (is_mine_shared and not is_theirs_shared):
                return f"{own_name} has no {theirs.describe()}"
            if mine.structure != theirs.structure:
                return f"{own_name} has {mine.describe()}, {other_name} has {theirs.describe()}{_hint(mine, theirs)}"
        return ""

    def base_difference(self, other: Layout) -> str:
        """Return the name of the first base tensor whose values differ between the layouts, or '' if none does."""
        digests = {t.name: t.digest for t in other.base}
        return next((t.name for t in self.base if t.name in digests and not t.has_values(digests[t.name])), "")

    @staticmethod
    def of_tensors(tensors: tuple[TensorSpec, ...]) -> Layout:
        """Build a layout. Raise Malformed if there are too many tensors, a name repeats, or none is trainable."""
        if len(tensors) > MAX_TENSORS:
            raise Malformed("layout", f"{len(tensors)} tensors; at most {MAX_TENSORS} are permitted")
        names = [name for t in tensors for name in (t.name, *t.tied)]
        if len(set(names)) != len(names):
            raise Malformed("layout", "a name occurs twice")
        if not any(t.kind == "trainable" and t.numel for t in tensors):
            raise Malformed("layout", "no trainable tensor")
        return Layout(tensors)


def can_merge(method: MergeKind, dimensions: int) -> bool:
    """Return whether a merge method applies to a tensor with this number of dimensions."""
    if method == "experts":
        return dimensions == 3
    return method != "hidden" or dimensions >= 2


@dataclass(frozen=True, kw_only=True)
class TensorSpan:
    """Position of one tensor, or of some of its rows, in its fragment's flat vector."""

    tensor: TensorSpec
    offset: int
    """Elements from the start of the flat vector; a multiple of ALIGN."""
    rows: range | None = None
    """The rows that the fragment holds, by their index in the tensor's first dimension; None: the whole tensor."""

    @cached_property
    def shape(self) -> tuple[int, ...]:
        return self.tensor.shape if self.rows is None else (len(self.rows), *self.tensor.shape[1:])

    @cached_property
    def numel(self) -> int:
        return math.prod(self.shape)

    @cached_property
    def stop(self) -> int:
        return self.offset + self.numel


@dataclass(frozen=True)
class Fragment:
    """A part of the model that is sent and merged as a unit: its tensors, laid out in one flat vector."""

    index: int
    spans: tuple[TensorSpan, ...]
    length: int
    """Number of elements in the flat vector, including padding; a multiple of ALIGN."""

    @cached_property
    def parameters(self) -> int:
        """The number of elements in the fragment, excluding padding."""
        return sum(span.numel for span in self.spans)

    @property
    def is_averaged(self) -> bool:
        """Whether this fragment holds the averaged buffers.

        They are merged as values, because a difference that is rounded, or extrapolated by the outer optimizer, could
        make a variance negative.
        """
        return self.spans[0].tensor.kind == "averaged"

    def codec(self, of_run: str) -> str:
        """Return the name of this fragment's codec: f32 for averaged buffers, and otherwise the run's, `of_run`."""
        return "f32" if self.is_averaged else of_run


@dataclass(frozen=True)
class Plan:
    """The partition of the trainable tensors into P fragments, the last of which holds averaged buffers, if any."""

    layout: Layout
    fragments: tuple[Fragment, ...]

    @property
    def P(self) -> int:
        return len(self.fragments)

    @property
    def static_index(self) -> int:
        """The fragment index that stands for the static tensors in messages: one past the last fragment."""
        return self.P

    @cached_property
    def parameters(self) -> int:
        return sum(f.parameters for f in self.fragments)

    @property
    def longest(self) -> int:
        """The number of elements in the longest fragment's flat vector."""
        return max(f.length for f in self.fragments)

    @cached_property
    def digest(self) -> str:
        """SHA-256 (hex) of every tensor's position and rows. Equal digests mean the same flat vector layout."""
        spans = [
            [[s.tensor.name, s.offset, *((s.rows.start, s.rows.stop) if s.rows else ())] for s in f.spans]
            for f in self.fragments
        ]
        return hashlib.sha256((self.layout.fingerprint + json.dumps(spans)).encode()).hexdigest()


WRAPPER_NAMES = frozenset({"module", "_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"})
"""Names under which torch's wrappers hold the wrapped module."""


def _differ_in_sending(mine: TensorSpec | None, theirs: TensorSpec | None) -> bool:
    """Return whether the specs differ only in that one is a base tensor (never sent) and the other is static (sent)."""
    if mine is None or theirs is None or {mine.kind, theirs.kind} not in ({"base", "frozen"}, {"base", "buffer"}):
        return False
    return replace(mine.structure, kind=theirs.kind) == theirs.structure


def _hint(mine: TensorSpec, theirs: TensorSpec) -> str:
    """Return advice about a mismatch between the run's tensor and the joining learner's."""
    if mine.describe() == theirs.describe():
        if mine.merge != theirs.merge:
            return f" (merged as {theirs.merge!r} instead of {mine.merge!r}; use the same TensorOptions everywhere)"
        return " (tied differently)"
    if mine.name != theirs.name:
        return " (all learners need the same names in the same order)"
    if {mine.kind, theirs.kind} == {"buffer", "averaged"}:
        return " (on all learners, pass the same TensorOptions(merge=...) and check that the buffer is finite)"
    if {mine.kind, theirs.kind} in ({"trainable", "frozen"}, {"trainable", "base"}):
        return " (freeze the same parameters in all learners)"
    if _differ_in_sending(mine, theirs):
        return f" (all learners must pass TensorOptions(send_frozen={mine.kind != 'base'}), as the first one did)"
    is_lora = "lora_A" in mine.name or "lora_embedding_A" in mine.name
    if is_lora and mine.shape and theirs.shape and mine.shape[0] != theirs.shape[0]:
        return f" (the LoRA rank must be {mine.shape[0]}, not {theirs.shape[0]})"
    if mine.kind == theirs.kind == "base":
        return " (load the same base model, with the same quantization)"
    if replace(theirs, dtype=mine.dtype) != mine:
        return ""
    if mine.dtype == "float32" and mine.kind == "trainable":
        return " (load the model in float32 and use autocast, or pass float32 copies as TensorOptions(masters=...))"
    return f" (convert the model with .to(torch.{mine.dtype}) before you create its optimizer)"


def strip_wrappers(name: str) -> str:
    """Strip the name parts that torch.compile, DDP and FSDP insert. A heuristic: a model may use such names itself.

    >>> strip_wrappers("module._orig_mod.blocks.0.weight")
    'blocks.0.weight'
    """
    parts = [p for p in name.split(".") if p not in WRAPPER_NAMES - {"module"}]
    return ".".join(parts[1:] if len(parts) > 1 and parts[0] == "module" else parts)

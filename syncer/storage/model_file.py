"""Model file: the global model as one safetensors file with the names, shapes and dtypes of the user's model."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from ...common.errors import Malformed, SettingError
from ...common.files import replacing
from ...common.log import get_logger
from ...common.schema import parse
from ...common.tensors.base_metadata import PROVENANCE_KEYS, base_metadata
from ...common.tensors.digests import base_digest
from ...common.tensors.flat_vectors import DTYPE_OF, bytes_of, new_vector, rows_of, views
from ...common.tensors.fragments import (
    DTYPE_LETTERS,
    MERGED_KINDS,
    WRAPPER_NAMES,
    Fragment,
    Layout,
    Plan,
    Provenance,
    TensorSpec,
    strip_wrappers,
)
from ...common.tensors.static_tensor_format import static_tensors
from ...common.tensors.tensor_chunks import tensor_chunks
from ..model import spill
from ..model.global_model import GlobalModel
from .adapter_folder import WEIGHTS, is_adapter_folder, read_adapter
from .stall import note_progress, with_progress


def save_model(model: GlobalModel, path: Path) -> None:
    """Atomically write the model, except its base tensors, to `path` in the original dtypes and shapes.

    Trained tensors and averaged buffers come from the public Theta, and static tensors from version 0. Tied tensors
    are written under each of their names, so that `load_state_dict` accepts the result of `load_file`. (safetensors'
    `load_model` then needs strict=False, since it expects one name per group.)

    The metadata entry `tied` is a JSON list of the tied groups. `base_metadata` describes the other entries.

    Raises:
        SettingError: The file cannot be written.
    """
    layout = model.plan.layout
    static = dict(static_tensors(layout, model.static))
    trained = defaultdict(list)
    for part, vector in zip(model.plan.fragments, model.public, strict=True):
        for span, view in zip(part.spans, views(part, vector), strict=True):
            trained[span.tensor.name].append((span, view))
    specs = {name: spec for spec in layout.tensors if spec.kind != "base" for name in (spec.name, *spec.tied)}
    forms = {name: (DTYPE_OF[spec.dtype], spec.shape) for name, spec in specs.items()}

    def tensor(name: str) -> Tensor:
        spec = specs[name]
        if spec.name in static:
            return static[spec.name]
        whole = torch.empty(spec.shape, dtype=DTYPE_OF[spec.dtype], device="cpu")
        for span, view in trained[spec.name]:
            rows_of(span, whole).copy_(view)
        return whole

    tied = [[spec.name, *spec.tied] for spec in layout.tensors if spec.tied and spec.name in specs]
    metadata = {"format": "pt", "run": model.settings.run, "tied": json.dumps(tied), **base_metadata(layout)}
    try:
        with replacing(path) as temporary, temporary.open("wb") as file:
            file.writelines(with_progress(tensor_chunks(forms, tensor, metadata)))
    except OSError as error:
        raise SettingError(f"cannot write the model to {path}: {error}") from error


def read_base(path: Path) -> Layout:
    """Read the layout and provenance of the frozen base model from a model file's metadata. Raises SettingError.

    The provenance is a learner's claim: do not use it with the user's credentials, or to import code.
    """
    try:
        with safe_open(path, framework="pt") as file:
            metadata = file.metadata() or {}
        tensors = tuple(parse(row, TensorSpec, "layout") for row in json.loads(metadata.get("base_layout", "[]")))
    except (OSError, SafetensorError, Malformed, ValueError, TypeError) as error:
        raise SettingError(f"cannot read {path}: {error}") from error
    if "missing" in metadata and not tensors:
        message = (
            f"{path} does not identify its base model; check that the learners load the one that it was trained on"
        )
        get_logger("syncer").warning("base_not_checked", message=message)
    return Layout(tensors, Provenance(**{key: metadata.get(key, "") for key in PROVENANCE_KEYS}))


def check_model_file(path: Path) -> None:
    """Raise SettingError unless `path` is a readable model file or folder. Does not check which model it holds."""
    _places_of(path / WEIGHTS if is_adapter_folder(path) else path)


def read_model(plan: Plan, path: Path, learners_model: GlobalModel | None = None) -> tuple[list[Tensor], bytes]:
    """Read version 0 from a model file, one fragment at a time and within the memory budget.

    A tied tensor may have any of its names, and a trained tensor any floating-point dtype. Unknown names and wrapper
    prefixes are ignored. Base tensors may be absent; if the file has them or their digests, they must match the
    learner's.

    Args:
        plan: The learner's layout and its fragmentation.
        path: A safetensors file, a folder written by `save_pretrained`, or a peft adapter folder.
        learners_model: Supplies the buffers and frozen parameters, which an adapter folder lacks.

    Returns:
        One f32 vector of shape [fragment.length] per fragment, and the bytes of the static tensors.

    Raises:
        SettingError: The file is unreadable or does not match. The message names the first mismatched tensor.
    """
    if is_adapter_folder(path):
        vectors = read_adapter(plan, path)
        if learners_model is None:
            return vectors, b""
        if plan.layout.averaged:
            vectors[-1] = learners_model.public[-1]
        return vectors, learners_model.static
    places = _places_of(path)
    names = _names_in_file(plan, list(places))
    members = defaultdict(list)
    for spec in plan.layout.tensors:
        name = next((names[n] for n in (spec.name, *spec.tied) if n in names), None)
        if name is not None:
            members[places[name]].append((spec, name))
        elif spec.kind != "base":
            raise SettingError(f"{path} has no {spec.describe()}; use a file saved from the same model")
    _check_base(plan.layout, members, path)
    sources = {spec.name: (place, name) for place, wanted in members.items() for spec, name in wanted}

    def tensors(specs: Iterable[TensorSpec]) -> Iterator[Tensor]:
        for place, group in groupby(specs, lambda spec: sources[spec.name][0]):
            with safe_open(place, framework="pt") as file:
                yield from (_checked(spec, file.get_tensor(sources[spec.name][1]), path) for spec in group)

    def vector(part: Fragment) -> Tensor:
        note_progress(4 * plan.parameters + plan.layout.static_bytes)  # the whole model is verified after the last
        flat = new_vector(part.length).zero_()
        for span, tensor in zip(part.spans, tensors(span.tensor for span in part.spans), strict=True):
            flat[span.offset : span.stop] = rows_of(span, tensor).reshape(-1)
        return spill.keep(flat)

    try:
        vectors = [vector(part) for part in plan.fragments]
        return vectors, b"".join(bytes(bytes_of(tensor)) for tensor in tensors(plan.layout.static) if tensor.numel())
    except (OSError, SafetensorError) as error:
        raise SettingError(f"cannot read {path}: {error}") from error


def _check_base(layout: Layout, members: Mapping[Path, Sequence[tuple[TensorSpec, str]]], path: Path) -> None:
    """Raise SettingError if the files belong to a different base model than the learner's."""
    for place, wanted in members.items():
        differing = (spec.name for spec, name in wanted if spec.digest and _differs(spec, place, name))
        if first := layout.base_difference(read_base(place)) or next(differing, ""):
            raise SettingError(
                f"{path} has a different base model than this learner, first in the frozen tensor {first}; load the "
                "same weights before join(), or pass TensorOptions(send_frozen=True) to receive those in the file"
            )


def _differs(spec: TensorSpec, place: Path, name: str) -> bool:
    note_progress()
    with safe_open(place, framework="pt") as file:  # for each tensor, because mapped pages count as memory
        found = base_digest(file.get_tensor(name))
    is_quantized_since = found.signs and spec.digest and not spec.digest.signs
    return not (is_quantized_since or spec.has_values(found))


def _places_of(path: Path) -> dict[str, Path]:
    """Map each tensor name to its file. Raises SettingError if a file is missing or unreadable."""
    places: dict[str, Path] = {}
    for each in _files_of(path):
        try:
            with safe_open(each, framework="pt") as file:
                places |= dict.fromkeys(file.keys(), each)
        except (OSError, SafetensorError) as error:
            reason = str(error).removesuffix(f": {each}")
            raise SettingError(
                f"cannot read {each}: {reason}; set --init to a safetensors file, to a folder with "
                "model.safetensors or all its shards, or to RUN@STEP or RUN@best, or omit it to train a new model"
            ) from error
    return places


def _files_of(path: Path) -> list[Path]:
    """Return the safetensors files that make up `path`. Raises SettingError if the index is unreadable."""
    index = path / "model.safetensors.index.json"
    if not index.exists():
        pickled = next(path.glob("*.bin"), None)
        if pickled and not (path / "model.safetensors").exists():
            raise SettingError(
                f"{path} has no model.safetensors, only {pickled.name}, which could run code when it is read; if you "
                f"trust it, convert it in Python: AutoModelForCausalLM.from_pretrained({str(path)!r})"
                f".save_pretrained({str(path)!r})"
            )
        return [path / "model.safetensors" if path.is_dir() else path]
    try:
        return sorted({path / name for name in json.loads(index.read_text("utf-8"))["weight_map"].values()})
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise SettingError(f"cannot read {index}: {error}; copy it again from the original model") from error


def _names_in_file(plan: Plan, names: Sequence[str]) -> dict[str, str]:
    """Map layout names to the names in the file.

    As little as possible is stripped as a wrapper prefix, since the model's own modules may have such names: first
    nothing, then a prefix common to all names, then each wrapper's name. The last candidate prepends the name of the
    model's body, for Hugging Face models that were saved without their head.
    """
    wanted = [(spec.name, *spec.tied) for spec in plan.layout.tensors]
    candidates = [{name: name for name in names}]
    shorter = {name: name for name in names}
    while shorter and len(fronts := {name.partition(".")[0] for name in shorter}) == 1 and fronts <= WRAPPER_NAMES:
        shorter = {name.partition(".")[2]: full for name, full in shorter.items()}
        candidates.append(shorter)
    candidates.append({strip_wrappers(name): name for name in names})
    (body, _), *_ = Counter(group[0].partition(".")[0] for group in wanted).most_common(1)
    candidates.append({f"{body}.{name}": name for name in names})
    return max(candidates, key=lambda found: sum(any(name in found for name in group) for group in wanted))


def _checked(spec: TensorSpec, tensor: Tensor, path: Path) -> Tensor:
    """Return `tensor` in the layout's dtype. Raises SettingError if it does not match or is not finite."""
    actual = f"{list(tensor.shape)} {str(tensor.dtype).removeprefix('torch.')}"
    is_merged = spec.kind in MERGED_KINDS
    fits = tensor.dtype.is_floating_point if spec.dtype in DTYPE_LETTERS else tensor.dtype == DTYPE_OF[spec.dtype]
    if tuple(tensor.shape) != spec.shape or not fits:
        raise SettingError(
            f"{path} has {spec.name} {actual}, but the model has {spec.describe()}; use a file saved from the "
            "same model"
        )
    tensor = tensor.to(DTYPE_OF[spec.dtype])
    if is_merged and spec.numel and not all(end.isfinite() for end in torch.aminmax(tensor)):  # needs no temporary
        raise SettingError(f"{path} has a value in {spec.name} that is not finite in {spec.dtype}")
    return tensor

"""Base tensors: large or quantized frozen tensors, which each learner loads itself and the run only compares."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any

import torch
from blake3 import blake3
from torch import Tensor, nn

from ...common.printable import printable
from ...common.tensors.digests import base_digest
from ...common.tensors.fragments import (
    MAX_ADAPTER_CONFIG_LENGTH,
    MAX_MODEL_CONFIG_LENGTH,
    QUANTIZATION_STATE,
    Provenance,
)
from .hub_cache import cached_revision
from .shards import gathered
from .tensors import TensorEntry, is_opaque, is_wrapper, own_paths

SENT_ELEMENTS = 2**18
"""Frozen parameters are sent to the run, smallest first, up to this many elements in total. The rest are hashed."""
LABELS_SHOWN = 200
"""Characters of a label map that an error message shows."""


def with_base(model: nn.Module, entries: Sequence[TensorEntry], *, send_frozen: bool = False) -> list[TensorEntry]:
    """Mark the large or quantized frozen tensors as the base model, which is compared by hash instead of being sent.

    Returns the entries that the run knows: those that are not local, plus one for each module with quantization state.
    """
    entries = [entry for entry in entries if not entry.is_local]
    untrained = [entry for entry in entries if entry.kind != "trainable"]
    counts = Counter(entry.tensor.numel() for entry in untrained if entry.kind == "frozen")
    sizes = sorted(counts)
    totals = dict(zip(sizes, accumulate(size * counts[size] for size in sizes), strict=True))
    for entry in untrained:
        entry.is_base = entry.kind == "frozen" and not send_frozen and totals[entry.tensor.numel()] > SENT_ELEMENTS

    entry_of = {id(tensor): entry for entry in untrained for tensor in entry.objects}
    states = []
    paths = own_paths(dict(model.named_modules(remove_duplicate=False)))
    for path, module in model.named_modules():
        tensors = dict(module.named_parameters(recurse=False)) | dict(module.named_buffers(recurse=False))
        own = {name: entry_of[id(tensor)] for name, tensor in tensors.items() if id(tensor) in entry_of}
        has_opaque = any(is_opaque(entry.tensor) for entry in own.values()) or "_packed_params" in vars(module)
        is_quantized = has_opaque or any(_is_integer_weight(name, entry.tensor) for name, entry in own.items())
        if not (is_quantized or any(entry.is_base for entry in own.values())):
            continue
        state = _hidden_state(module, tensors)
        can_be_sent = not (has_opaque or state)
        is_sent = send_frozen and can_be_sent
        if is_quantized and not is_sent:
            for entry in own.values():  # however small: one model's scales do not fit another's integers
                entry.is_base = True
        if state:
            name = f"{paths[path]}.{QUANTIZATION_STATE}".lstrip(".")
            states.append(TensorEntry(names=[name], tensor=_summary(state), kind="frozen", is_base=True))
    return [*entries, *states]


def _is_integer_weight(name: str, tensor: Tensor) -> bool:
    """Return whether a tensor looks like a quantized matrix, such as the qweight buffer of GPTQ and AWQ."""
    return "weight" in name and tensor.ndim > 1 and not tensor.is_floating_point() and tensor.dtype != torch.bool


def _hidden_state(module: nn.Module, tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return a module's quantization state, such as scales, that is stored outside its parameters and buffers."""
    # Not from the state dict, where bitsandbytes mixes it with the dtype in which the model was loaded.
    state = {name: found for name, tensor in tensors.items() if (found := getattr(tensor, "quant_state", None))}
    if state:
        return state
    try:
        module._save_to_state_dict(state, "", keep_vars=True)  # noqa: SLF001
    except NotImplementedError:  # the 8-bit embedding of bitsandbytes
        return {name: getattr(tensor, "SCB", None) for name, tensor in tensors.items()}
    if any(parameter.requires_grad for parameter in module.parameters()):
        state.pop("_extra_state", None)  # training may change it
    known = {id(tensor) for tensor in tensors.values()}
    return {name: value for name, value in state.items() if name not in tensors and id(value) not in known}


def _summary(value: object) -> Tensor:
    """Return a hash of the tensors, numbers and strings in `value`, as a tensor of bytes."""
    return torch.tensor(list(blake3(repr(list(_leaves(value))).encode()).digest()), dtype=torch.uint8, device="cpu")


def _leaves(value: Any, depth: int = 8) -> Iterator[object]:
    """Yield the numbers, strings and tensor digests that are nested in `value`, down to `depth` levels.

    Dtypes and devices are skipped, because they may differ between learners.
    """
    children: Sequence[object] = ()
    if isinstance(value, Tensor):
        tensor: Any = gathered(value)
        if is_wrapper(tensor):
            names, context = tensor.__tensor_flatten__()
            children = [*(getattr(tensor, name) for name in names), context]
        else:
            yield base_digest(tensor.dequantize() if tensor.is_quantized else tensor).exact
    elif isinstance(value, int | float | str | bytes):
        yield value
    elif isinstance(value, list | tuple):
        children = value
    else:
        items = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        children = [items[key] for key in sorted(items, key=str) if not str(key).startswith("__")]
    for child in children if depth else ():
        yield from _leaves(child, depth - 1)


@torch.no_grad()
def hash_base(entries: Sequence[TensorEntry]) -> None:
    """Hash each frozen base model tensor that has no `digest` yet. Shards are gathered, so all ranks must call this."""
    for entry in entries:
        if entry.is_base and entry.digest is None:
            tensor = gathered(entry.tensor)
            entry.digest = base_digest(_summary(tensor) if is_wrapper(tensor) else tensor)


def provenance_of(model: nn.Module, weights_id: str) -> Provenance:
    """Return the base model's name and revision and the adapter's configuration, from transformers and peft."""
    named = [module for module in model.modules() if vars(module).get("name_or_path")]
    named.sort(key=lambda module: all(parameter.requires_grad for parameter in module.parameters()))
    name = str(named[0].name_or_path) if named else ""
    revision = getattr(getattr(named[0], "config", None), "_commit_hash", None) if named else None
    revision = revision or (name and cached_revision(named[0], name))
    adapters: dict[str, Any] = next(filter(None, (vars(module).get("peft_config") for module in model.modules())), {})
    adapters = adapters or getattr(model, "peft_config", None) or {}
    configs = [config.to_dict() for config in adapters.values()] if isinstance(adapters, dict) else []
    config = json.dumps(configs[0], default=_to_json) if len(configs) == 1 else ""
    return Provenance(
        base=name,
        base_revision=str(revision or ""),
        adapter_config=config if len(config) <= MAX_ADAPTER_CONFIG_LENGTH else "",
        weights_id=weights_id,
        model_config="" if name else _model_config(model),
    )


def describe_labels(model: nn.Module, entries: Sequence[TensorEntry]) -> str:
    """Describe the `id2label` of a transformers classifier; '' if it has default names, or its head is local."""
    maps = (getattr(vars(module).get("config"), "id2label", None) for module in model.modules())
    id2label: Mapping[Any, Any] = next((each for each in maps if isinstance(each, Mapping)), {})
    names = [str(id2label[key]) for key in sorted(id2label, key=lambda key: (len(str(key)), str(key)))]
    has_default_names = all(name.startswith("LABEL_") for name in names)
    sizes = (len(names), len(names) + 1)  # a detector has one more output, for "no object"
    heads = [
        each for each in entries if each.kind == "trainable" and each.tensor.ndim > 1 and len(each.tensor) in sizes
    ]
    if has_default_names or (heads and heads[-1].is_local):
        return ""
    text = ", ".join(names)
    if len(text) <= LABELS_SHOWN and text.isprintable():
        return text
    return f"{printable(text[:LABELS_SHOWN])[:LABELS_SHOWN]}... [checksum {blake3(ascii(names).encode()).hexdigest(4)}]"


def _model_config(model: nn.Module) -> str:
    configs: Iterator[Any] = (vars(module).get("config") for module in model.modules())
    text = next((json.dumps(c.to_diff_dict(), default=_to_json) for c in configs if hasattr(c, "to_diff_dict")), "")
    return text if len(text) <= MAX_MODEL_CONFIG_LENGTH else ""


def _to_json(value: object) -> object:
    return sorted(value) if isinstance(value, set) else str(value)

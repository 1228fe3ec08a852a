"""Export a run's model file as a Hugging Face folder: a peft adapter or a full model."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn

from ..common.errors import DilocoError, SettingError
from ..common.files import write_json
from ..common.process.stdio import echo
from ..common.run.folder import VERSION_ZERO, RunFolder
from ..common.tensors.digests import base_digest
from ..common.tensors.fragments import Provenance
from ..recipes.saved_model import save_tensors
from ..syncer.storage.adapter_folder import PEFT_PREFIX, WEIGHTS, without_adapter_name
from ..syncer.storage.atomic_folder import read_folder
from ..syncer.storage.backend import open_storage, reported
from ..syncer.storage.catalog import VersionZeroState
from ..syncer.storage.model_file import read_base
from .pretrained import explained, fetch, full_name, load_model, load_tokenizer, require

PLAIN_FILE = "export the tensors with --to FILE.safetensors"
_IMPORTS_CODE = ("auto_mapping", "megatron_config", "megatron_core")
"""Adapter configuration entries that import Python modules. They are dropped because a learner supplied them."""
_SCRIPT_CHANGES = (
    "the run did not record changes that your script made to the tokenizer, the configuration or the frozen weights, "
    "such as a chat template or added tokens; if it made any, save the model in the script instead"
)


def load_weights(model: nn.Module, file: Path) -> None:
    """Load a run's model file into `model`. Raises SettingError if the model's frozen base differs from the run's."""
    tensors = load_file(file)
    base = read_base(file)
    state = model.state_dict()
    omitted = {name: spec for spec in base.tensors for name in (spec.name, *spec.tied)}
    first = next(iter(state))
    # Names have a prefix if the model was inside another module, such as a LightningModule.
    prefix = min((name.removesuffix(first) for name in (*tensors, *omitted) if name.endswith(first)), default="")
    for name, tensor in state.items():
        if spec := omitted.get(prefix + name):
            if not spec.has_values(base_digest(tensor)):
                raise SettingError(
                    f"this base model differs from the run's, first in {name}; set --model to an unmodified copy "
                    f"of {base.provenance.describe_base()}, or if the run quantized it, export the adapter"
                )
            tensors[prefix + name] = tensor
    own = {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}
    with explained("the run's weights do not fit this model"):
        model.load_state_dict(own, assign=state[first].is_meta)
    if outside := [name for name in tensors if not name.startswith(prefix)]:
        echo(f"diloco: tensors outside the language model, such as {outside[0]}, are omitted; {PLAIN_FILE}", err=True)


def write_folder(run: RunFolder, file: Path, target: Path, model: str, *, merge: bool) -> None:
    """Export the weights in `file` to the Hugging Face folder `target`, as a LoRA adapter or a full model.

    `model`, unless empty, overrides the run's base model. With `merge`, an adapter is merged into its base.
    """
    base = read_base(file)
    name = base.provenance.base
    revision = base.provenance.base_revision
    config = _adapter_config(base.provenance)
    adapter_revision = revision or config.get("revision")
    if model not in ("", name):
        name = full_name(model)
        revision = ""
        adapter_revision = None
    is_adapter = bool(config) and not merge
    if base.provenance.local and not is_adapter:
        raise SettingError(f"{base.provenance.describe_local()}; use a site's own saved model, or {PLAIN_FILE}")
    if merge and config.get("task_type") not in (None, "CAUSAL_LM"):
        raise SettingError(
            "--merge supports only causal language models; export the adapter, load it, and call merge_and_unload()"
        )
    # from_pretrained() would apply an adapter on top of a merged model in the same folder.
    marker, content = ("config.json", "a full model") if is_adapter else ("adapter_config.json", "an adapter")
    if (target / marker).exists():
        raise SettingError(f"{target} already holds {content}; choose a different --to")
    source = partial(fetch, name, revision, trusted=bool(model))
    with explained(f"cannot export to {target}"):
        if is_adapter:
            _write_adapter(run, file, config | {"base_model_name_or_path": name, "revision": adapter_revision}, target)
            has_scripts_tokenizer = any(target.glob("tokenizer*"))
            if name and not has_scripts_tokenizer:
                _add_tokenizer(source, name, target)
        elif not name and base.provenance.model_config and not base.tensors:
            with TemporaryDirectory() as folder:
                Path(folder, "config.json").write_text(base.provenance.model_config, "utf-8")
                _write_model(fetch(folder, "", trusted=True, weights=False), f"of {run.name}", file, config, target)
        elif not name:
            raise SettingError(f"{run.name} does not name a Hugging Face model; give it as --model, or {PLAIN_FILE}")
        else:
            _write_model(source(weights=bool(base.tensors)), name, file, config, target)
        _make_readable(target)
    if base.provenance.local:
        echo(f"diloco: {base.provenance.describe_local()}", err=True)
    echo(f"note: {_SCRIPT_CHANGES}", err=True)


def _adapter_config(provenance: Provenance) -> dict[str, Any]:
    """Return peft's configuration, or {} for a model without an adapter. Raises SettingError unless it is LoRA."""
    config = provenance.adapter
    if config and config.get("peft_type") != "LORA":
        raise SettingError(f"only LoRA adapters can be written as a folder; {PLAIN_FILE}")
    return {key: value for key, value in config.items() if key not in _IMPORTS_CODE}


def _write_adapter(run: RunFolder, file: Path, config: dict[str, Any], target: Path) -> None:
    """Write peft's checkpoint format. Unlike save_pretrained(), this needs neither the base model nor its class."""
    with reported(open_storage(run.storage_location)) as storage:
        layout = read_folder(storage, VERSION_ZERO, VersionZeroState, files=())[1].layout
    tensors = load_file(file)
    trained = {name for spec in layout.trainable for name in (spec.name, *spec.tied)}
    adapter = {}
    for name in (name for spec in layout.tensors for name in (spec.name, *spec.tied)):
        key = without_adapter_name(name)
        if key != name or name in trained:
            if PEFT_PREFIX not in key or name not in tensors:
                raise SettingError(f"{name} is not a trained part of a PeftModel; {PLAIN_FILE}")
            adapter[key[key.index(PEFT_PREFIX) :]] = tensors[name]
    target.mkdir(parents=True, exist_ok=True)
    save_tensors(adapter, target / WEIGHTS)
    write_json(target / "adapter_config.json", config | {"inference_mode": True})


def _add_tokenizer(source: Callable[..., Path], name: str, target: Path) -> None:
    """Copy the base model's tokenizer, if any, to `target`. A failure is only printed: an adapter works without it."""
    try:
        _write_tokenizer(source(weights=False), name, target)
    except DilocoError as error:
        echo(f"diloco: the adapter was written without a tokenizer: {error}", err=True)


def _write_model(source: Path, name: str, file: Path, adapter: dict[str, Any], target: Path) -> None:
    """Write the weights in `file` to `target` as a full model, with the configuration and tokenizer in `source`.

    A LoRA `adapter` is merged into its base. The result is in f32, because bf16 would round small updates away.
    """
    require("transformers", *(["peft"] if adapter else []))
    from transformers import GenerationConfig, modeling_utils  # noqa: F401 not imported on the meta device

    needs_base = bool(read_base(file).tensors)
    with torch.device("cpu" if needs_base or adapter else "meta"):
        model = load_model(source, name, pretrained=needs_base)
    if adapter:
        import peft

        head = model.get_output_embeddings()
        was_tied = head.weight is model.get_input_embeddings().weight
        head.weight = nn.Parameter(head.weight.clone())  # an adapter on one of the two must not change the other
        model.config.tie_word_embeddings = False
        model = peft.get_peft_model(
            model, peft.LoraConfig.from_peft_type(**adapter | {"base_model_name_or_path": None})
        )
    load_weights(model, file)
    if adapter:
        model = model.merge_and_unload()
        is_equal = torch.equal(model.get_output_embeddings().weight, model.get_input_embeddings().weight)
        model.config.tie_word_embeddings = was_tied and is_equal
    model.tie_weights()
    if (source / "generation_config.json").exists():
        model.generation_config = GenerationConfig.from_pretrained(source)
    target.mkdir(parents=True, exist_ok=True)
    model.save_pretrained(target)
    _write_tokenizer(source, name, target)


def _write_tokenizer(source: Path, name: str, target: Path) -> None:
    """Write the tokenizer in the folder `source`, if it has one."""
    if any(source.glob("tokenizer*")):
        load_tokenizer(source, name).save_pretrained(target)


def _make_readable(target: Path) -> None:
    """Give the weights the permissions of the other files, because safetensors creates owner-only files."""
    mode = next(target.glob("*config.json")).stat().st_mode & 0o666
    for written in target.glob("*.safetensors"):
        written.chmod(mode)

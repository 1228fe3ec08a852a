"""Export of a run's model as a Hugging Face folder: a peft adapter, or a full model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from ...common.errors import SettingError
from .hub import explained, fetch, require
from .huggingface_task import HuggingFaceTask, load_model, load_tokenizer
from .task import load_weights


def export_task(task: HuggingFaceTask, weights: Path, target: Path, *, merge: bool) -> None:
    """Write the model of a --model run: with LoRA its adapter, unless `merge` is set."""
    settings = task.settings
    is_adapter = bool(settings.lora) and not merge
    _check_target(target, is_adapter=is_adapter)
    if is_adapter:
        model = task.skeleton()
        config = model.active_peft_config
        config.base_model_name_or_path, config.revision = settings.model, settings.model_commit or None
        model.config.name_or_path = settings.model  # for the model card
        _save(model, task.tokenizer, target, state_dict=load_file(weights), save_embedding_layers=False)
    elif settings.lora:
        model = task.model(0)
        load_weights(model, weights)
        _save(model.merge_and_unload(), task.tokenizer, target)
    else:
        _save(_complete_model(task.folder, settings.model, weights), task.tokenizer, target)


def export_own(name: str, weights: Path, target: Path) -> None:
    """Write the model of a user's script, with the configuration and tokenizer of the model `name`."""
    require("transformers")
    _check_target(target, is_adapter=False)
    folder = fetch(name, "", trusted=True, weights=False)
    tokenizer = load_tokenizer(folder, name) if any(folder.glob("tokenizer*")) else None
    _save(_complete_model(folder, name, weights), tokenizer, target)


def _complete_model(folder: Path, name: str, weights: Path) -> Any:
    from transformers import GenerationConfig  # noqa: PLC0415

    tensors = load_file(weights)
    with torch.device("meta"):  # its values come from the file, without a copy
        model = load_model(folder, name, "float32", pretrained=False)
    first = next(iter(model.state_dict()))
    # Names have a prefix if the model was inside another module, such as a LightningModule.
    prefix = next((key.removesuffix(first) for key in tensors if key.endswith(first)), "")
    own = {key.removeprefix(prefix): tensor for key, tensor in tensors.items() if key.startswith(prefix)}
    with explained(f"the run's weights do not fit model {name}"):
        model.load_state_dict(own, assign=True)
    model.tie_weights()
    if (folder / "generation_config.json").exists():
        model.generation_config = GenerationConfig.from_pretrained(folder)
    return model


def _check_target(target: Path, *, is_adapter: bool) -> None:
    """from_pretrained() would apply an adapter on top of a merged model in the same folder."""
    file, content = ("config.json", "a full model") if is_adapter else ("adapter_config.json", "an adapter")
    if (target / file).exists():
        raise SettingError(f"{target} already holds {content}; choose a different --to")


def _save(model: Any, tokenizer: Any, target: Path, **options: Any) -> None:
    with explained(f"cannot write {target}"):
        target.mkdir(parents=True, exist_ok=True)
        model.save_pretrained(str(target), **options)
        if tokenizer is not None:
            tokenizer.save_pretrained(target)
        for file in target.glob("*.safetensors"):  # safetensors makes them readable by their owner only
            file.chmod(next(target.glob("*config.json")).stat().st_mode)

"""Loads Hugging Face models from a folder or the Hub, for `diloco export` and `diloco plan`.

The name of a run's base model comes from a learner, over the network. Unless the user repeats it as --model, it must be
a public model: it is never looked up as a path, and never requested with the user's token.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from textwrap import shorten
from traceback import extract_tb
from typing import Any

from ..common.errors import DilocoError, MissingLibrary, SettingError

_HUB_NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*")
_SMALL_FILES = ["*.json", "*.jinja", "*.txt", "*.model"]
_WEIGHTS = "model*.safetensors"
_TOKENIZER_PATHS = ("fast_tokenizer_files", "gguf_file", "init_inputs", "merges", "vocab")
_TOKENIZER_CLASS = re.compile(r"\w*(Tokenizer|TokenizerFast|Backend)")
_OTHER_MODELS = "for other models, use `diloco plan --params` or `diloco export --to FILE.safetensors`"
_SAFE_TRANSFORMERS = "5.6"
"""With an older transformers, a model's configuration can run code. pip enforces this bound only if this package is
installed with its huggingface extra."""


def require(*libraries: str) -> None:
    """Raise MissingLibrary unless these libraries are installed, in versions that are safe for untrusted files."""
    for library in libraries:
        if find_spec(library) is None:
            # Also name what is needed later, so that one installation is enough.
            needed = dict.fromkeys((library, "transformers", "peft"))
            raise MissingLibrary.of("a Hugging Face model", *needed, extra="huggingface")
    if "transformers" in libraries and _release(version("transformers")) < _release(_SAFE_TRANSFORMERS):
        raise MissingLibrary(
            f"transformers {version('transformers')} is too old to read untrusted files safely; run: pip install "
            f"'transformers>={_SAFE_TRANSFORMERS}'"
        )


def _release(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)]


@contextmanager
def explained(subject: str) -> Iterator[None]:
    """Convert errors of the Hugging Face libraries, which share no base class, to a SettingError about `subject`."""
    try:
        yield
    except DilocoError:
        raise
    except Exception as error:
        message, *_ = re.split(r"(?<=[a-z)])[.] ", " ".join(str(error).split()))
        raise SettingError(f"{subject}: {shorten(message, 300) or type(error).__name__}") from error


def full_name(model: str) -> str:
    """Return a Hub name as it is, and a folder as an absolute path."""
    return str(Path(model).resolve()) if model and Path(model).is_dir() else model


def fetch(name: str, revision: str, *, trusted: bool, weights: bool) -> Path:
    """Return the folder with a model's configuration and tokenizer, downloading them if necessary.

    Args:
        name: A Hub name or a folder.
        revision: The branch, tag or commit on the Hub; "" for the default branch.
        trusted: Whether this machine's user gave the name. Only then are local paths and the Hub token used.
        weights: Whether the weights are needed too.
    """
    if is_own_folder := trusted and Path(name).is_dir():
        folder = Path(name)
    elif _HUB_NAME.fullmatch(name):
        folder = _download(name, revision or None, trusted=trusted, weights=weights)
    elif trusted:
        raise SettingError(f"--model {name} is neither a folder nor a name on the Hugging Face Hub; check the path")
    else:
        raise SettingError(f"the run's model is the folder {name}; pass the path of your own copy as --model")
    if (folder / "adapter_config.json").exists():  # transformers would follow it to a different model
        raise SettingError(f"model {name} is an adapter; set --model to its base model, or a merged model")
    if not (folder / "config.json").is_file():
        raise SettingError(f"model {name} has no config.json; set --model to a model written by save_pretrained()")
    # A user who passes the name of a gated model permits its download, but the run's owner may have written it.
    check_references(name, folder, trusted=is_own_folder)
    if weights:
        _check_weights(name, folder)
    return folder


def _download(name: str, revision: str | None, *, trusted: bool, weights: bool) -> Path:
    require("huggingface_hub")
    import huggingface_hub as hub

    try:
        if not trusted:  # the cache also serves private models without a token, so ask the Hub first
            hub.get_hf_file_metadata(hub.hf_hub_url(name, "config.json", revision=revision), token=False)
        with nullcontext() if weights else _without_progress_bars():
            path = hub.snapshot_download(
                name,
                revision=revision,
                token=None if trusted else False,
                allow_patterns=[*_SMALL_FILES, _WEIGHTS] if weights else _SMALL_FILES,
                ignore_patterns=["*/*"],
            )
    except Exception as error:
        # huggingface-hub 1.33 does not fall back to the cache if it cannot list the files of a commit.
        if trusted and _failed_to_list_files(error):
            config = hub.try_to_load_from_cache(name, "config.json", revision=revision)
            if isinstance(config, str) and (not weights or any(Path(config).parent.glob(_WEIGHTS))):
                return Path(config).parent
        raise SettingError(f"cannot download model {name}: {_diagnosis(error, name, trusted=trusted)}") from error
    return Path(path)


def _failed_to_list_files(error: Exception) -> bool:
    """Return whether `error` arose while listing the repository's files, and so before any partial download."""
    return any(frame.name == "list_repo_tree" for frame in extract_tb(error.__traceback__))


@contextmanager
def _without_progress_bars() -> Iterator[None]:
    """Hide huggingface_hub's progress bars. Its own switch is a context manager only in recent releases."""
    utils = import_module("huggingface_hub.utils")
    with ExitStack() as stack:
        if not utils.are_progress_bars_disabled():
            utils.disable_progress_bars()
            stack.callback(utils.enable_progress_bars)
        yield


def _diagnosis(error: BaseException, name: str, *, trusted: bool) -> str:
    """Return the reason why a model's download failed, with a remedy."""
    from huggingface_hub import errors

    if isinstance(error, errors.LocalEntryNotFoundError):
        error = error.__cause__ or error
    log_in = "run `hf auth login`" + ("" if trusted else f" and pass --model {name}, which allows using your token")
    status = getattr(getattr(error, "response", None), "status_code", None)
    if isinstance(error, errors.GatedRepoError):
        return f"it is gated; request access on its Hub page, then {log_in}"
    if isinstance(error, errors.RevisionNotFoundError):
        return "it has no such revision; check --revision"
    if status in (401, 403, 404) or isinstance(error, errors.HFValidationError):
        return f"the Hugging Face Hub has no public model of that name; check the name, or if it is private, {log_in}"
    if isinstance(error, OSError) and error.strerror:
        return f"{error.strerror}; check the disk of the Hugging Face cache, or set HF_HOME"
    copy = "set --model to a local folder" if trusted else f"pass --model {name} to use a cached copy"
    cause = f"HTTP {status}" if status else shorten(f"{type(error).__name__}: {error}", 120)
    return f"the Hugging Face Hub cannot be reached ({cause}); check the network, or {copy}"


def check_references(name: str, folder: Path, *, trusted: bool) -> None:
    """Raise SettingError if the model's configuration would make transformers read other, unchecked local files."""
    with explained(f"cannot read model {name}"):
        if "configuration_files" in _read_json(folder / "config.json"):
            raise SettingError(
                f"model {name} sets configuration_files; set --model to a copy with a single config.json"
            )
        for file in () if trusted else ("config.json", "tokenizer_config.json", "special_tokens_map.json"):
            for key, value in _read_json(folder / file).items():
                # transformers accepts any of its classes here, and a model's class would load kernels and pickles.
                is_other_class = key == "tokenizer_class" and value and not _TOKENIZER_CLASS.fullmatch(str(value))
                # Each key becomes an attribute, and these would hide a nested configuration's kernels from load_config.
                replaces_internals = re.search(r'"(sub_configs|__dict__)"', json.dumps({key: value}))
                is_unsafe = replaces_internals if file == "config.json" else value and _names_file(key, value)
                if is_other_class or is_unsafe:
                    raise SettingError(
                        f"{file} of model {name} can load other files through {key!r}; if you trust the model, "
                        "download it, and pass its folder as --model"
                    )


def _names_file(key: str, value: Any) -> bool:
    """Return whether a tokenizer's argument names a URL or a local file. Each class has its own such arguments."""
    if key in _TOKENIZER_PATHS:
        return True
    if isinstance(value, dict):
        return any(_names_file(*item) for item in value.items())
    if isinstance(value, list):
        return any(_names_file(key, item) for item in value)
    if key.endswith("_file"):  # many tokenizers contain stale paths from their author's machine, which are harmless
        return os.path.lexists(str(value)) or "://" in str(value)
    return isinstance(value, str) and os.path.isfile(value)  # noqa: PTH113 never raises


def _check_weights(name: str, folder: Path) -> None:
    """Raise SettingError unless all of the model's weights are safetensors files, because pickles can run code."""
    with explained(f"cannot read model {name}"):
        index = _read_json(folder / "model.safetensors.index.json")
        files = set(index["weight_map"].values()) if index else {"model.safetensors"}
        if explicit := _read_json(folder / "config.json").get("transformers_weights"):
            files.add(explicit)
        if missing := files - {path.name for path in folder.glob(_WEIGHTS)}:
            raise SettingError(
                f"model {name} has no safetensors file {min(missing)}, and other formats can run code when they are "
                "loaded; convert a model that you trust with save_pretrained()"
            )


def _read_json(path: Path) -> dict[str, Any]:
    return dict(json.loads(path.read_bytes())) if path.exists() else {}


def load_config(folder: Path, name: str) -> Any:
    """Load the configuration of a causal language model that needs no code from the Hub."""
    with explained(f"cannot load model {name}"):
        import transformers

        transformers.utils.logging.disable_progress_bar()
        config = transformers.AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        # A configuration can name kernels on the Hub, which transformers would download and run. Keyword arguments do
        # not prevent that: in transformers 5.6, the file's private keys override them.
        config._attn_implementation = "eager" if config.output_attentions else None  # noqa: SLF001
        config._experts_implementation = None  # noqa: SLF001
    if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        raise SettingError(f"model {name} ({config.model_type}) is not a causal language model; {_OTHER_MODELS}")
    if any(getattr(each, "quantization_config", None) for each in (config, config.get_text_config())):
        raise SettingError(f"model {name} is quantized; set --model to the unquantized original")
    return config


def load_tokenizer(folder: Path, name: str) -> Any:
    with explained(f"cannot load the tokenizer of model {name}"):
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    # Before transformers 5.10, save_pretrained() uses these names as paths without checking them.
    for template in tokenizer.chat_template if isinstance(tokenizer.chat_template, dict) else ():
        if not re.fullmatch(r"[\w .-]+", str(template)):
            raise SettingError(
                f"model {name} has a chat template named {template!r}, which is not a plain file name; rename it, or "
                "use a different model"
            )
    return tokenizer


def load_model(folder: Path, name: str, *, pretrained: bool) -> Any:
    """Load the model in `folder` in f32, with its weights or with random ones."""
    options = {"config": load_config(folder, name), "dtype": "float32", "trust_remote_code": False}
    with explained(f"cannot load model {name}"):
        from transformers import AutoModelForCausalLM

        if not pretrained:
            return AutoModelForCausalLM.from_config(**options)
        # With use_kernels, which recent releases enable by default, train() and eval() download code on a GPU.
        model, report = AutoModelForCausalLM.from_pretrained(
            folder, local_files_only=True, use_safetensors=True, use_kernels=False, output_loading_info=True, **options
        )
    if missing := report["missing_keys"]:
        raise SettingError(f"model {name} has no weights for {min(missing)}; set --model to a complete language model")
    return model


def trainable_size(name: str, revision: str, lora_rank: int, lora_targets: str) -> tuple[int, int]:
    """Count what a causal language model would train, without downloading its weights.

    Args:
        name: A Hub name or a folder, given by this machine's user.
        revision: The branch, tag or commit on the Hub; "" for the default branch.
        lora_rank: The rank of a LoRA adapter, or 0 to train all weights.
        lora_targets: Comma-separated modules to adapt, "all-linear", or "" for peft's default.

    Returns:
        The numbers of trainable parameters and of trainable tensors.

    Raises:
        SettingError: The model cannot be read, or has no such modules.
    """
    import torch

    require("transformers", *(["peft"] if lora_rank else []))
    folder = fetch(name, revision, trusted=True, weights=False)
    for library in ("transformers.modeling_utils", *(["peft"] if lora_rank else [])):
        import_module(library)  # not on the meta device, which would apply to their constants
    with torch.device("meta"), explained(f"cannot load model {name}"):
        model = load_model(folder, name, pretrained=False)
        if lora_rank:
            model = _with_lora(model, name, lora_rank, lora_targets.replace(",", " ").split())
    sizes = [parameter.numel() for parameter in model.parameters() if parameter.requires_grad]
    return sum(sizes), len(sizes)


def _with_lora(model: Any, name: str, rank: int, targets: list[str]) -> Any:
    import peft

    for target in targets:  # peft ignores a misspelled name if another one matches
        if targets != ["all-linear"] and not any(f".{n}".endswith(f".{target}") for n, _ in model.named_modules()):
            layers = {path.split(".")[-2] for path, weight in model.named_parameters() if weight.ndim == 2}
            raise SettingError(
                f"model {name} has no module {target}; choose --lora-targets from {', '.join(sorted(layers))}"
            )
    targets = targets or peft.utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING.get(model.config.model_type)
    config = peft.LoraConfig(
        task_type="CAUSAL_LM",
        r=rank,
        target_modules=targets if targets and targets != ["all-linear"] else "all-linear",
        fan_in_fan_out=any(type(module).__name__ == "Conv1D" for module in model.modules()),
    )
    return peft.get_peft_model(model, config)

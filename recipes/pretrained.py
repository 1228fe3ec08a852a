"""The files of --model: a local folder, or a pinned snapshot from the Hugging Face Hub.

A run's settings arrive over the network. A model that only the run names must therefore be public: it is never looked
up as a path, and never requested with the user's token. This module imports neither torch nor transformers.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
import socket
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from http import HTTPStatus
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from textwrap import shorten
from traceback import extract_tb
from typing import Any

from ..common.config import TaskSettings
from ..common.errors import DilocoError, MissingLibrary, SettingError, Unavailable

SEQUENCE_LENGTH = 512
BATCH_SEQUENCES = 4
# Default peak learning rates with --model: for LoRA and for full fine-tuning.
LORA_LR = 2e-4
FULL_LR = 2e-5
_HUB_NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*")
_SMALL_FILES = ["*.json", "*.jinja", "*.txt", "*.model"]
_LOCAL_ERRORS = (errno.ENOSPC, errno.EIO, errno.ENETUNREACH, errno.EHOSTUNREACH)
_WEIGHTS = "model*.safetensors"
_TOKENIZER_PATHS = ("fast_tokenizer_files", "gguf_file", "init_inputs", "merges", "vocab")
_TOKENIZER_CLASS = re.compile(r"\w*(Tokenizer|TokenizerFast|Backend)")
_SAFE_VERSIONS = {"jinja2": "3.1.6", "pyarrow": "15", "transformers": "5.6"}
"""Lower bounds of the libraries that parse what a hub supplies. With older ones, a template, a Parquet file or a
configuration can run code. pip enforces these bounds only if this package is installed with its huggingface extra."""


def require(*libraries: str) -> None:
    """Raise MissingLibrary unless these libraries are installed, in versions that are safe for untrusted files."""
    for library in libraries:
        if find_spec(library) is None:
            # Also name what training needs later, so that one installation is enough.
            needed = dict.fromkeys((library, "transformers", "peft", "datasets"))
            raise MissingLibrary.of("a Hugging Face model", *needed, extra="huggingface")
        if (least := _SAFE_VERSIONS.get(library)) and _release(found := version(library)) < _release(least):
            raise MissingLibrary(
                f"{library} {found} is too old to read untrusted files safely; run: pip install '{library}>={least}'"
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
        raise _error_type(error)(f"{subject}: {shorten(message, 300) or type(error).__name__}") from error


def _error_type(error: BaseException | None) -> type[SettingError]:
    """Return Unavailable if a network, Hub or disk failure caused `error`, and otherwise SettingError."""
    while error is not None:
        status = getattr(getattr(error, "response", None), "status_code", None) or 0
        is_network = isinstance(error, ConnectionError | TimeoutError | socket.gaierror)
        if is_network or status >= HTTPStatus.TOO_MANY_REQUESTS or getattr(error, "errno", None) in _LOCAL_ERRORS:
            return Unavailable
        error = error.__cause__ or error.__context__
    return SettingError


def new_task_settings(given: Mapping[str, Any]) -> TaskSettings:
    """Return the task settings of a new run. With --model, pin its commit and choose defaults that suit it."""
    settings = TaskSettings.of(given)
    if not settings.model:
        return settings
    is_folder = Path(settings.model).is_dir()
    if is_folder and settings.revision:
        raise SettingError(f"--model {settings.model} is a folder, which has no revisions; omit --revision")
    folder = fetch(settings.model, settings.revision, trusted=True, weights=False)
    facts = _signature(folder)
    positions = int(float(facts.get("max_position_embeddings", facts.get("n_positions", "0"))))
    defaults = {
        "inner_lr": LORA_LR if settings.lora else FULL_LR,
        "sequence_length": positions if 0 < positions < SEQUENCE_LENGTH else SEQUENCE_LENGTH,
        "batch_sequences": BATCH_SEQUENCES,
        "hold_out": given.get("eval_data") is None,
    }
    return replace(
        TaskSettings.of({**defaults, **given}),
        model=full_name(settings.model),
        model_commit="" if is_folder else folder.name,
        model_signature=",".join(f"{name}={value}" for name, value in facts.items()),
    )


def full_name(model: str) -> str:
    """Return a Hub name as it is, and a folder as an absolute path."""
    return str(Path(model).resolve()) if model and Path(model).is_dir() else model


def model_folder(settings: TaskSettings, own: str, *, weights: bool) -> Path:
    """Return the folder with the run's model. `own` is this user's --model, or "" to use the run's."""
    name = own or settings.model
    folder = fetch(name, settings.model_commit if name == settings.model else "", trusted=bool(own), weights=weights)
    facts = _signature(folder)
    for entry in settings.model_signature.split(","):
        key, _, expected = entry.partition("=")
        if facts.get(key, expected) != expected:
            raise SettingError(
                f"--model {name} differs from the run's model in its {key} ({facts[key]}, not {expected}); set "
                f"--model to a copy of {settings.model} as it was when the run started"
            )
    return folder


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
    import huggingface_hub as hub  # noqa: PLC0415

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
        raise _error_type(error)(f"cannot download model {name}: {_diagnosis(error, name, trusted=trusted)}") from error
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
    from huggingface_hub import errors  # noqa: PLC0415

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


def _signature(folder: Path) -> dict[str, str]:
    """Return a model's fingerprint: its numeric configuration, and hashes of its vocabulary and chat template.

    All learners must have the same fingerprint. Unlike a file hash, it survives save_pretrained().
    """
    with explained(f"cannot read the model in {folder}"):
        config = _read_json(folder / "config.json")
        for section in ("text_config", "rope_scaling", "rope_parameters"):
            config |= config.get(section) or {}
        facts = {
            name: f"{value:.10g}"
            for name, value in config.items()
            if type(value) in (int, float) and not name.endswith("_token_id")
        }
        if tokenizer := _read_json(folder / "tokenizer.json"):
            facts["vocabulary"] = _short_hash(tokenizer["model"]["vocab"])
        template = _read_json(folder / "tokenizer_config.json").get("chat_template")
        if (file := folder / "chat_template.jinja").exists():
            template = file.read_text("utf-8")
        return facts | {"chat template": _short_hash(template) if template else "none"}


def _short_hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:12]


def _read_json(path: Path) -> dict[str, Any]:
    return dict(json.loads(path.read_bytes())) if path.exists() else {}

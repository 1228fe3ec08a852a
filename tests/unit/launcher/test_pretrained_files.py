"""The files of a Hugging Face model. These checks need none of the Hugging Face libraries."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import MissingLibrary, SettingError
from decoupled_diloco.launcher.pretrained import check_references, fetch, require
from facts import raises_with


@pytest.fixture(autouse=True)
def _model_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("m").mkdir()
    Path("m/config.json").write_text('{"max_position_embeddings": 64, "rope_theta": 10, "torch_dtype": "bfloat16"}')
    Path("m/tokenizer.json").write_text('{"model": {"vocab": {"a": 0, "b": 1}}}')
    Path("m/model.safetensors").touch()


def test_a_folder_is_read_only_if_the_user_names_it() -> None:
    folder = Path("m").absolute()
    with raises_with(SettingError, folder, "--model"):
        fetch(str(folder), "", trusted=False, weights=True)
    assert fetch(str(folder), "", trusted=True, weights=True) == folder


@pytest.mark.parametrize(
    ("file", "content", "facts"),
    [
        ("config.json", "{", ["m", "line 1"]),
        ("config.json", '{"configuration_files": ["config.1.0.0.json"]}', ["configuration_files"]),
        ("adapter_config.json", "{}", ["adapter"]),
        ("config.json", '{"transformers_weights": "adapter_model.bin"}', ["safetensors", "adapter_model.bin"]),
        ("model.safetensors.index.json", '{"weight_map": {"w": "config.json"}}', ["safetensors", "config.json"]),
    ],
)
def test_an_unsafe_folder_is_refused(file: str, content: str, facts: list[str]) -> None:
    Path("m", file).write_text(content)
    with raises_with(SettingError, *facts):
        fetch("m", "", trusted=True, weights=True)


@pytest.mark.parametrize("file", ["tokenizer_config.json", "special_tokens_map.json"])
@pytest.mark.parametrize("key", ["gguf_file", "fast_tokenizer_files", "vocab", "tokenizer_file", "source_spm"])
def test_the_runs_tokenizer_cannot_name_local_files(file: str, key: str) -> None:
    Path("m", file).write_text(f'{{"merges_file": "/stale/path", "{key}": "m/config.json"}}')
    check_references("m", Path("m"), trusted=True)
    with raises_with(SettingError, file, key):
        check_references("m", Path("m"), trusted=False)


@pytest.mark.parametrize(
    ("file", "key", "value"),
    [
        ("config.json", "tokenizer_class", "AutoModel"),
        ("config.json", "sub_configs", {}),
        ("tokenizer_config.json", "tokenizer_class", "LlamaForCausalLM"),
        ("tokenizer_config.json", "vocab_file", "http://127.0.0.1/a.model"),
        ("tokenizer_config.json", "sp_model_kwargs", {"model_file": "m/config.json"}),
    ],
)
def test_the_runs_model_cannot_load_anything_else(file: str, key: str, value: Any) -> None:
    usual = {"tokenizer_class": "GPT2TokenizerFast", "sep_token": ".", "vocab_file": "/stale/path"}
    Path("m", file).write_text(json.dumps(usual))
    check_references("m", Path("m"), trusted=False)
    Path("m", file).write_text(json.dumps(usual | {key: value}))
    with raises_with(SettingError, file, key):
        check_references("m", Path("m"), trusted=False)


def test_a_transformers_that_runs_code_from_a_configuration_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "transformers.py").touch()
    metadata = tmp_path / "transformers-5.dist-info" / "METADATA"
    metadata.parent.mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    metadata.write_text("Name: transformers\nVersion: 5.10.0\n")
    require("transformers")
    metadata.write_text("Name: transformers\nVersion: 5.5.9\n")
    with raises_with(MissingLibrary, "5.5.9", "transformers>=5.6"):
        require("transformers")


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "peft", None)
    with pytest.raises(MissingLibrary, match="the huggingface extra"):
        require("peft")

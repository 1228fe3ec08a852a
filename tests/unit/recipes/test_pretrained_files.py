"""Settings and files of --model. These checks need none of the Hugging Face libraries."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.config import TaskSettings
from decoupled_diloco.common.errors import MissingLibrary, SettingError
from decoupled_diloco.launcher.preflight import syncer_config
from decoupled_diloco.recipes.catalogue import make_task
from decoupled_diloco.recipes.options import LocalOptions, is_hub_dataset
from decoupled_diloco.recipes.pretrained import check_references, model_folder, new_task_settings, require
from facts import raises_with


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TaskSettings:
    monkeypatch.chdir(tmp_path)
    Path("m").mkdir()
    Path("m/config.json").write_text('{"max_position_embeddings": 64, "rope_theta": 10, "torch_dtype": "bfloat16"}')
    Path("m/tokenizer.json").write_text('{"model": {"vocab": {"a": 0, "b": 1}}}')
    Path("m/model.safetensors").touch()
    return new_task_settings({"model": "m"})


def test_defaults_suit_the_model(settings: TaskSettings) -> None:
    assert (settings.inner_lr, settings.sequence_length) == (2e-5, 64)
    for option, value, rate in (("lora", 8, 2e-4), ("inner_lr", 1.5e-3, 1.5e-3)):
        assert new_task_settings({"model": "m", option: value}).inner_lr == rate


def test_a_syncer_needs_no_data_and_restarts_only_with_the_same_rank(settings: TaskSettings) -> None:
    assert syncer_config({"model": "m", "lora": 8}) == syncer_config({"model": "m", "lora": 8})
    with raises_with(SettingError, "--lora 4", "runs/run", 8):
        syncer_config({"model": "m", "lora": 4})


def test_a_folder_is_read_only_if_the_learners_owner_names_it(settings: TaskSettings) -> None:
    with raises_with(SettingError, settings.model, "--model"):
        model_folder(settings, "", weights=True)
    Path("m/config.json").write_text('{"rope_parameters": {"rope_theta": 10.0}, "dtype": "float32", "head_dim": 8}')
    assert model_folder(settings, "m", weights=True) == Path("m"), "saved again by a newer transformers"


@pytest.mark.parametrize(
    ("file", "content", "facts"),
    [
        ("config.json", '{"rope_parameters": {"rope_theta": 5}}', ["rope_theta", "5", "10"]),
        ("config.json", "{", ["m", "line 1"]),
        ("tokenizer.json", '{"model": {"vocab": {"a": 1, "b": 0}}}', ["vocabulary"]),
        ("chat_template.jinja", "other", ["chat template"]),
        ("config.json", '{"configuration_files": ["config.1.0.0.json"]}', ["configuration_files"]),
        ("adapter_config.json", "{}", ["adapter"]),
        ("config.json", '{"transformers_weights": "adapter_model.bin"}', ["safetensors", "adapter_model.bin"]),
        ("model.safetensors.index.json", '{"weight_map": {"w": "config.json"}}', ["safetensors", "config.json"]),
    ],
)
def test_a_different_or_unsafe_copy_is_refused(
    settings: TaskSettings, file: str, content: str, facts: list[str]
) -> None:
    Path("m", file).write_text(content)
    with raises_with(SettingError, *facts):
        model_folder(settings, "m", weights=True)


@pytest.mark.parametrize(
    ("given", "facts"),
    [
        ({"lora": 8}, ["--lora", "--model"]),
        ({"eval_data": Path("a")}, ["--eval-data"]),
        ({"model": "./none"}, ["--model ./none"]),
        ({"model": "m", "width": 64}, ["--width", "--model"]),
        ({"model": "m", "lora_alpha": 8}, ["--lora-alpha", "--lora"]),
        ({"model": "m", "columns": "question=prompt"}, ["--columns question=prompt"]),
        ({"model": "m", "model_commit": "../other"}, ["--model", "commit"]),
    ],
)
def test_contradictory_options_are_refused(given: dict[str, Any], facts: list[str]) -> None:
    with raises_with(SettingError, *facts):
        make_task(new_task_settings(given), None, LocalOptions.of(given))


@pytest.mark.parametrize("file", ["tokenizer_config.json", "special_tokens_map.json"])
@pytest.mark.parametrize("key", ["gguf_file", "fast_tokenizer_files", "vocab", "tokenizer_file", "source_spm"])
def test_the_runs_tokenizer_cannot_name_local_files(settings: TaskSettings, file: str, key: str) -> None:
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
def test_the_runs_model_cannot_load_anything_else(settings: TaskSettings, file: str, key: str, value: Any) -> None:
    usual = {"tokenizer_class": "GPT2TokenizerFast", "sep_token": ".", "vocab_file": "/stale/path"}
    Path("m", file).write_text(json.dumps(usual))
    check_references("m", Path("m"), trusted=False)
    Path("m", file).write_text(json.dumps(usual | {key: value}))
    with raises_with(SettingError, file, key):
        check_references("m", Path("m"), trusted=False)


def test_a_jinja_with_known_sandbox_escapes_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    metadata = tmp_path / "jinja2-3.dist-info" / "METADATA"
    metadata.parent.mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    metadata.write_text("Name: jinja2\nVersion: 3.1.10\n")
    require("jinja2")
    metadata.write_text("Name: jinja2\nVersion: 3.1.5\n")
    with raises_with(MissingLibrary, "3.1.5", "jinja2>=3.1.6"):
        require("jinja2")


def test_a_missing_extra_is_named(settings: TaskSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "datasets", None)
    with pytest.raises(MissingLibrary, match="the huggingface extra"):
        make_task(settings)


def test_hub_datasets_are_told_from_paths(settings: TaskSettings) -> None:
    names = ["org/set", "org/set:en:test", "org/set::test", "data/typo.jsonl", "m/model.safetensors", "typo", "/a/b"]
    assert [name for name in names if is_hub_dataset(Path(name))] == names[:3]

"""`diloco export`, `diloco plan --model` and --init with the Hugging Face libraries, on tiny models."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import threading
import warnings
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import huggingface_hub
import peft
import pytest
import torch
import transformers
from decoupled_diloco import join
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.errors import Refused, SettingError
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.launcher.pretrained import fetch, load_model, load_tokenizer
from decoupled_diloco.learner.model import base
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.protocol.admission import plan_for
from decoupled_diloco.syncer.protocol.seeding import Seeding
from decoupled_diloco.syncer.storage.atomic_folder import write_folder
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.catalog import VersionZeroState
from decoupled_diloco.syncer.storage.model_file import check_model_file, read_model, save_model
from facts import assert_mentions, raises_with
from syncer_run import syncer_run
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]

SIZE, END = 400, "</s>"
CONFIGS: dict[str, Any] = {
    "gpt2": transformers.GPT2Config(
        vocab_size=SIZE, n_positions=64, n_embd=32, n_layer=2, n_head=2, bos_token_id=None, eos_token_id=None
    ),
    "llama": transformers.LlamaConfig(
        vocab_size=SIZE,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=64,
        dtype="bfloat16",
    ),
    "mixtral": transformers.MixtralConfig(
        vocab_size=SIZE,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=1,
        num_local_experts=2,
        max_position_embeddings=64,
    ),
}
TEXT = Path(os.__file__).with_name("argparse.py").read_text("utf-8")
TEMPLATE = "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}</s>{% endfor %}"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder for each model. GPT-2 has no chat template."""
    top = tmp_path_factory.mktemp("models")
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    options: dict[str, Any] = {"initial_alphabet": pre_tokenizers.ByteLevel.alphabet(), "special_tokens": [END]}
    tokenizer.train_from_iterator([TEXT], trainers.BpeTrainer(vocab_size=SIZE, show_progress=False, **options))
    tokenizer.enable_truncation(5)  # as many published files have it
    torch.manual_seed(0)
    for name, config in CONFIGS.items():
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(top / name)
        transformers.PreTrainedTokenizerFast(
            tokenizer_object=tokenizer, eos_token=END, chat_template=None if name == "gpt2" else TEMPLATE
        ).save_pretrained(top / name)
    return top


@pytest.fixture(autouse=True)
def _tiny_models_have_a_base(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "SENT_ELEMENTS", 1_000)


def load(path: Path, **lora: Any) -> Any:
    """Load a model as a script would, with a LoRA adapter if any of its options is given."""
    model = transformers.AutoModelForCausalLM.from_pretrained(path, dtype="float32")
    return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", **lora)) if lora else model


def variant(folder: Path, place: Path, **changes: Any) -> Path:
    """A copy of the Llama with a changed configuration."""
    shutil.copytree(folder / "llama", place, dirs_exist_ok=True)
    (place / "config.json").write_text(json.dumps(json.loads((place / "config.json").read_text()) | changes))
    return place


# --- loading ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("lora", [0, 2])
def test_a_plan_counts_the_trainable_parameters(folder: Path, lora: int, capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--model", str(folder / "gpt2"), "--lora", str(lora), "--step-seconds", "1", "--steps", "48", "--json"]
    assert run_command(["plan", *options]) == 0
    planned = json.loads(capsys.readouterr().out)
    model = load(folder / "gpt2", r=lora) if lora else load(folder / "gpt2")
    sizes = [p.numel() for p in model.parameters() if p.requires_grad]
    assert (planned["parameters"], planned["fragments"]) == (sum(sizes), min(4, len(sizes)))


def test_a_plan_names_a_misspelled_lora_target(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--model", str(folder / "llama"), "--lora", "2", "--lora-targets", "q_proj,vproj", "--step-seconds", "1"]
    assert run_command(["plan", *options]) == 2
    assert "has no module vproj; choose --lora-targets from down_proj" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"num_hidden_layers": 3}, "has no weights for model.layers.2"),
        ({"model_type": "t5"}, "is not a causal language model"),
        ({"model_type": "new"}, "does not recognize this architecture$"),
        ({"model_type": "new", "auto_map": {"AutoConfig": "code.Config"}}, "custom code"),
        ({"quantization_config": {"quant_method": "mxfp4"}}, "is quantized"),
    ],
)
def test_an_unsuitable_model_is_refused(folder: Path, tmp_path: Path, changes: dict[str, Any], expected: str) -> None:
    with pytest.raises(SettingError, match=expected):
        load_model(variant(folder, tmp_path, **changes), "it", pretrained=True)


def test_the_name_of_a_chat_template_cannot_be_a_path(folder: Path, tmp_path: Path) -> None:
    file = variant(folder, tmp_path) / "tokenizer_config.json"
    (tmp_path / "chat_template.jinja").unlink()
    templates = [{"name": name, "template": TEMPLATE} for name in ("default", "tool_use", "../../outside")]
    file.write_text(json.dumps(json.loads(file.read_text()) | {"chat_template": templates}))
    with raises_with(SettingError, "'../../outside'"):
        load_tokenizer(tmp_path, "it")


def test_a_hub_cannot_demand_the_users_own_model(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reply = Seeding.reply
    monkeypatch.setattr(Seeding, "reply", lambda self, hello, now: reply(self, replace(hello, share_model=True), now))
    with syncer_run(tmp_path, steps=6) as hub:
        with raises_with(Refused, "--share-model"):
            join(load(folder / "llama"), None, address=hub.address, run="run", share_model=False)
        assert hub.syncer.core is None


@pytest.mark.parametrize("key", ["attn_implementation", "_attn_implementation", "_attn_implementation_internal"])
def test_a_kernel_that_the_model_names_is_not_loaded(folder: Path, tmp_path: Path, key: str) -> None:
    model: Any = load_model(variant(folder, tmp_path, **{key: "someone/kernel"}), "it", pretrained=True)
    assert model.config._attn_implementation == "sdpa"


def test_switching_between_training_and_evaluation_fetches_no_hub_kernels(folder: Path, tmp_path: Path) -> None:
    model: Any = load_model(variant(folder, tmp_path), "it", pretrained=True)
    assert not model.use_kernels


def test_only_the_users_own_model_gets_the_token_and_the_cache(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hub is a local server that refuses every request."""
    tokens = set()

    class Hub(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if "/org/" in self.path:
                tokens.add(self.headers["Authorization"])
            self.send_response(401)
            self.send_header("X-Error-Code", "GatedRepo" if "gated" in self.path else "RepoNotFound")
            self.end_headers()

        def do_HEAD(self) -> None:
            self.do_GET()

    commit = "a" * 40
    cached = variant(folder, tmp_path / "models--org--gated" / "snapshots" / commit)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_TOKEN", "secret")
    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        url, constants = f"http://127.0.0.1:{server.server_port}", huggingface_hub.constants
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", url + "/{repo_id}/resolve/{revision}/{filename}")
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        variant(folder, Path("org/local"))
        for name, expected in (("org/gated", "is gated; .* pass --model org/gated"), ("org/local", "no public model")):
            with pytest.raises(SettingError, match=expected):
                fetch(name, commit, trusted=False, weights=True)
        assert tokens == {None}
        with raises_with(SettingError, "org/unknown", "private", "hf auth login"):
            fetch("org/unknown", "", trusted=True, weights=False)
        assert tokens == {None, "Bearer secret"}
        assert fetch("org/gated", commit, trusted=True, weights=True) == cached
        (cached / "tokenizer_config.json").write_text('{"tokenizer_file": "org/local/tokenizer.json"}')
        with raises_with(SettingError, "tokenizer_file"):
            fetch("org/gated", commit, trusted=True, weights=True)
        server.shutdown()
    with raises_with(SettingError, "org/unknown", "network", "--model"):
        fetch("org/unknown", "", trusted=True, weights=False)


# --- export -----------------------------------------------------------------------------------------------------------
def finish(made: RunFolder, model: torch.nn.Module) -> str:
    """Save `model` as the result of a run, as the syncer does. Returns the run's path."""
    plan = plan_for(replace(layout_of(model), provenance=base.provenance_of(model, "")), RunSettings())
    local = LocalModel(model, plan)
    vectors = [local.vector(fragment) for fragment in plan.fragments]
    save_model(GlobalModel.from_version_zero(plan, RunSettings(), vectors, local.static_bytes()), made.model)
    tensors = {f"public.{p}": vector for p, vector in enumerate(vectors)}
    write_folder(
        open_storage(made.path / "global"),
        "version-0",
        {"tensors.safetensors": tensors},
        VersionZeroState.of("run", plan),
    )
    (made.path / "summary.json").write_text('{"state": "finished", "t": 5}')
    return str(made.path)


def trained(path: Path, model: torch.nn.Module, settings: TaskSettings | None = None) -> str:
    for parameter in model.eval().parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.1)
    return finish(RunFolder.create(path / "run", Setup(settings=RunSettings(), task=settings)), model)


TOKENS = torch.arange(1, 9)[None]


@pytest.mark.parametrize("name", CONFIGS)
@pytest.mark.parametrize("kind", ["script", "wrapped"])
def test_an_exported_folder_gives_the_same_logits_and_tokens(
    folder: Path, tmp_path: Path, name: str, kind: str
) -> None:
    model = load(folder / name)
    joined = torch.nn.ModuleDict({"model": model}) if kind == "wrapped" else model
    made = trained(tmp_path, joined)
    own = ["--model", str(folder / name)]
    assert run_command(["export", made, "--to", str(tmp_path / "out"), *own]) == 0
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert loaded.dtype == torch.float32
    assert torch.equal(loaded(TOKENS).logits, model(TOKENS).logits)
    again = transformers.AutoTokenizer.from_pretrained(tmp_path / "out")
    text = "def  f(x):\n\treturn 'é'"
    assert again.decode(again(text, truncation=False)["input_ids"]) == text


@pytest.mark.parametrize("targets", [r".*\.(c_attn|q_proj)", "all-linear", ["lm_head"]])
@pytest.mark.parametrize("name", CONFIGS)
def test_an_adapter_and_its_merge_give_the_same_logits(folder: Path, tmp_path: Path, name: str, targets: Any) -> None:
    model = load(folder / name, r=2, lora_alpha=6, target_modules=targets)
    export = ["export", trained(tmp_path, model), "--model", str(folder / name), "--to"]
    adapter, merged = str(tmp_path / "adapter"), str(tmp_path / "merged")
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*tie_word_embeddings")
        assert run_command([*export, adapter]) == run_command([*export, merged, "--merge"]) == 0
    exported, original = map(transformers.AutoTokenizer.from_pretrained, (adapter, folder / name))
    assert exported.encode("def f") == original.encode("def f")
    assert run_command([*export, adapter, "--merge"]) == 2, "the adapter would be applied twice"
    for loaded in (
        peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype="float32"),
        transformers.AutoModelForCausalLM.from_pretrained(merged),
    ):
        torch.testing.assert_close(loaded(TOKENS).logits, model(TOKENS).logits)


@pytest.mark.parametrize("lora", [{}, {"r": 2}], ids=["all weights", "LoRA"])
def test_the_export_command_for_a_run_of_the_removed_trainer_works(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], lora: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    model = load(folder / "llama", **lora)
    assert run_command(["up", "--resume", trained(tmp_path, model, TaskSettings(model=str(folder / "llama")))]) == 2
    (command,) = re.findall("`diloco (export .*?)`", capsys.readouterr().err)
    assert run_command(shlex.split(command)) == 0
    torch.testing.assert_close(load(Path("exported"))(TOKENS).logits, model(TOKENS).logits)


def test_a_model_built_from_a_configuration_is_exported_as_a_folder(tmp_path: Path) -> None:
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=2))
    to = tmp_path / "exp"
    assert run_command(["export", trained(tmp_path / "a", torch.nn.Linear(2, 2)), "--to", str(to)]) == 2
    assert run_command(["export", trained(tmp_path / "b", model), "--to", str(to)]) == 0
    assert torch.equal(transformers.AutoModelForCausalLM.from_pretrained(to)(TOKENS).logits, model(TOKENS).logits)


def test_the_revision_that_a_script_loaded_is_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    auto, commits = transformers.AutoModelForCausalLM, ("a" * 40, "b" * 40)
    for commit in commits:
        auto.from_config(CONFIGS["llama"]).save_pretrained(tmp_path / "models--org--it" / "snapshots" / commit)
    for commit in commits:
        model = auto.from_pretrained("org/it", revision=commit, local_files_only=True, dtype="float32")
        assert base.provenance_of(peft.get_peft_model(model, peft.LoraConfig()), "").base_revision == commit


def test_an_export_names_what_it_cannot_write(folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--to", str(tmp_path / "out"), "--model", str(folder / "llama")]
    with_head = torch.nn.ModuleDict({"model": load(folder / "llama"), "value": torch.nn.Linear(2, 1)})
    assert run_command(["export", trained(tmp_path / "a", with_head), *options]) == 0
    assert re.search(r" value\.(weight|bias)\b.* --to FILE\.safetensors", capsys.readouterr().err)

    classifier = transformers.AutoModelForSequenceClassification.from_pretrained(folder / "llama", dtype="float32")
    adapted = peft.get_peft_model(classifier, peft.LoraConfig(task_type="SEQ_CLS"))
    assert run_command(["export", trained(tmp_path / "b", adapted), "--merge", *options]) == 2
    assert "call merge_and_unload()" in capsys.readouterr().err


def test_the_adapter_of_a_script_is_exported_with_its_head(folder: Path, tmp_path: Path) -> None:
    def classifier() -> Any:
        return transformers.AutoModelForSequenceClassification.from_pretrained(folder / "llama", dtype="float32")

    config = peft.LoraConfig(task_type="SEQ_CLS", r=2, lora_alpha=5, use_dora=True, use_rslora=True, revision="v2")
    model = peft.get_peft_model(classifier(), config, adapter_name="mine")
    made = trained(tmp_path, torch.nn.ModuleDict({"net": model}))
    assert run_command(["export", made, "--to", str(tmp_path / "out")]) == 0
    loaded = peft.PeftModel.from_pretrained(classifier(), tmp_path / "out")
    assert loaded.peft_config["default"].revision == "v2"
    torch.testing.assert_close(loaded(TOKENS).logits, model(TOKENS).logits)


def test_an_adapter_is_not_merged_into_a_changed_base(
    folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    made = trained(tmp_path, load(variant(folder, tmp_path / "base"), r=2))
    transformers.AutoModelForCausalLM.from_config(CONFIGS["llama"]).save_pretrained(tmp_path / "base")
    assert run_command(["export", made, "--merge", "--model", str(tmp_path / "base")]) == 2
    assert_mentions(capsys.readouterr().err, "base model", "base_model.model.model.embed_tokens", "--model")


def test_the_configuration_of_a_different_model_is_refused(folder: Path, tmp_path: Path) -> None:
    made = trained(tmp_path, load(folder / "gpt2"))
    assert run_command(["export", made, "--to", str(tmp_path / "out")]) == 2, "only a learner has named its folder"
    assert run_command(["export", made, "--model", str(folder / "llama")]) == 2


@pytest.mark.parametrize("kind", ["whole", "shards", "body", "one file"])
@pytest.mark.parametrize("name", ["gpt2", "llama"])
def test_a_run_begins_with_the_weights_of_a_pretrained_folder(
    folder: Path, tmp_path: Path, name: str, kind: str
) -> None:
    """GPT-2's embedding is also its head. Published files of its body lack the prefix `transformer.`"""
    model = load(folder / name)
    if kind == "body" and name == "llama":
        pytest.skip("its head is no part of the body")
    saved = model.base_model if kind == "body" else model
    saved.save_pretrained(tmp_path, max_shard_size="40KB" if kind == "shards" else "1GB")
    assert (tmp_path / "model.safetensors.index.json").exists() == (kind == "shards")
    path = tmp_path / "model.safetensors" if kind == "one file" else tmp_path
    check_model_file(path)
    plan = balanced_plan(layout_of(model), 5)
    vectors, _ = read_model(plan, path)
    expected = LocalModel(model, plan)
    for part, vector in zip(plan.fragments, vectors, strict=True):
        assert torch.equal(vector, expected.vector(part))


def test_a_run_begins_with_a_saved_adapter(folder: Path, tmp_path: Path) -> None:
    saved = load(folder / "llama", r=2, lora_alpha=4)
    trained(tmp_path, saved)
    saved.save_pretrained(tmp_path / "adapter")
    with syncer_run(tmp_path) as served:
        served.stop()
        served.start(init=tmp_path / "adapter")
        for alpha, targets, reason in ((9, None, "has lora_alpha=4"), (4, ["q_proj"], "v_proj.* does not train")):
            wrong = load(folder / "llama", r=2, lora_alpha=alpha, target_modules=targets)
            with pytest.raises(Refused, match=reason):
                join(wrong, None, address=served.address, run="run")
        join(model := load(folder / "llama", r=2, lora_alpha=4), None, address=served.address, run="run").close()
    assert torch.equal(model(TOKENS).logits, saved(TOKENS).logits)

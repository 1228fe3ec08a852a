"""Task `hf` with the real library: models made from configurations, and files that it has written."""

from __future__ import annotations

import math
import os
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.common.run.huggingface_files import HuggingFaceFiles
from decoupled_diloco.common.run.journal import read_journal
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.task.catalogue import make_task
from decoupled_diloco.learner.task.huggingface_task import HuggingFaceTask
from decoupled_diloco.learner.task.task import Task
from decoupled_diloco.simulator.replay import replay
from decoupled_diloco.simulator.settings import ClusterPlan, FailureModel
from decoupled_diloco.simulator.virtual_run import run
from decoupled_diloco.syncer.storage.model_file import check_model_file, read_model
from safetensors.torch import save_file, save_model
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]

SIZE, LENGTH = 400, 16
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
TEXT = "".join(path.read_text("utf-8") for path in sorted(Path(os.__file__).parent.glob("a*.py")))


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder for each configuration, with a tokenizer of its own text."""
    top = tmp_path_factory.mktemp("models")
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=SIZE, initial_alphabet=alphabet, show_progress=False)
    tokenizer.train_from_iterator([TEXT], trainer)
    tokenizer.enable_truncation(5)  # as many published files have it
    for name, config in CONFIGS.items():
        config.save_pretrained(top / name)
        tokenizer.save(str(top / name / "tokenizer.json"))
    (top / "text").write_text(TEXT + "é" * 100, "utf-8")
    return top


def task(folder: Path, name: str = "gpt2", **settings: Any) -> HuggingFaceTask:
    files = HuggingFaceFiles(model_config=folder / name, tokenizer=folder / name)
    given = {"task": "hf", "sequence_length": LENGTH, "batch_sequences": 4} | settings | files.hashes()
    made = make_task(TaskSettings.of(given), folder / "text", files)
    assert isinstance(made, HuggingFaceTask)
    return made


@pytest.mark.parametrize("name", ["gpt2", "llama"])
def test_a_run_trains_a_model_and_its_tape_is_replayed(folder: Path, tmp_path: Path, name: str) -> None:
    """GPT-2 has dropout."""
    it, settings = task(folder, name, inner_lr=1e-2), RunSettings(steps=24, sync_every=4, fragments=4)
    result = run(
        ClusterPlan(learners=2),
        settings,
        it.settings,
        FailureModel(),
        data=it.path,
        model_files=it.model_files,
        tape=tmp_path,
    )
    assert result["val_loss_last"] < result["val_loss_first"] - 0.2
    verdict = replay(read_journal(tmp_path), it.path, model_files=it.model_files)
    assert verdict.model_hash == result["model_hash"]


def test_windows_are_places_of_the_text_and_losses_are_per_byte(folder: Path) -> None:
    it = task(folder, batch_sequences=64)
    inputs, targets, sizes = next(it.batches(0, "a", 1))
    assert inputs.shape == targets.shape == (64, LENGTH)
    assert torch.equal(inputs[:, 1:], targets[:, :-1])
    for row, size in zip(targets.tolist(), sizes.tolist(), strict=True):
        text = it.tokenizer.decode(row)
        assert text in TEXT
        assert len(text.encode()) == size
    model = it.model(0)
    torch.nn.init.zeros_(model.get_parameter("transformer.ln_f.weight"))  # so all tokens are equally likely
    _, targets, sizes = it.held_out("B", it.evaluated_examples("small"), 0)
    expected = math.log(SIZE) * targets.numel() / int(sizes.sum())
    assert it.evaluate(model, "B", "small", 0) == pytest.approx(expected)


@pytest.mark.parametrize("kind", ["mixtral", "jetmoe"])
def test_the_auxiliary_loss_is_trained_but_not_reported(folder: Path, tmp_path: Path, kind: str) -> None:
    """The two models use different names for its coefficient."""
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_key_value_heads": 2}
    heads = {"num_attention_heads": 2} if kind == "mixtral" else {"kv_channels": 8}
    config = transformers.AutoConfig.for_model(kind, vocab_size=SIZE, output_router_logits=True, **sizes, **heads)
    config.save_pretrained(tmp_path)
    files = HuggingFaceFiles(model_config=tmp_path, tokenizer=folder / "gpt2")
    it = make_task(TaskSettings.of({"task": "hf", "sequence_length": LENGTH, **files.hashes()}), folder / "text", files)
    model, batch = it.model(0), next(it.batches(0, "a", 1))
    inputs, targets, _ = batch
    loss, expected = it.loss(model, batch), model(input_ids=inputs, labels=inputs, shift_labels=targets)
    parameters = list(model.parameters())
    torch.testing.assert_close(torch.autograd.grad(loss, parameters), torch.autograd.grad(expected.loss, parameters))
    assert loss == torch.nn.functional.cross_entropy(expected.logits.flatten(0, 1), targets.flatten())
    assert len(it.sample(model, "def", 20, seed=0)) > 3


def test_a_sample_continues_the_prompt(folder: Path) -> None:
    it = task(folder)
    model = it.model(0)
    text = it.sample(model, "def  é(", 100, seed=0)
    assert text == it.sample(model, "def  é(", 100, seed=0) != it.sample(model, "def  é(", 100, seed=1)
    assert text.startswith("def  é(")
    assert it.sample(model, "", 0, seed=0) == ""


def test_what_does_not_fit_together_is_one_sentence(folder: Path, tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=r"--sequence-length 65 is more than the 64 positions"):
        task(folder, sequence_length=65).model(0)
    files = HuggingFaceFiles(model_config=tmp_path, tokenizer=folder / "gpt2")

    def of_config(config: Any) -> Task:
        config.save_pretrained(tmp_path)
        return make_task(TaskSettings.of({"task": "hf", **files.hashes()}), None, files)

    for rows, rule in ((300, "400 tokens, and the model in --model-config embeds 300"), (600, "only 400 tokens, and")):
        with pytest.raises(SettingError, match=rf"^--tokenizer has {rule}[^\n]*$"):
            of_config(transformers.GPT2Config(vocab_size=rows, n_embd=32, n_layer=1, n_head=1)).model(0)
    with pytest.raises(SettingError, match=r"^--model-config cannot be used: t5 is no causal language model[^\n]*$"):
        of_config(transformers.T5Config(vocab_size=SIZE)).model(0)
    bert = {"vocab_size": SIZE, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    with pytest.raises(SettingError, match=r"^the model in --model-config \(bert\) sees the tokens that it should"):
        of_config(transformers.BertConfig(**bert)).model(0)
    of_config(transformers.BertConfig(is_decoder=True, **bert)).model(0)
    (tmp_path / "config.json").write_text('{"model_type": "new"}')
    with pytest.raises(SettingError, match=r"^--model-config cannot be used: [^\n]*`new` but [^.\n]* architecture$"):
        make_task(TaskSettings.of({"task": "hf", **files.hashes()}), None, files).model(0)
    (tmp_path / "config.json").write_text('{"model_type": "new", "auto_map": {"AutoConfig": "code.Config"}}')
    with pytest.raises(SettingError, match=r"^--model-config cannot be used: [^\n]*custom code"):
        make_task(TaskSettings.of({"task": "hf", **files.hashes()}), None, files).model(0)


def finished(path: Path, weights: dict[str, torch.Tensor], it: HuggingFaceTask | None) -> RunFolder:
    setup = Setup(settings=RunSettings(), task=it.settings if it else None)
    made = RunFolder.create(path, setup, it.model_files if it else HuggingFaceFiles())
    save_file({name: tensor.clone() for name, tensor in weights.items()}, made.model)
    (path / "summary.json").write_text('{"state": "finished", "t": 5}')
    return made


@pytest.mark.parametrize("name", CONFIGS)
@pytest.mark.parametrize("front", [None, "", "model."], ids=["task hf", "own script", "own module around it"])
def test_an_exported_folder_gives_the_same_logits_and_tokens(
    folder: Path, tmp_path: Path, name: str, front: str | None
) -> None:
    it = task(folder, name)
    model: Any = it.model(3).eval()
    weights = {f"{front or ''}{name}": tensor for name, tensor in model.state_dict().items()}
    made = finished(tmp_path / "run", weights, it if front is None else None)
    own = [] if front is None else ["--model-config", str(folder / name), "--tokenizer", str(folder / name)]
    assert run_command(["export", str(made.path), "--format", "hf", "--to", str(tmp_path / "out"), *own]) == 0
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    tokens, _, _ = next(it.batches(0, "a", 1))
    assert loaded.dtype == torch.float32
    assert torch.equal(loaded(tokens).logits, model(tokens).logits)
    again = transformers.AutoTokenizer.from_pretrained(tmp_path / "out")
    text = "def  f(x):\n\treturn 'é'"
    assert again.decode(again(text, truncation=False)["input_ids"]) == text


def test_the_configuration_of_another_model_is_refused(folder: Path, tmp_path: Path) -> None:
    made = finished(tmp_path / "run", task(folder).model(0).state_dict(), None)
    assert run_command(["export", str(made.path), "--format", "hf"]) == 2, "it has no configuration"
    assert run_command(["export", str(made.path), "--format", "hf", "--model-config", str(folder / "llama")]) == 2


@pytest.mark.parametrize("kind", ["whole", "shards", "body", "one file"])
@pytest.mark.parametrize("name", ["gpt2", "llama"])
def test_a_run_begins_with_the_weights_of_a_pretrained_folder(
    folder: Path, tmp_path: Path, name: str, kind: str
) -> None:
    """GPT-2's embedding is also its head. Published files of its body lack the prefix `transformer.`"""
    model: Any = task(folder, name).model(5)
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


def test_a_model_whose_files_have_other_tensors_begins_from_a_file_of_its_own(folder: Path, tmp_path: Path) -> None:
    """A mixture of experts, as docs/huggingface.md describes it."""
    model: Any = task(folder, "mixtral").model(5)
    model.save_pretrained(tmp_path / "published")
    plan = balanced_plan(layout_of(model), 2)
    with pytest.raises(SettingError, match=r"has no model\.layers\.0\.mlp"):
        read_model(plan, tmp_path / "published")
    save_model(
        transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "published"), str(tmp_path / "init.safetensors")
    )
    vectors, _ = read_model(plan, tmp_path / "init.safetensors")
    assert torch.equal(vectors[0], LocalModel(model, plan).vector(plan.fragments[0]))

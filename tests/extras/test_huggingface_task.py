"""The task of --model with the real libraries, on tiny models."""

from __future__ import annotations

import gzip
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import warnings
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import islice
from pathlib import Path
from typing import Any

import datasets
import huggingface_hub
import peft
import pyarrow as pa
import pytest
import torch
import transformers
from decoupled_diloco import join
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.errors import Refused, SettingError
from decoupled_diloco.common.numerics import generator
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.common.run.tape import read_tape
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.launcher.final_report import evaluate_final_model, save_final_folder
from decoupled_diloco.launcher.preflight import prepare
from decoupled_diloco.learner.model import base
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.monitor.read_status import read_summary
from decoupled_diloco.recipes import data_archive, pretrained, rows, sequence_file
from decoupled_diloco.recipes.catalogue import make_task
from decoupled_diloco.recipes.huggingface_task import HuggingFaceTask
from decoupled_diloco.recipes.options import LocalOptions
from decoupled_diloco.recipes.saved_model import save_learners_model
from decoupled_diloco.recipes.sequences import IGNORED, sequences
from decoupled_diloco.recipes.task import BatchStream
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.protocol.admission import plan_for
from decoupled_diloco.syncer.protocol.seeding import Seeding
from decoupled_diloco.syncer.storage.atomic_folder import write_folder
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.catalog import VersionZeroState
from decoupled_diloco.syncer.storage.model_file import check_model_file, read_model, save_model
from diloco_lab.simulator.replay import replay
from diloco_lab.simulator.settings import ClusterPlan, FailureModel
from diloco_lab.simulator.virtual_run import run
from facts import assert_mentions, raises_with
from old_torch import needs_muon
from syncer_run import syncer_run
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]

SIZE, LENGTH, END = 400, 48, "</s>"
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
TEMPLATE = (
    "{% for m in messages %}{% if m.role == 'robot' %}{{ raise_exception('no robots') }}{% endif %}"
    "{{ m.role[0] }}:{{ m.content }}</s>{% endfor %}{% if add_generation_prompt %}a:{% endif %}"
)
SETTINGS = TaskSettings(model="any")


def chat(*turns: str) -> list[dict[str, str]]:
    return [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(turns)]


CHATS = [{"messages": chat(f"q{n}", "yes" + " yes" * (n % 7))} for n in range(200)]


def jsonl(path: Path, records: list[Any]) -> Path:
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder for each model, and the files text and chats.jsonl. GPT-2 has no chat template."""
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
    (top / "text").write_text(TEXT, "utf-8")
    jsonl(top / "chats.jsonl", CHATS)
    return top


@pytest.fixture(autouse=True)
def _tiny_models_have_a_base(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "SENT_ELEMENTS", 1_000)


def task(folder: Path, name: str | Path = "llama", data: str | Path = "text", **options: Any) -> HuggingFaceTask:
    given = {"model": str(folder / name), "sequence_length": LENGTH} | options
    made = make_task(pretrained.new_task_settings(given), folder / data, LocalOptions.of(given))
    assert isinstance(made, HuggingFaceTask)
    return made


def variant(folder: Path, place: Path, **changes: Any) -> Path:
    """A copy of the Llama with a changed configuration."""
    shutil.copytree(folder / "llama", place, dirs_exist_ok=True)
    (place / "config.json").write_text(json.dumps(json.loads((place / "config.json").read_text()) | changes))
    return place


def with_model(folder: Path, place: Path, config: Any) -> Path:
    """A model with random weights and the Llama's tokenizer."""
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(variant(folder, place))
    return place


# --- training ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("name", "data", "options"),
    [
        ("gpt2", "text", {}),
        pytest.param("gpt2", "text", {"inner_optimizer": "muon"}, marks=needs_muon),
        ("llama", "chats.jsonl", {"lora": 4, "lora_targets": "all-linear"}),
        pytest.param(
            "llama",
            "chats.jsonl",
            {"lora": 4, "lora_targets": "all-linear", "inner_optimizer": "muon", "inner_lr": 3e-2},
            marks=needs_muon,
        ),
    ],
)
def test_a_run_trains_a_model_and_its_tape_is_replayed(
    folder: Path, tmp_path: Path, name: str, data: str, options: dict[str, Any]
) -> None:
    """GPT-2 has dropout, and the chats have different lengths."""
    it = task(folder, name, data, **{"inner_lr": 1e-2} | options)
    plan, settings = ClusterPlan(learners=2), RunSettings(steps=24, sync_every=4, fragments=4)
    result = run(plan, settings, it.settings, FailureModel(), data=it.path, local=it.local, tape=tmp_path)
    assert result["val_loss_last"] < result["val_loss_first"] - 0.2
    assert replay(read_tape(tmp_path), it.path, local=it.local).model_hash == result["model_hash"]


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("gpt2", {}, r"\.h\.\d+\.(attn|mlp)\.\w+\.weight"),
        ("llama", {}, r"_proj\.weight"),
        ("llama", {"lora": 2, "lora_targets": "q_proj,lm_head"}, r"q_proj\.lora_"),
    ],
)
@needs_muon
def test_muon_gets_the_hidden_matrices(folder: Path, name: str, options: dict[str, Any], expected: str) -> None:
    it = task(folder, name, inner_optimizer="muon", **options)
    model = it.skeleton()
    names = {p: name for name, p in model.named_parameters() if p.requires_grad}
    muon, adamw = ({names[p] for g in each.param_groups for p in g["params"]} for each in it.optimizers(model))
    assert muon == {name for name in names.values() if re.search(expected, name)}
    assert adamw == set(names.values()) - muon


@pytest.mark.parametrize("lora", [0, 2])
def test_a_plan_counts_the_trainable_parameters(folder: Path, lora: int, capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--model", str(folder / "gpt2"), "--lora", str(lora), "--step-seconds", "1", "--steps", "48", "--json"]
    assert run_command(["plan", *options]) == 0
    planned = json.loads(capsys.readouterr().out)
    sizes = [p.numel() for p in task(folder, "gpt2", lora=lora).model(0).parameters() if p.requires_grad]
    assert (planned["parameters"], planned["fragments"]) == (sum(sizes), min(4, len(sizes)))


@pytest.mark.parametrize("lora", [0, 2])
def test_accumulation_and_checkpointing_give_the_gradient_of_the_whole_batch(folder: Path, lora: int) -> None:
    whole = task(folder, data="chats.jsonl", lora=lora, batch_sequences=6)
    changes: dict[str, Any] = {"batch_sequences": 2, "gradient_accumulation": 3, "gradient_checkpointing": True}
    split = replace(whole, settings=replace(whole.settings, **changes))
    one, other, sizes = whole.model(0), split.model(0), []
    layer = next(module for name, module in other.named_modules() if name.endswith("layers.0.mlp"))
    layer.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    inputs, targets, _ = next(whole.batches(0, "a", 1))
    expected = one(input_ids=inputs, labels=inputs, shift_labels=targets).loss
    expected.backward()
    torch.testing.assert_close(split.backward(other, next(split.batches(0, "a", 1))), expected)
    torch.testing.assert_close([p.grad for p in other.parameters()], [p.grad for p in one.parameters()])
    assert sizes == [2] * 6, "three micro-batches, each computed twice"


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_a_frozen_base_keeps_its_dtype_on_a_gpu(folder: Path) -> None:
    it = task(folder, lora=2)
    model, batch = it.model_on(0, torch.device("cuda")), next(it.batches(0, "a", 1))
    assert {(p.requires_grad, p.dtype) for p in model.parameters()} == {(True, torch.float32), (False, torch.bfloat16)}
    assert float(it.backward(model, batch)) == pytest.approx(float(it.backward(it.model(0), batch)), rel=0.01)


@pytest.mark.parametrize("kind", ["mixtral", "jetmoe"])
def test_the_auxiliary_loss_is_trained_but_not_reported(folder: Path, tmp_path: Path, kind: str) -> None:
    """The two models use different names for its coefficient."""
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_key_value_heads": 2}
    heads = {"num_attention_heads": 2} if kind == "mixtral" else {"kv_channels": 8}
    config = transformers.AutoConfig.for_model(kind, vocab_size=SIZE, output_router_logits=True, **sizes, **heads)
    it = task(folder, with_model(folder, tmp_path, config))
    model, batch = it.model(0), next(it.batches(0, "a", 1))
    inputs, targets, _ = batch
    loss, expected = it.loss(model, batch), model(input_ids=inputs, labels=inputs, shift_labels=targets)
    parameters = list(model.parameters())
    torch.testing.assert_close(torch.autograd.grad(loss, parameters), torch.autograd.grad(expected.loss, parameters))
    assert loss == torch.nn.functional.cross_entropy(expected.logits.flatten(0, 1), targets.flatten())
    assert len(it.sample(model, "def", 20, seed=0)) > 3


def test_a_sample_continues_the_prompt(folder: Path) -> None:
    it = task(folder, "gpt2")
    model = it.model(0)
    text = it.sample(model, "def  é(", 100, seed=0)
    assert text == it.sample(model, "def  é(", 100, seed=0) != it.sample(model, "def  é(", 100, seed=1)
    assert text.startswith("def  é(")
    assert it.sample(model, "", 0, seed=0) == ""


# --- data -------------------------------------------------------------------------------------------------------------
REASONING = TEMPLATE.replace("{{ m.content }}", "{{ 'hm ' if loop.last and m.role != 'user' }}{{ m.content }}")


@pytest.mark.parametrize(
    ("record", "template", "expected"),
    [
        ({"messages": chat(*"WXYZ")}, TEMPLATE, [("u:W</s>a:X</s>u:Y</s>a:Z</s>", "X</s>Z</s>")]),
        (
            {"messages": chat(*"WXYZ")},
            REASONING,
            [("u:W</s>a:hm X</s>", "hm X</s>"), ("u:W</s>a:X</s>u:Y</s>a:hm Z</s>", "hm Z</s>")],
        ),
        (
            {"prompt": chat(*"WXY"), "completion": chat(*"YZ")[1:]},
            TEMPLATE,
            [("u:W</s>a:X</s>u:Y</s>a:Z</s>", "Z</s>")],
        ),
        ({"question": "W", "completion": "X", "text": "unused"}, TEMPLATE, [("u:W</s>a:X</s>", "X</s>")]),
        ({"prompt": "W", "completion": " X"}, None, [("W X</s>", " X</s>")]),
        (
            {"messages": chat(*"WX")},
            REASONING.replace("!= 'user'", "== 'user'"),
            [("u:W</s>a:X</s>", "X</s>")],
        ),
    ],
    ids=["chat", "rewritten turns", "completion", "renamed", "no template", "rewritten prompt"],
)
def test_only_replies_are_trained_on(
    folder: Path, record: Any, template: str | None, expected: list[tuple[str, str]]
) -> None:
    tokenizer = task(folder).tokenizer
    tokenizer.chat_template = template
    made = sequences(rows.parse_row("", record, {"prompt": "question"}), tokenizer, LENGTH)
    assert [tuple(tokenizer.decode([t for t in part if t != IGNORED]) for part in each) for each in made] == expected


def test_text_is_packed_without_padding_or_loss(folder: Path) -> None:
    it = task(folder)
    inputs, targets, _ = batch = next(it.batches(0, "a", 1))
    assert it.tokens(batch) == 4 * LENGTH
    assert torch.equal(inputs.flatten()[1:], targets.flatten()[:-1])
    assert not torch.equal(inputs, next(it.batches(0, "b", 1))[0])
    pieces = sorted(rows.Rows(folder / "text", SETTINGS).head, key=lambda row: TEXT.rindex(row.text))
    documents = [*pieces, rows.Row("", text="é")]
    first, *others = sequences(documents, it.tokenizer, LENGTH)
    tokens = [*first.tokens, *(token for each in others for token in each.tokens[1:])]
    assert it.tokenizer.decode(tokens) == f"{TEXT}</s>é</s>"


def test_all_formats_give_the_same_rows(tmp_path: Path) -> None:
    """A folder with a dataset card takes the code path of a hub name."""
    records = [{"prompt": f"é{n}?", "completion": f"00{n}"} for n in range(50)]
    lines, table = jsonl(tmp_path / "a[1].jsonl", records).read_bytes(), datasets.Dataset.from_list(records)
    (tmp_path / "a.jsonl.gz").write_bytes(gzip.compress(lines))
    (tmp_path / "a.jsonl.zst").write_bytes(pa.compress(lines, "zstd", asbytes=True))
    (tmp_path / "bom.jsonl").write_bytes(b"\xef\xbb\xbf" + lines.replace(b"\n", b"\r\n\r\n"))
    (tmp_path / "a.json").write_text(json.dumps(records, indent=1))
    table.to_csv(tmp_path / "a.csv")
    table.to_csv(tmp_path / "a.tsv", sep="\t")
    for number, file in enumerate(sorted(tmp_path.iterdir())):  # Compose mounts a file without its suffix
        shutil.copy(file, tmp_path / f"mounted-{number}")
    for name in ("a.parquet", "repository/train.parquet", "repository/test.parquet", "plain/a.parquet"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        table.to_parquet(tmp_path / name)
    (tmp_path / "plain" / "empty.txt").touch()
    (tmp_path / "repository" / "README.md").write_text("---\nlicense: mit\n---\n")
    reference = rows.Rows(tmp_path / "a.json", SETTINGS)
    found = sorted((list(row.messages) for row in reference.head), key=str)
    assert found == sorted((chat(*record.values()) for record in records), key=str)
    for path in tmp_path.iterdir():  # the hash covers the rows and their order
        assert rows.Rows(path, SETTINGS).sha256 == reference.sha256, path.name


@pytest.mark.skipif(not hasattr(datasets, "Json"), reason="this release of datasets has no JSON columns")
def test_json_columns_of_a_parquet_file_are_parsed(tmp_path: Path) -> None:
    features = datasets.Features({"messages": datasets.List(datasets.Json())})
    datasets.Dataset.from_list(CHATS[:1], features=features).to_parquet(tmp_path / "a.parquet")
    assert list(rows.Rows(tmp_path, SETTINGS).head[0].messages) == CHATS[0]["messages"]


@pytest.mark.parametrize("kind", ["gzip", "zstd", "parquet"])
def test_the_decompressed_size_of_shared_data_is_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(data_archive, "MAX_DECOMPRESSED_BYTES", 150_000)
    if kind == "parquet":
        datasets.Dataset.from_dict({"text": ["x" * 1_000] * 100}).to_parquet(tmp_path / "a")
    else:
        (tmp_path / "a").write_bytes(pa.compress(b"x" * 100_000, kind, asbytes=True))
    data_archive.check_shareable(tmp_path, SETTINGS)
    shutil.copy(tmp_path / "a", tmp_path / "b")
    with raises_with(SettingError, "decompressed", "--share-data"):
        data_archive.check_shareable(tmp_path, SETTINGS)


@pytest.mark.parametrize("source", ["memory", "file", "repository"])
def test_learners_draw_different_rows_and_never_held_out_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    jsonl(tmp_path / "train.jsonl", [{"text": f"{n}"} for n in range(2000)])
    if source != "memory":
        monkeypatch.setattr(rows, "MEMORY_BYTES", 5_000)
    if source == "repository":
        (tmp_path / "README.md").write_text("---\nlicense: mit\n---\n")
    data = rows.Rows(tmp_path, SETTINGS)
    assert data.is_streamed == (len(data.head) < 500) == (source != "memory")
    assert 0.02 < len(data.held_out) / len(data.head) < 0.08
    a, b = ([int(row.text) for row in islice(data.shuffled(generator(name)), 400)] for name in "ab")
    assert len(set(a[:100]) & set(b[:100])) < 20
    assert max(a) > 1900
    assert not {*a, *b} & {int(row.text) for row in data.held_out}


@pytest.mark.parametrize("memory_bytes", [5_000, 2**25])
def test_batches_continue_from_a_saved_position(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, memory_bytes: int
) -> None:
    monkeypatch.setattr(rows, "MEMORY_BYTES", memory_bytes)
    it = task(folder, data=jsonl(tmp_path / "mixed", [*CHATS, *({"text": TEXT[: 9 + 2 * n]} for n in range(200))]))
    original = resumed = BatchStream(it, 0, "a", 1)
    for _ in range(8):
        resumed = BatchStream.resume(it, 0, json.loads(json.dumps(resumed.state_dict())))
        torch.testing.assert_close(next(resumed), next(original))


@pytest.mark.parametrize("memory_bytes", [5_000, 2**25])
def test_an_epoch_has_each_training_row_once(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, memory_bytes: int
) -> None:
    """Texts are packed, some over several sequences, and the chat without room for a reply is skipped."""
    monkeypatch.setattr(rows, "MEMORY_BYTES", memory_bytes)
    monkeypatch.setattr(sequence_file, "MEMORY_BYTES", memory_bytes)
    texts = [{"text": f"t{n}" + " x" * n} for n in range(100)]
    data = jsonl(tmp_path / "mixed", [*CHATS, {"messages": chat("x " * 99, "y")}, *texts])
    it = task(folder, data=data)
    examples = it.examples(tmp_path / "scratch")
    inputs, targets, mask = examples.batch(range(examples.count))
    found = re.findall(r"[qt]\d+", it.tokenizer.decode(inputs[mask.bool()]))
    every_row = [row for record in (*CHATS, *texts) for row in rows.parse_row("", record, {})]
    training = [row for row in every_row if row.rank > 0.05]
    assert len(training) < len(every_row)
    assert found == re.findall(r"[qt]\d+", "".join(row.content.decode() for row in training))
    assert it.tokenizer.decode(targets[0][targets[0] != IGNORED]) == training[0].messages[1]["content"] + END
    assert not list((tmp_path / "scratch").iterdir())


def test_a_folder_is_needed_only_for_many_tokens(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    it, unusable = task(folder, data="chats.jsonl", hold_out=False), folder / "text" / "below-a-file"
    assert it.examples(unusable).count == len(CHATS)
    monkeypatch.setattr(sequence_file, "MEMORY_BYTES", 100)
    with raises_with(SettingError, "--dir", "--steps"):
        it.examples(unusable)


def test_a_stream_needs_steps(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jsonl(tmp_path / "train.jsonl", CHATS)
    monkeypatch.setattr(rows, "is_hub_dataset", lambda _: True)
    assert task(folder, data=tmp_path, hold_out=False).examples(tmp_path).count == len(CHATS)
    monkeypatch.setattr(rows, "MEMORY_BYTES", 5_000)
    given = {"model": str(folder / "llama"), "data": tmp_path, "directory": tmp_path / "run"}
    with raises_with(SettingError, "streamed", "--steps"):
        prepare(given)
    assert not (tmp_path / "run").exists()
    prepare({**given, "steps": 10}).lock.close()


def test_eval_data_is_reported_per_token_and_remembered(folder: Path, tmp_path: Path) -> None:
    given = {"model": str(folder / "llama"), "data": folder / "text", "eval_data": jsonl(tmp_path / "e", CHATS[:7])}
    prepare({**given, "directory": tmp_path / "run"}).lock.close()
    resumed = prepare({"resume": tmp_path / "run"})
    resumed.lock.close()
    it = task(folder, eval_data=resumed.config.eval_data)
    assert not rows.Rows(folder / "text", it.settings).held_out
    finish(resumed.folder, model := it.model(0))
    evaluate_final_model(resumed.folder, folder / "text")
    losses = []
    for record in CHATS[:7]:
        question, answer = (message["content"] for message in record["messages"])
        prompt, reply = it.tokenizer.encode(f"u:{question}</s>a:"), it.tokenizer.encode(f"{answer}</s>")
        output = model(torch.tensor([prompt + reply]), labels=torch.tensor([[IGNORED] * len(prompt) + reply]))
        losses += [output.loss.detach()] * len(reply)
    results, expected = read_summary(resumed.folder).results(), torch.stack(losses).mean()
    assert results["val_loss_last"] == pytest.approx(float(expected), rel=1e-5)
    assert results["perplexity_last"] == pytest.approx(float(expected.exp()), rel=1e-4)


def test_evaluation_on_training_rows_is_refused(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train, test = jsonl(tmp_path / "a.jsonl", CHATS[:50]), jsonl(tmp_path / "b.jsonl", CHATS[49:60])
    task(folder, data=train, eval_data=test).check_owners_data()
    with pytest.raises(SettingError, match="are also in --data"):
        task(folder, data="chats.jsonl", eval_data=test).check_owners_data()
    monkeypatch.setattr(rows, "MEMORY_BYTES", 500)
    with pytest.raises(SettingError, match="are also in --data"):
        task(folder, data=tmp_path, eval_data=test).check_owners_data()


def test_passes_over_the_data_are_printed(folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = jsonl(tmp_path / "a.jsonl", [{"chat": row["messages"]} for row in CHATS * 2])
    given = {"model": str(folder / "llama"), "data": data, "columns": "messages=chat", "eval_data": folder / "text"}
    prepare({**given, "steps": 150, "learners": 2, "directory": tmp_path / "run"}).lock.close()
    assert re.search(r"--steps 150 .*--learners 2 .* 3 passes\b", capsys.readouterr().err)
    it = task(folder, hold_out=False)
    assert it.passes(100) == pytest.approx(100 * 4 * LENGTH / len(it.tokenizer.encode(TEXT)), rel=0.01)


def test_truncated_rows_are_reported(folder: Path, tmp_path: Path) -> None:
    data = jsonl(tmp_path / "a.jsonl", [*CHATS[:3], {"messages": chat("x " * 99, "y")}])
    assert task(folder, data=data, hold_out=False).data.warning.startswith("1 of 4 sampled rows")


# --- bad input --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("line", "options", "expected"),
    [
        (b'{"messages": [', "", "a.jsonl, line 12: invalid JSON"),
        (b'{"text": "\xff"}', "", "a.jsonl, line 12: invalid UTF-8"),
        (b"[1]", "", "a.jsonl, line 12: a row must be a JSON object"),
        (b'{"prompt": "a", "answer": "b"}', "", "line 12: missing column: expected text, messages, or prompt and"),
        (b'{"messages": [{"role": "user"}]}', "", "line 12: message 1 needs the strings role and content"),
        (b'{"messages": [{"role": "user", "content": ""}]}', "", "line 12: there is no reply"),
        (b'{"prompt": [{"role": "robot", "content": ""}], "completion": ""}', "", "line 12: the model's chat template"),
        (b"", "--model gpt2", "is a conversation, but the model has no chat template"),
        (b"", "--sequence-length 2", "has a reply within its first 2 tokens"),
        (b"", "--sequence-length 65", "more than the 64 positions"),
        (b"", "--lora 2 --lora-targets q_proj,vproj", "has no module vproj; choose --lora-targets from down_proj"),
        (b"", "--eval-data data/none.jsonl", "cannot read data/none.jsonl: No such file"),
        (b"", "--no-hold-out", "pass --eval-data"),
        (b"", "--columns prompt=question", "a.jsonl has no column question"),
    ],
)
def test_bad_input_is_refused_before_a_run_exists(
    *,
    folder: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    line: bytes,
    options: str,
    expected: str,
) -> None:
    monkeypatch.chdir(folder)
    data = jsonl(tmp_path / "a.jsonl", CHATS[:10])
    data.write_bytes(data.read_bytes() + b"\n" + line)
    assert run_command(["up", "--model", "llama", "--data", str(data), *options.split()]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert expected in error
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"vocab_size": 300}, "embeds 300 tokens, but its tokenizer has 400"),
        ({"vocab_size": 600}, "embeds 600 tokens, but its tokenizer has 400"),
        ({"num_hidden_layers": 3}, "has no weights for model.layers.2"),
        ({"model_type": "t5"}, "is not a causal language model"),
        ({"model_type": "new"}, "does not recognize this architecture$"),
        ({"model_type": "new", "auto_map": {"AutoConfig": "code.Config"}}, "custom code"),
        ({"quantization_config": {"quant_method": "mxfp4"}}, "is quantized"),
    ],
)
def test_an_unsuitable_model_is_refused(folder: Path, tmp_path: Path, changes: dict[str, Any], expected: str) -> None:
    it = task(folder, variant(folder, tmp_path, **changes))
    with pytest.raises(SettingError, match=expected):
        _ = it.tokenizer, it.model(0)


def test_a_model_that_sees_ahead_is_refused(folder: Path, tmp_path: Path) -> None:
    sizes: dict[str, Any] = {"vocab_size": SIZE, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    with raises_with(SettingError, "bert", "--model", "causal"):
        task(folder, with_model(folder, tmp_path, transformers.BertConfig(**sizes))).model(0)
    task(folder, with_model(folder, tmp_path, transformers.BertConfig(**sizes, is_decoder=True))).model(0)


def test_the_name_of_a_chat_template_cannot_be_a_path(folder: Path, tmp_path: Path) -> None:
    file = variant(folder, tmp_path) / "tokenizer_config.json"
    (tmp_path / "chat_template.jinja").unlink()
    templates = [{"name": name, "template": TEMPLATE} for name in ("default", "tool_use", "../../outside")]
    file.write_text(json.dumps(json.loads(file.read_text()) | {"chat_template": templates}))
    with raises_with(SettingError, "'../../outside'"):
        _ = task(folder, tmp_path).tokenizer


def test_a_hub_cannot_demand_the_users_own_model(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reply = Seeding.reply
    monkeypatch.setattr(Seeding, "reply", lambda self, hello, now: reply(self, replace(hello, share_model=True), now))
    with syncer_run(tmp_path, steps=6) as hub:
        hub.stop()
        hub.start(task=task(folder).settings)
        options = ["--broker", hub.address, "--model", "llama", "--data", "text", "--dir", str(tmp_path)]
        command = [sys.executable, "-m", "decoupled_diloco.cli", "learner", *options]
        learner = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        assert learner.returncode == Refused.exit_code
        assert "--share-model" in learner.stderr
        assert hub.syncer.core is None


@pytest.mark.parametrize("key", ["attn_implementation", "_attn_implementation", "_attn_implementation_internal"])
def test_a_kernel_that_the_model_names_is_not_loaded(folder: Path, tmp_path: Path, key: str) -> None:
    model: Any = task(folder, variant(folder, tmp_path, **{key: "someone/kernel"})).model(0)
    assert model.config._attn_implementation == "sdpa"


def test_switching_between_training_and_evaluation_fetches_no_hub_kernels(folder: Path, tmp_path: Path) -> None:
    model: Any = task(folder, variant(folder, tmp_path)).model(0)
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

    settings = TaskSettings(model="org/gated", model_commit="a" * 40)
    cached = variant(folder, tmp_path / "models--org--gated" / "snapshots" / settings.model_commit)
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
                pretrained.model_folder(replace(settings, model=name), "", weights=True)
        assert tokens == {None}
        with raises_with(SettingError, "org/unknown", "private", "hf auth login"):
            pretrained.new_task_settings({"model": "org/unknown"})
        assert tokens == {None, "Bearer secret"}
        assert pretrained.model_folder(settings, "org/gated", weights=True) == cached
        (cached / "tokenizer_config.json").write_text('{"tokenizer_file": "org/local/tokenizer.json"}')
        with raises_with(SettingError, "tokenizer_file"):
            pretrained.model_folder(settings, "org/gated", weights=True)
        server.shutdown()
    with raises_with(SettingError, "org/unknown", "network", "--model"):
        pretrained.new_task_settings({"model": "org/unknown"})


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


def trained(path: Path, model: torch.nn.Module, settings: TaskSettings | None) -> str:
    for parameter in model.eval().parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.1)
    return finish(RunFolder.create(path / "run", Setup(settings=RunSettings(), task=settings)), model)


TOKENS = torch.arange(1, 9)[None]


@pytest.mark.parametrize("name", CONFIGS)
@pytest.mark.parametrize("kind", ["task", "script", "wrapped"])
def test_an_exported_folder_gives_the_same_logits_and_tokens(
    folder: Path, tmp_path: Path, name: str, kind: str
) -> None:
    it = task(folder, name)
    model = it.model(3)
    joined = torch.nn.ModuleDict({"model": model}) if kind == "wrapped" else model
    made = trained(tmp_path, joined, it.settings if kind == "task" else None)
    own = [] if kind == "task" else ["--model", str(folder / name)]
    assert run_command(["export", made, "--to", str(tmp_path / "out"), *own]) == 0
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert loaded.dtype == torch.float32
    assert torch.equal(loaded(TOKENS).logits, model(TOKENS).logits)
    again = transformers.AutoTokenizer.from_pretrained(tmp_path / "out")
    text = "def  f(x):\n\treturn 'é'"
    assert again.decode(again(text, truncation=False)["input_ids"]) == text


@pytest.mark.parametrize("targets", ["", "all-linear", "lm_head"])
@pytest.mark.parametrize("name", CONFIGS)
def test_an_adapter_and_its_merge_give_the_same_logits(folder: Path, tmp_path: Path, name: str, targets: str) -> None:
    it = task(folder, name, lora=2, lora_alpha=6, lora_targets=targets)
    model = it.model(0)
    export = ["export", trained(tmp_path, model, it.settings), "--to"]
    adapter, merged = str(tmp_path / "adapter"), str(tmp_path / "merged")
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*tie_word_embeddings")
        assert run_command([*export, adapter]) == run_command([*export, merged, "--merge"]) == 0
    assert transformers.AutoTokenizer.from_pretrained(adapter).encode("def f") == it.tokenizer.encode("def f")
    assert run_command([*export, adapter, "--merge"]) == 2, "the adapter would be applied twice"
    for loaded in (
        peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype="float32"),
        transformers.AutoModelForCausalLM.from_pretrained(merged),
    ):
        torch.testing.assert_close(loaded(TOKENS).logits, model(TOKENS).logits)


@pytest.mark.parametrize("lora", [0, 2])
@pytest.mark.parametrize("name", CONFIGS)
def test_the_hub_and_a_learner_save_the_same_folder(folder: Path, tmp_path: Path, name: str, lora: int) -> None:
    it, kind = task(folder, name, lora=lora), "adapter" if lora else "model"
    model = it.model(0)
    hubs, learners = tmp_path / "run" / kind, tmp_path / f"it-{kind}"
    assert save_final_folder(RunFolder(Path(trained(tmp_path, model, it.settings)))).endswith(str(hubs))
    assert save_learners_model(it, model, layout_of(model), tmp_path, "it").endswith(str(learners))
    assert {file.name for file in hubs.iterdir()} == {file.name for file in learners.iterdir()}
    (weights,) = hubs.glob("*.safetensors")
    assert weights.read_bytes() == (learners / weights.name).read_bytes()
    auto: Any = peft.AutoPeftModelForCausalLM if lora else transformers.AutoModelForCausalLM
    assert torch.equal(auto.from_pretrained(learners, dtype="float32")(TOKENS).logits, model(TOKENS).logits)
    assert transformers.AutoTokenizer.from_pretrained(learners).encode("def f") == it.tokenizer.encode("def f")


def test_a_model_built_from_a_configuration_is_exported_as_a_folder(tmp_path: Path) -> None:
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=2))
    to = tmp_path / "exp"
    assert run_command(["export", trained(tmp_path / "a", torch.nn.Linear(2, 2), None), "--to", str(to)]) == 2
    assert run_command(["export", trained(tmp_path / "b", model, None), "--to", str(to)]) == 0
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
    with_head = torch.nn.ModuleDict({"model": task(folder, "llama").model(3), "value": torch.nn.Linear(2, 1)})
    assert run_command(["export", trained(tmp_path / "a", with_head, None), *options]) == 0
    assert re.search(r" value\.(weight|bias)\b.* --to FILE\.safetensors", capsys.readouterr().err)

    classifier = transformers.AutoModelForSequenceClassification.from_pretrained(folder / "llama", dtype="float32")
    adapted = peft.get_peft_model(classifier, peft.LoraConfig(task_type="SEQ_CLS"))
    assert run_command(["export", trained(tmp_path / "b", adapted, None), "--merge", *options]) == 2
    assert "call merge_and_unload()" in capsys.readouterr().err


def test_the_adapter_of_a_script_is_exported_with_its_head(folder: Path, tmp_path: Path) -> None:
    def classifier() -> Any:
        return transformers.AutoModelForSequenceClassification.from_pretrained(folder / "llama", dtype="float32")

    config = peft.LoraConfig(task_type="SEQ_CLS", r=2, lora_alpha=5, use_dora=True, use_rslora=True, revision="v2")
    model = peft.get_peft_model(classifier(), config, adapter_name="mine")
    made = trained(tmp_path, torch.nn.ModuleDict({"net": model}), None)
    assert run_command(["export", made, "--to", str(tmp_path / "out")]) == 0
    loaded = peft.PeftModel.from_pretrained(classifier(), tmp_path / "out")
    assert loaded.peft_config["default"].revision == "v2"
    torch.testing.assert_close(loaded(TOKENS).logits, model(TOKENS).logits)


def test_an_adapter_is_not_merged_into_a_changed_base(
    folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    it = task(folder, variant(folder, tmp_path / "base"), lora=2)
    made = trained(tmp_path, it.model(0), it.settings)
    transformers.AutoModelForCausalLM.from_config(CONFIGS["llama"]).save_pretrained(tmp_path / "base")
    assert run_command(["export", made, "--merge"]) == 2
    assert_mentions(capsys.readouterr().err, "base model", "base_model.model.model.embed_tokens", "--model")


def test_the_configuration_of_a_different_model_is_refused(folder: Path, tmp_path: Path) -> None:
    made = trained(tmp_path, task(folder, "gpt2").model(0), None)
    assert run_command(["export", made, "--to", str(tmp_path / "out")]) == 2, "only a learner has named its folder"
    assert run_command(["export", made, "--model", str(folder / "llama")]) == 2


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


def test_a_run_begins_with_a_saved_adapter(folder: Path, tmp_path: Path) -> None:
    saved: Any = task(folder, lora=2).model(0)
    trained(tmp_path, saved, None)
    saved.save_pretrained(tmp_path / "adapter")
    with syncer_run(tmp_path) as served:
        served.stop()
        served.start(init=tmp_path / "adapter")
        for alpha, targets, reason in ((9, "", "has lora_alpha=4"), (4, "q_proj", "v_proj.* does not train")):
            wrong = task(folder, lora=2, lora_alpha=alpha, lora_targets=targets).model(1)
            with pytest.raises(Refused, match=reason):
                join(wrong, None, address=served.address, run="run")
        join(model := task(folder, lora=2).model(1), None, address=served.address, run="run").close()
    assert torch.equal(model(TOKENS).logits, saved(TOKENS).logits)

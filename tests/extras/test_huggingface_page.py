"""The commands of docs/huggingface.md, as they stand there, on a small model."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.run.folder import RunFolder, find_run
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from safetensors.torch import load_file
from scripted_syncer import running_broker
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default"), pytest.mark.timeout(600)]

PAGE = (Path(__file__).parents[2] / "docs" / "huggingface.md").read_text("utf-8")
COMMANDS = {
    words[1]: words[1:]
    for line in re.findall(r"^    (diloco .*?)(?: &)?$", PAGE, re.MULTILINE)
    if (words := shlex.split(line))
}
SMALL = {"DILOCO_STEPS": "30", "DILOCO_LEARNERS": "1", "DILOCO_SEQUENCE_LENGTH": "16", "DILOCO_BATCH_SEQUENCES": "2"}


CONFIGS: dict[str, Any] = {
    "gpt2": transformers.GPT2Config(
        vocab_size=256, n_positions=32, n_embd=32, n_layer=1, n_head=1, bos_token_id=None, eos_token_id=None
    ),
    "llama": transformers.LlamaConfig(
        vocab_size=256,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=32,
        tie_word_embeddings=True,
        bos_token_id=None,
        eos_token_id=None,
    ),
}


@pytest.fixture(params=["gpt2"])
def place(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder `model`, which has shards, and the file `text` that the page speaks of."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({character: i for i, character in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    model = transformers.AutoModelForCausalLM.from_config(CONFIGS[request.param])
    model.save_pretrained(tmp_path / "model", max_shard_size="40KB")
    assert (tmp_path / "model" / "model.safetensors.index.json").exists()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(tmp_path / "model")
    (tmp_path / "text").write_text(PAGE * 5, "utf-8")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def started(stack: ExitStack, *command: str, **more: str) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "decoupled_diloco.cli", *command],
        env=os.environ | SMALL | more,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    stack.enter_context(process)
    stack.callback(process.kill)  # first
    return process


def pretrained(name: str) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(name)


@pytest.mark.parametrize("place", CONFIGS, indirect=True)
def test_a_pretrained_model_is_trained_sampled_and_exported(
    place: Path, stack: ExitStack, capfd: pytest.CaptureFixture[str]
) -> None:
    up = started(stack, *COMMANDS["up"])
    said = up.communicate()[0]
    assert up.returncode == 0, said
    assert re.search(r"validation loss +\d\.\d+ nats per byte", said), said
    before = pretrained("model")
    assert_began_with(before, find_run("tuned"))
    assert run_command(COMMANDS["sample"]) == 0
    assert capfd.readouterr().out.startswith("Once upon a time")
    assert run_command(COMMANDS["export"]) == 0
    tokens = transformers.AutoTokenizer.from_pretrained("result")("text", return_tensors="pt")["input_ids"]
    result = pretrained("result")(tokens).logits
    assert not torch.equal(result, before(tokens).logits)
    before.load_state_dict(load_file("runs/tuned/model.safetensors"))
    assert torch.equal(result, before(tokens).logits)


def assert_began_with(model: Any, run: RunFolder) -> None:
    restored = Checkpoints(run.path / "global").restore(run.setup().settings)
    assert restored is not None
    plan, zero = restored.state.plan, load_file(run.path / "global" / "version-0" / "tensors.safetensors")
    local = LocalModel(model, plan)
    for number, part in enumerate(plan.fragments):
        assert torch.equal(zero[f"public.{number}"], local.vector(part))


def test_a_model_of_the_hub_is_fine_tuned_and_not_trained_anew(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At first a new model has a loss of 2.5 nats per byte: all tokens are equally likely to it."""
    (download,) = re.findall(r"^    hf (download .*)$", PAGE, re.MULTILINE)
    stack.callback(shutil.rmtree, tmp_path)  # 2 GB
    monkeypatch.chdir(tmp_path)
    program = Path(sys.executable).with_name("hf")
    hub = subprocess.run(
        [program, *shlex.split(download)],
        env=os.environ | {"NO_COLOR": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    if hub.returncode != 0:
        pytest.skip(f"needs the Hugging Face hub: {hub.stderr.strip().splitlines()[0]}")
    (tmp_path / "text").write_text((Path(__file__).parents[2] / "LICENSE").read_text("utf-8") * 5, "utf-8")
    up = started(stack, *COMMANDS["up"], "--no-evaluator", DILOCO_STEPS="3", DILOCO_SEQUENCE_LENGTH="64")
    said = up.communicate()[0]
    assert up.returncode == 0, said
    log = map(json.loads, find_run("tuned").log("learner-1").read_text().splitlines())
    assert next(row["loss"] for row in log if row["event"] == "training") < 1.7


def test_a_syncer_and_a_learner_that_are_started_by_hand_finish_a_run(place: Path, stack: ExitStack) -> None:
    with running_broker() as address:
        here = {
            name: [word.replace("tcp://127.0.0.1:5560", address) for word in words] for name, words in COMMANDS.items()
        }
        syncer, learner = (started(stack, *here[name]) for name in ("syncer", "learner"))
        said = learner.communicate()[0]
        assert learner.returncode == 0, said
        assert syncer.wait() == 0
    assert (place / "runs" / "far" / "model.safetensors").exists()

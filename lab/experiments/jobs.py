"""Ordinary training jobs for the same-job suite, each at a learning rate that a script's author might choose."""

from __future__ import annotations

import math
import subprocess
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, cast

import torch
from decoupled_diloco.common.config import TaskSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.recipes.task import Batch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss, normalize

from .pretraining_recipe import ADAM_BETAS, MuonWithAdamW, Transformer, text_windows, warmup_stable_decay
from .workloads import ImageClassification

MINILM, ROBERTA, DISTILGPT2 = (
    "sentence-transformers/all-MiniLM-L6-v2",
    "FacebookAI/roberta-base",
    "distilbert/distilgpt2",
)
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
SECTIONS, SUMMARY_TOKENS = 32, 14


def loss_of(model: nn.Module, batch: Batch) -> Tensor:
    output = model(*batch[:-1])
    return cross_entropy(getattr(output, "logits", output).flatten(0, -2), batch[-1].flatten())


class Problem(NamedTuple):
    """A model with its data. The last tensor of a batch holds the targets, and the others are the model's inputs."""

    model: nn.Module
    train: Batch
    held_out: Batch
    loss: Callable[[nn.Module, Batch], Tensor] = loss_of


def linear(fraction: float) -> float:
    """The default of the Hugging Face Trainer, which has no warm-up."""
    return 1 - fraction


def linear_with_warm_up(fraction: float) -> float:
    return min(fraction / 0.05, (1 - fraction) / 0.95)


def cosine_with_warm_up(fraction: float) -> float:
    """The schedule of nanoGPT's CPU example, which decays to a tenth."""
    return fraction / 0.05 if fraction < 0.05 else 0.55 + 0.45 * math.cos(math.pi * (fraction - 0.05) / 0.95)


def cosine_to_zero(fraction: float) -> float:
    """The schedule of LLaMA-Factory's examples."""
    return fraction / 0.1 if fraction < 0.1 else 0.5 + 0.5 * math.cos(math.pi * (fraction - 0.1) / 0.9)


def linear_with_long_warm_up(fraction: float) -> float:
    """The schedule of Unsloth's notebooks, which warm up for 5 of their 60 steps."""
    return min(fraction * 12, (1 - fraction) * 12 / 11)


@dataclass(frozen=True)
class TrainingJob:
    """A script, as it runs on one machine."""

    problem: Callable[[int, Path | None], Problem]
    """Builds the problem with this many training rows, from the global random generator and the suite's text file."""
    steps: int
    batch_size: int
    lr: float
    schedule: Callable[[float], float] = linear
    optimizer: Callable[..., torch.optim.Optimizer] = partial(torch.optim.AdamW, weight_decay=0.0, fused=True)
    accumulation_steps: int = 1
    """The number of micro-batches in `batch_size`."""
    epochs: int = 1
    """The number of passes over the data in `steps`."""
    link_mbit: float = 0.0
    """The rate of each learner's link in Mbit/s, if the job is shared; 0 = no limit."""
    machines: str = ""
    """The learners that have another link, in the format of `diloco plan --machines`."""

    def rate(self, fraction: float) -> float:
        return self.lr * self.schedule(fraction)


@cache
def _packages() -> list[tuple[str, str]]:
    """Return the summary and the section of the Debian packages in the most common sections, in a fixed order."""
    listing = subprocess.getoutput("apt-cache dumpavail")  # noqa: S605 a constant command
    sections = {}
    for paragraph in listing.split("\n\n"):
        fields = dict(line.split(": ", 1) for line in paragraph.splitlines() if ": " in line)
        if {"Description", "Section"} <= fields.keys():
            sections[fields["Description"]] = fields["Section"]
    if len(sections) < 20_000:
        raise SettingError("this job trains on Debian's package index; run `apt-get update` on Debian or Ubuntu first")
    rows, common = sorted(sections.items()), dict(Counter(sections.values()).most_common(SECTIONS))
    Random(0).shuffle(rows)
    return [row for row in rows if row[1] in common]


def _split(model: nn.Module, batch: Batch, held_out: int) -> Problem:
    return Problem(model, tuple(each[held_out:] for each in batch), tuple(each[:held_out] for each in batch))


def _classification(name: str, model: nn.Module, rows: int, held_out: int) -> Problem:
    """Predict a package's section from its summary."""
    from transformers import AutoTokenizer

    summaries, sections = zip(*_packages()[: held_out + rows], strict=True)
    options = {"max_length": SUMMARY_TOKENS, "truncation": True, "padding": "max_length", "return_tensors": "pt"}
    inputs, names = AutoTokenizer.from_pretrained(name)(list(summaries), **options), sorted(set(sections))
    labels = torch.tensor([names.index(section) for section in sections], device="cpu")
    return _split(model, (inputs.input_ids, inputs.attention_mask, labels), held_out)


class _MeanPooled(nn.Module):
    def __init__(self, encoder: Any) -> None:
        super().__init__()
        self.encoder, self.head = encoder, nn.Linear(encoder.config.hidden_size, SECTIONS)

    def forward(self, tokens: Tensor, mask: Tensor) -> Tensor:
        states = self.encoder(tokens, mask).last_hidden_state
        return cast("Tensor", self.head((states * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)))


def _minilm(rows: int, _text: Path | None, *, lora: bool = False) -> Problem:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModel

    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    encoder = AutoModel.from_pretrained(MINILM, num_hidden_layers=3, add_pooling_layer=False, **no_dropout)
    encoder.embeddings.requires_grad_(False)
    if lora:
        encoder = get_peft_model(encoder, LoraConfig(r=8, lora_alpha=16, target_modules=["query", "value", "dense"]))
    return _classification(MINILM, _MeanPooled(encoder), rows, 3000)


def _roberta(rows: int, _text: Path | None) -> Problem:
    from transformers import AutoModelForSequenceClassification

    model = AutoModelForSequenceClassification.from_pretrained(ROBERTA, num_labels=SECTIONS)
    model.roberta.embeddings.requires_grad_(False)
    return _classification(ROBERTA, model, rows, 500)


def _language_model(name: str, rows: int, _text: Path | None, **lora: Any) -> Problem:
    """Fine-tune a pretrained model with LoRA on the packages' summaries."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    adapter, held_out = LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM", **lora), 128
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(name, dtype="float32"), adapter)
    text = "".join(f"{summary} [{section}]\n" for summary, section in _packages()[:2000])
    tokens = AutoTokenizer.from_pretrained(name)(text, return_tensors="pt").input_ids[0]
    windows = tokens.unfold(0, 16, 16)[: held_out + rows]
    return _split(model, (windows[:, :-1], windows[:, 1:]), held_out)


_distilgpt2 = partial(_language_model, DISTILGPT2, fan_in_fan_out=True)
_smollm2 = partial(_language_model, SMOLLM2, target_modules="all-linear")


def _gpt(rows: int, text: Path | None) -> Problem:
    """A character-level model of the size of nanoGPT's CPU example. The last tenth of the text is held out."""
    from transformers import GPT2Config, GPT2LMHeadModel

    context, content = 64, bytearray(text.read_bytes() if text else b"")
    if len(content) < 100_000:
        raise SettingError("the GPT jobs need a text file of at least 100 kB, such as Tiny Shakespeare; pass --data")
    alphabet, tokens = torch.unique(torch.frombuffer(content, dtype=torch.uint8), return_inverse=True)
    sizes = {"vocab_size": len(alphabet), "n_positions": context, "n_embd": 128, "n_layer": 4, "n_head": 4}
    config = GPT2Config(**sizes, activation_function="gelu", resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, use_cache=False)
    train, rest = tokens.tensor_split([len(tokens) * 9 // 10])
    held_out = rest.unfold(0, context + 1, context)[:2000]
    windows = torch.cat([held_out, train.unfold(0, context + 1, 1)[torch.randint(len(train) - context, (rows,))]])
    return _split(GPT2LMHeadModel(config), (windows[:, :-1], windows[:, 1:]), len(held_out))


class _Recurrent(nn.Module):
    def __init__(self, characters: int) -> None:
        super().__init__()
        self.embedding, self.lstm = nn.Embedding(characters, 64), nn.LSTM(64, 128, batch_first=True)
        self.head = nn.Linear(128, characters)

    def forward(self, tokens: Tensor) -> Tensor:
        return cast("Tensor", self.head(self.lstm(self.embedding(tokens))[0]))


def _lstm(rows: int, text: Path | None) -> Problem:
    problem = _gpt(rows, text)
    return problem._replace(model=_Recurrent(cast("Any", problem.model).config.vocab_size))


def _resnet(rows: int, _text: Path | None) -> Problem:
    task, seed = ImageClassification(TaskSettings(batch_sequences=rows)), torch.initial_seed()
    return Problem(task.model(seed), next(task.batches(seed, "all", 1)), task.held_out("B", 4000, 0))


def _noisy(rows: int, _text: Path | None) -> Problem:
    """A classifier that overfits within a few epochs, because 15% of its labels are wrong."""
    held_out = 4000
    inputs = torch.randn(held_out + rows, 128, device="cpu")
    is_wrong = torch.rand(len(inputs), device="cpu") < 0.15
    labels = (inputs.sum(1) > 0) ^ is_wrong
    model = nn.Sequential(nn.Linear(128, 256), nn.ReLU(), nn.Linear(256, 2))
    return _split(model, (inputs, labels.long()), held_out)


def _regression(rows: int, _text: Path | None) -> Problem:
    """The model of the README's example, which is still improving fast when its job ends."""
    held_out = 4000
    inputs = torch.randn(held_out + rows, 16, device="cpu")
    model = nn.Sequential(nn.Linear(16, 512), nn.ReLU(), nn.Linear(512, 1))
    problem = _split(model, (inputs, inputs.square().sum(1, keepdim=True)), held_out)
    return problem._replace(loss=lambda model, batch: mse_loss(model(batch[0]), batch[1]))


def _cnn(rows: int, text: Path | None) -> Problem:
    """Convolutions and a wide dense layer, without normalization."""
    problem = _resnet(rows, text)
    convolutions = nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 3), nn.ReLU(), nn.MaxPool2d(2)
    model = nn.Sequential(*convolutions, nn.Flatten(), nn.LazyLinear(64), nn.ReLU(), nn.Linear(64, 10))
    model(problem.train[0][:1])
    return problem._replace(model=model)


def _contrastive(rows: int, _text: Path | None) -> Problem:
    """Two towers with in-batch negatives, whose loss depends on the size of the batch."""
    held_out = 4000
    latents = torch.randn(held_out + rows, 24, device="cpu")
    projections = torch.randn(2, 24, 64, device="cpu") / 3
    views = tuple(
        torch.tanh(latents @ each) + 0.7 * torch.randn(len(latents), 64, device="cpu") for each in projections
    )
    towers = nn.ModuleList(nn.Sequential(nn.Linear(64, 128), nn.GELU(), nn.Linear(128, 32)) for _ in views)

    def loss(model: Any, batch: Batch) -> Tensor:
        first, second = (normalize(tower(view)) for tower, view in zip(model, batch, strict=True))
        return cross_entropy(20 * first @ second.T, torch.arange(len(first), device="cpu"))

    return _split(towers, views, held_out)._replace(loss=loss)


def _batch_norm(rows: int, text: Path | None) -> Problem:
    """Predict the next character with dense layers and batch norm."""
    if text is None:
        raise SettingError("the norm jobs need a text file, such as Tiny Shakespeare; pass --data")
    held_out = 8000
    context = 6
    characters = torch.frombuffer(bytearray(text.read_bytes()), dtype=torch.uint8).long() % 128
    starts = torch.randperm(len(characters) - context - 1, device="cpu")[: held_out + rows]
    windows = characters[starts[:, None] + torch.arange(context + 1, device="cpu")]
    model = nn.Sequential(
        *(nn.Embedding(128, 16), nn.Flatten()),
        *(nn.Linear(16 * context, 128), nn.BatchNorm1d(128), nn.GELU()),
        *(nn.Linear(128, 128), nn.BatchNorm1d(128), nn.GELU()),
        nn.Linear(128, 128),
    )
    return _split(model, (windows[:, :context], windows[:, context]), held_out)


def _pretraining(rows: int, _text: Path | None, *, width: int = 64) -> Problem:
    """Predict the next byte of Python's standard library. No row is repeated."""
    held_out = 4000
    windows = text_windows()[: held_out + rows]
    if len(windows) < held_out + rows:
        raise SettingError("the pretraining jobs need the source files of the standard library; use another Python")
    return _split(Transformer(width), (windows[:, :-1], windows[:, 1:]), held_out)


def _gpt_optimizer(parameters: list[Tensor]) -> torch.optim.Optimizer:
    groups = [
        {"params": [each for each in parameters if each.ndim >= 2], "weight_decay": 0.1},
        {"params": [each for each in parameters if each.ndim < 2], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, betas=(0.9, 0.99), fused=True)


_MINILM = TrainingJob(_minilm, steps=768, batch_size=8, lr=5e-5)
_LORA = replace(_MINILM, problem=partial(_minilm, lora=True), lr=3e-4)
_GPT = TrainingJob(_gpt, steps=2000, batch_size=12, lr=1e-3, schedule=cosine_with_warm_up, optimizer=_gpt_optimizer)
_ROBERTA = TrainingJob(_roberta, steps=288, batch_size=8, lr=5e-5)
_SGD = partial(torch.optim.SGD, momentum=0.9, weight_decay=5e-4)
_RESNET = TrainingJob(_resnet, steps=1200, batch_size=16, lr=0.1, schedule=linear_with_warm_up, optimizer=_SGD)
_PRETRAINING = TrainingJob(_pretraining, 1200, 64, 0.02, warmup_stable_decay, MuonWithAdamW, accumulation_steps=8)
_PRETRAINING_ADAMW = partial(torch.optim.AdamW, betas=ADAM_BETAS, weight_decay=0.1, fused=True)
JOBS = {
    # These have tuned rates, and about 20 tokens per parameter.
    "pretraining-muon": _PRETRAINING,
    "pretraining-adamw": replace(_PRETRAINING, lr=0.012, optimizer=_PRETRAINING_ADAMW),
    # These have customary rates, or six to eight times as much if their names end in "high".
    "minilm": _MINILM,
    "minilm-high": replace(_MINILM, lr=4e-4),
    "minilm-constant": replace(_MINILM, lr=2e-4, schedule=lambda _: 1.0),
    "lora": _LORA,
    "lora-high": replace(_LORA, lr=2e-3),
    "gpt": _GPT,
    "gpt-high": replace(_GPT, lr=6e-3),
    "distilgpt2-lora": TrainingJob(_distilgpt2, steps=384, batch_size=2, lr=2e-4),
    "resnet": _RESNET,
    "roberta": _ROBERTA,
    "roberta-warm-up": replace(_ROBERTA, schedule=linear_with_warm_up),
    # Like most published quick starts, these take few steps and accumulate gradients.
    "smol-60": TrainingJob(_smollm2, 60, 8, 2e-4, linear_with_long_warm_up, accumulation_steps=4),
    "lora-120": replace(_LORA, steps=120, batch_size=32, lr=1e-3, schedule=cosine_to_zero, accumulation_steps=8),
    "minilm-120": replace(_MINILM, steps=120, batch_size=32, lr=1e-4, accumulation_steps=8),
    "lstm-400": TrainingJob(_lstm, 400, 32, 3e-3, lambda _: 1.0, accumulation_steps=4),
    "resnet-300": replace(_RESNET, steps=300, batch_size=64, accumulation_steps=4),
    "lora-120-constant": replace(_LORA, steps=120, batch_size=32, lr=5e-4, schedule=lambda _: 1.0),
    # These have little data. Alone, their last epoch is their best, but a few more would overfit.
    "minilm-3-epochs": replace(_MINILM, steps=120, batch_size=32, lr=4e-4, epochs=3),
    "noisy-3-epochs": TrainingJob(_noisy, steps=300, batch_size=8, lr=6e-4, epochs=3),
    "noisy-1-epoch": TrainingJob(_noisy, steps=200, batch_size=8, lr=3e-3),
    # Like most scripts in plain PyTorch, these loop over epochs without accumulation.
    "regression": TrainingJob(_regression, 400, 512, 1e-2, epochs=50),
    "cnn-adam": TrainingJob(_cnn, 800, 32, 1e-3, lambda _: 1.0, epochs=4),
    "cnn-sgd": TrainingJob(_cnn, 800, 32, 0.02, lambda _: 1.0, partial(torch.optim.SGD, momentum=0.9), epochs=4),
    "cnn-adadelta": TrainingJob(_cnn, 600, 64, 1.0, lambda done: 0.7 ** int(6 * done), torch.optim.Adadelta, epochs=6),
    # A smaller batch changes the loss of these.
    "contrastive": TrainingJob(_contrastive, 600, 32, 2e-3),
    **{f"norm-{rows}": TrainingJob(_batch_norm, 800, rows, 3e-3) for rows in (8, 16, 32)},
}
JOBS |= {
    f"{name}-no-accumulation": replace(job, accumulation_steps=1)
    for name, job in JOBS.items()
    if job.accumulation_steps > 1
}
JOBS |= {f"{name}-accumulation": replace(JOBS[name], accumulation_steps=4) for name in ("minilm", "lora", "lora-high")}
JOBS |= {
    "pretraining-muon-wide": replace(_PRETRAINING, problem=partial(_pretraining, width=256), steps=600),
    # This link just carries H = 24 if each learner keeps the whole batch.
    "pretraining-muon-slow-link": replace(_PRETRAINING, link_mbit=0.0105),
    # With three learners, this uplink needs an H of about 80.
    "pretraining-muon-thin-uplink": replace(_PRETRAINING, machines="2:up_mbit=0.005"),
}

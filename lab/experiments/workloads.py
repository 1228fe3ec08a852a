"""Workloads and their suites: a single pass over the text, a mixture of experts, image captioning and post-training.

These extend the built-in transformer. The ResNet belongs to the `resnet` jobs of jobs.py.
"""

from __future__ import annotations

import copy
import hashlib
import re
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any, cast

import numpy as np
import torch
from decoupled_diloco.common.config import TaskSettings
from decoupled_diloco.common.errors import MissingLibrary, SettingError
from decoupled_diloco.common.numerics import generator
from decoupled_diloco.common.run.folder import Part
from decoupled_diloco.recipes.task import Batch, DataSet, Size
from decoupled_diloco.recipes.text_task import Bytes, TextTask
from decoupled_diloco.recipes.transformer import Transformer
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, silu

from .methods import Cell, Workload
from .suite_types import Contrast, Suite

IGNORED = -100
"""The target of a position that has no loss, and the default `ignore_index` of `cross_entropy`."""


# --- pretraining ------------------------------------------------------------------------------------------------------
class SinglePass(TextTask, Workload):
    """The text task without repetition: all learners draw from one shuffled queue of non-overlapping windows."""

    _queue: Iterator[Batch] | None = None

    def batches(self, seed: int, name: str, incarnation: int) -> Iterator[Batch]:
        del name, incarnation
        if self._queue is None:
            self._queue = self._shuffled(seed)
        return self._queue

    def _shuffled(self, seed: int) -> Iterator[Batch]:
        text, length, size = self.data.train, self.settings.sequence_length, self.settings.batch_sequences
        starts = generator("train", seed).permutation(np.arange(0, len(text) - length, length))
        for first in range(0, len(starts) - size + 1, size):
            yield self._windows_at(text, starts[first : first + size])
        raise SettingError(f"this run needs over {len(text):,} bytes of training text; give --data more")


# --- mixture of experts -----------------------------------------------------------------------------------------------
EXPERTS, ACTIVE_EXPERTS = 8, 2
BALANCING_WEIGHT = 0.01
"""Weight of each layer's load-balancing loss, as in Switch Transformers (arXiv 2101.03961, section 2.2)."""


class Experts(nn.Module):
    """SwiGLU experts with top-k routing. All are computed and the unused ones masked, which is faster at this size."""

    shares: Tensor
    """Each expert's share of the assignments in the last forward pass."""
    balancing_loss: Tensor
    """Load-balancing loss of the last forward pass: 1 if the router is uniform."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.router = nn.Linear(width, EXPERTS, bias=False)
        self.gate = nn.Linear(width, EXPERTS * width, bias=False)
        self.up = nn.Linear(width, EXPERTS * width, bias=False)
        self.down = nn.Linear(EXPERTS * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        probabilities = self.router(x).softmax(-1)  # [sequences, length, EXPERTS]
        top, chosen = probabilities.topk(ACTIVE_EXPERTS)
        self.shares = chosen.flatten().bincount(minlength=EXPERTS) / chosen.numel()
        self.balancing_loss = EXPERTS * self.shares @ probabilities.mean((0, 1))
        weights = torch.zeros_like(probabilities).scatter(-1, chosen, top / top.sum(-1, keepdim=True))
        hidden = (silu(self.gate(x)) * self.up(x)).unflatten(-1, (EXPERTS, -1))
        return cast("Tensor", self.down((hidden * weights.unsqueeze(-1)).flatten(-2)))


def _expert_layers(model: nn.Module) -> list[Experts]:
    return [module for module in model.modules() if isinstance(module, Experts)]


class MixtureOfExperts(TextTask, Workload):
    """The text task with experts in every block.

    The balancing loss covers one batch: that of all learners in data-parallel training, and otherwise a learner's own.
    """

    def model(self, seed: int) -> nn.Module:
        model = Transformer(self.settings, seed)
        for block in model.blocks:
            block.add_module("mlp", Experts(self.settings.width))
        model.initialize(seed)
        return model

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The balancing loss adds to the gradient but not to the value."""
        loss = super().loss(model, batch)
        balancing = BALANCING_WEIGHT * torch.stack([layer.balancing_loss for layer in _expert_layers(model)]).sum()
        return loss + (balancing - balancing.detach())

    @torch.no_grad()
    def metrics(self, model: nn.Module, seed: int) -> Mapping[str, float]:
        """The highest and lowest load of any expert in any layer on part B, relative to an even load."""
        self.loss(model, self.held_out("B", 256, seed))
        loads = EXPERTS * torch.stack([layer.shares for layer in _expert_layers(model)])
        return {"highest_load": float(loads.max()), "lowest_load": float(loads.min())}


# --- images and text --------------------------------------------------------------------------------------------------
DIGIT_NAMES = (b"zero", b"one", b"two", b"three", b"four", b"five", b"six", b"seven", b"eight", b"nine")
DIGITS, PATCHES, PATCH_PIXELS, CAPTION_BYTES = 3, 7, 8 * 4, 18
PIXEL_NOISE = 0.15
"""Noise and random offsets keep the model from memorizing the 1,197 training images."""


class Captioner(Transformer):
    """The built-in transformer, with image patches as a prefix of the text."""

    def __init__(self, settings: TaskSettings, seed: int) -> None:
        super().__init__(settings, seed)
        self.patches = nn.Sequential(
            nn.Linear(PATCH_PIXELS, 2 * settings.width, bias=False),
            nn.GELU(),
            nn.Linear(2 * settings.width, settings.width, bias=False),
        )
        self.positions = nn.Embedding(PATCHES, settings.width)
        self.initialize(seed)

    def caption(self, patches: Tensor, tokens: Tensor) -> Tensor:
        """Return the logits [images, length, 256] for `patches` [images, PATCHES, PATCH_PIXELS] and their text."""
        prefix = self.patches(patches) + self.positions.weight
        return self.predict(torch.cat([prefix, self.embed(tokens)], dim=1))[:, PATCHES:]


class DigitsTask(TextTask, Workload):
    """Base class of the tasks on scikit-learn's handwritten digits."""

    @cached_property
    def _digits(self) -> Any:
        try:
            from sklearn.datasets import load_digits  # noqa: PLC0415 an optional dependency
        except ImportError as error:
            raise MissingLibrary.of("this suite", "scikit-learn", extra="test-extras") from error
        return load_digits()

    @cached_property
    def data(self) -> DataSet:  # type: ignore[override]
        pixels = self._digits.images.astype(np.uint8).tobytes()
        return DataSet(source="scikit-learn's digits", tokens=len(pixels), sha256=hashlib.sha256(pixels).hexdigest())

    def batches(self, seed: int, name: str, incarnation: int) -> Iterator[Batch]:
        random = generator("train", seed, name, incarnation)
        while True:
            yield self._examples("train", random, self.settings.batch_sequences)

    def held_out(self, part: Part, examples: int, seed: int) -> Batch:
        return self._examples(part, generator("validation", seed, part), examples)

    def _pool(self, part: str) -> Any:
        """Return the indices of the images in "train", "A" or "B"."""
        indices = np.arange(len(self._digits.images))
        return indices[indices % 6 >= 2] if part == "train" else indices["AB".index(part) :: 6]

    @abstractmethod
    def _examples(self, part: str, random: np.random.Generator, count: int) -> Batch: ...


class ImageCaptioning(DigitsTask):
    """Spell out a row of three of scikit-learn's handwritten digits, as in "seven zero four".

    A batch is (patches, inputs, targets), and losses are in nats per byte of the caption.
    """

    def model(self, seed: int) -> nn.Module:
        return Captioner(self.settings, seed)

    def _examples(self, part: str, random: np.random.Generator, count: int) -> Batch:
        pool = self._pool(part)
        images = random.normal(0, PIXEL_NOISE, (count, 8, 4 * PATCHES)).astype(np.float32)
        text = np.zeros((count, CAPTION_BYTES + 1), dtype=np.int64)
        for image, row, chosen in zip(images, text, random.choice(pool, (count, DIGITS)), strict=True):
            offset = random.integers(4 * PATCHES - 8 * DIGITS + 1)
            image[:, offset : offset + 8 * DIGITS] += np.hstack(self._digits.images[chosen]) / 16
            caption = b" ".join(DIGIT_NAMES[digit] for digit in self._digits.target[chosen]) + b"."
            row[1 : len(caption) + 1] = list(caption)
        patches, tokens = torch.from_numpy(images).mT.reshape(count, PATCHES, PATCH_PIXELS), torch.from_numpy(text)
        return patches, tokens[:, :-1], tokens[:, 1:].masked_fill(tokens[:, 1:] == 0, IGNORED)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        patches, inputs, targets = batch
        logits = cast("Captioner", model).caption(patches, inputs)
        return cross_entropy(logits.flatten(0, 1), targets.flatten(), ignore_index=IGNORED)

    @torch.no_grad()
    def metrics(self, model: nn.Module, seed: int) -> Mapping[str, float]:
        """The share of captions on part B without any error, and the loss if each has another caption's image."""
        patches, inputs, targets = self.held_out("B", 1024, seed)
        is_right = (cast("Captioner", model).caption(patches, inputs).argmax(-1) == targets) | (targets == IGNORED)
        return {
            "accuracy": float(is_right.all(1).float().mean()),
            "shuffled_loss": float(self.loss(model, (patches.roll(1, 0), inputs, targets))),
        }


# --- a convolutional network ------------------------------------------------------------------------------------------
CANVAS, CANVAS_NOISE = 12, 0.3


def _convolution(inputs: int, outputs: int, size: int = 3, stride: int = 1) -> nn.Module:
    # Running statistics are not merged by default, so the evaluation uses those of its own batches.
    norm = nn.BatchNorm2d(outputs, track_running_stats=False)
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), norm)


class ResidualBlock(nn.Module):
    """The basic block of arXiv 1512.03385, which halves the resolution and doubles the channels."""

    def __init__(self, inputs: int) -> None:
        super().__init__()
        self.first, self.second = _convolution(inputs, 2 * inputs, stride=2), _convolution(2 * inputs, 2 * inputs)
        self.shortcut = _convolution(inputs, 2 * inputs, size=1, stride=2)

    def forward(self, x: Tensor) -> Tensor:
        return cast("Tensor", (self.second(self.first(x).relu()) + self.shortcut(x)).relu())


class ImageClassification(DigitsTask):
    """A small ResNet, trained by SGD with momentum, recognizes a digit at a random place in a noisy image.

    A batch is (images, labels), and losses are in nats per image.
    """

    def model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            stem, blocks = (_convolution(1, 16), nn.ReLU()), (ResidualBlock(16), ResidualBlock(32))
            return nn.Sequential(*stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), momentum=0.9, weight_decay=5e-4)

    def _examples(self, part: str, random: np.random.Generator, count: int) -> Batch:
        images = random.normal(0, CANVAS_NOISE, (count, 1, CANVAS, CANVAS)).astype(np.float32)
        chosen = random.choice(self._pool(part), count)
        for image, index, (top, left) in zip(images, chosen, random.integers(CANVAS - 7, size=(count, 2)), strict=True):
            image[0, top : top + 8, left : left + 8] += self._digits.images[index] / 16
        return torch.from_numpy(images), torch.from_numpy(self._digits.target[chosen])

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        images, labels = batch
        return cross_entropy(model(images), labels)


# --- post-training ----------------------------------------------------------------------------------------------------
FINE_TUNING_STEPS, FINE_TUNING_LR = 100, 6e-3
"""The rate is the best of four on part A, for weights that one learner pretrained."""
_DOCUMENTED_FUNCTION = re.compile(rb'def (\w{1,24})\(.*\):\n +"""\s*([^"\n]+)')


class Instructions(TextTask):
    """Answer "What does NAME do?" with the first line of that function's docstring. Only the answer has a loss."""

    def _examples(self, text: Bytes) -> Batch:
        length, rows = self.settings.sequence_length, []
        for name, summary in _DOCUMENTED_FUNCTION.findall(text.tobytes()):
            prompt, reply = list(b"What does %s do? " % name), list(summary + b"\n")
            tokens, labels = prompt + reply + [0] * length, [IGNORED] * len(prompt) + reply + [IGNORED] * length
            rows.append((tokens[:length], labels[1 : length + 1]))
        if not rows:
            raise SettingError(f"{self.data.source} has too few Python functions with docstrings; omit --data")
        return torch.tensor(rows, dtype=torch.int64, device="cpu").unbind(1)

    def batches(self, seed: int, name: str, incarnation: int) -> Iterator[Batch]:
        (inputs, targets), random = self._examples(self.data.train), generator("train", seed, name, incarnation)
        while True:
            rows = torch.from_numpy(random.integers(len(inputs), size=self.settings.batch_sequences))
            yield inputs[rows], targets[rows]

    def held_out(self, part: Part, examples: int, seed: int) -> Batch:
        del seed
        return tuple(tensor[:examples] for tensor in self._examples(self.data.held_out[part]))


class PostTraining(TextTask, Workload):
    """Pretrain on the text, and judge the weights by their loss after one fixed fine-tuning on `Instructions`."""

    def evaluate(self, model: nn.Module, part: Part, size: Size, seed: int) -> float:
        task = Instructions(replace(self.settings, inner_lr=FINE_TUNING_LR), self.path)
        tuned = copy.deepcopy(model)
        optimizers, batches = task.optimizers(tuned), task.batches(seed, "fine-tuning", 1)
        for step in range(FINE_TUNING_STEPS):
            task.inner_step(tuned, optimizers, next(batches), fraction=step / FINE_TUNING_STEPS, local_step=step)
        return task.evaluate(tuned, part, size, seed)

    def metrics(self, model: nn.Module, seed: int) -> Mapping[str, float]:
        """The losses on part B before fine-tuning: on the pretraining text, and on the answers."""
        return {
            "pretraining_loss": super().evaluate(model, "B", "full", seed),
            "untuned_loss": Instructions(self.settings, self.path).evaluate(model, "B", "full", seed),
        }


# --- suites -----------------------------------------------------------------------------------------------------------
LEARNERS, STEPS = 4, 300
FAILURES: Mapping[str, Any] = {"absent": 0.2, "absence_seconds": 30.0}
"""Each learner is down for a fifth of the time, for 30 steps on average, and returns without its optimizer state."""
TEXT = TaskSettings(layers=2, width=32, sequence_length=64, batch_sequences=4, inner_lr=0.012)


def _with_and_without_failures(
    name: str, asks: str, workload: type[Workload], task: TaskSettings, columns: tuple[str, ...]
) -> Suite:
    ours = Cell(name="Decoupled", method="decoupled", learners=LEARNERS, steps=STEPS, task=task, workload=workload)
    alone = replace(ours, name="one learner", method="lone", learners=1)
    parallel = replace(ours, name="data-parallel", method="data-parallel")
    ours = replace(ours, rate_from=alone.name)
    failing = replace(ours, name="Decoupled with failures", cluster=FAILURES, equal_tokens=True)
    return Suite(
        name=name,
        asks=asks,
        cells=(alone, parallel, ours, failing),
        contrasts=(
            Contrast(cell=ours.name, against=alone.name, equal="neither"),
            Contrast(cell=ours.name, against=parallel.name, alone=alone.name),
            Contrast(cell=failing.name, against=parallel.name, alone=alone.name, equal="neither"),
            Contrast(cell=failing.name, against=ours.name, equal="merged"),
        ),
        columns=(*columns, "virtual_seconds"),
        core_hours=0.08,
    )


def mixture_of_experts(name: str) -> Suite:
    asks = "Does a mixture of experts train as well, and stay balanced, if each learner balances only its own batch?"
    return _with_and_without_failures(name, asks, MixtureOfExperts, TEXT, ("highest_load", "lowest_load"))


def image_captioning(name: str) -> Suite:
    asks = "Does a model of images and text train as well as with data-parallel?"
    task = replace(TEXT, sequence_length=PATCHES + CAPTION_BYTES, batch_sequences=16)
    return _with_and_without_failures(name, asks, ImageCaptioning, task, ("accuracy", "shuffled_loss"))


def post_training(name: str) -> Suite:
    asks = "Do weights pretrained by each method reach the same loss after the same fine-tuning?"
    return _with_and_without_failures(name, asks, PostTraining, TEXT, ("pretraining_loss", "untuned_loss"))

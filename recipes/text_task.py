"""The built-in task: a byte-level transformer that predicts the next byte of a corpus.

The default corpus is the Python standard library's .py files (about 10 MB, available on every machine). It is split by
the hash of the top-level module or package, so that near-duplicates land in the same part: about 5% form part A, for
tuning, and 5% form part B, for reporting. A user's file or folder is split by position instead: the first 90% of each
file is for training, followed by A and B. A corpus that is too small to split is evaluated on its training data, and is
marked as such.
"""

from __future__ import annotations

import hashlib
import os
import sysconfig
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias, cast

import numpy as np
import numpy.typing as npt

from ..common.errors import SettingError
from ..common.numerics import generator
from ..common.printable import printable
from ..common.run.folder import Part
from .task import Batch, DataSet, Examples, Task, unreadable

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

Bytes: TypeAlias = npt.NDArray[np.uint8]

SKIPPED = {"test", "tests", "encodings", "lib2to3", "idlelib", "site-packages", "dist-packages", "__pycache__"}
"""Folders that the default corpus omits, because they hold tests, generated code or other packages."""
LOCAL_MODULES = ("_sysconfigdata", "sitecustomize", "usercustomize")
"""Modules that the default corpus omits, because each installation of Python generates its own."""
HELD_OUT_ONE_IN = 20
EMBEDDING_LR_FACTOR = 5.0
"""Learning-rate multiplier for the embeddings, head and gains, because each of their rows sees few bytes."""


class TextTask(Task):
    """Trains a small transformer to predict the next byte of a text.

    A batch is (inputs, targets), both int64 [sequences, sequence_length]. Losses are in nats per byte.
    """

    @cached_property
    def data(self) -> Corpus:
        return load_corpus(self.path, self.settings.sequence_length)

    def model(self, seed: int) -> nn.Module:
        from .transformer import Transformer

        return Transformer(self.settings, seed)

    def optimizer(self, model: nn.Module) -> Optimizer:
        """Create AdamW, with weight decay for the blocks' matrices only."""
        import torch

        matrices = self.hidden_matrices(model)
        others = [p for name, p in model.named_parameters() if not name.startswith("blocks.") or p.ndim != 2]
        groups = [
            {"params": matrices, "weight_decay": 0.1},
            {"params": others, "weight_decay": 0.0, "share": EMBEDDING_LR_FACTOR},
        ]
        return torch.optim.AdamW(groups, betas=(0.9, 0.95), fused=True)

    def hidden_matrices(self, model: nn.Module) -> list[Tensor]:
        return [p for name, p in model.named_parameters() if name.startswith("blocks.") and p.ndim == 2]

    def batches(self, seed: int, name: str, incarnation: int) -> Iterator[Batch]:
        """Yield batches of random windows of the training text, forever."""
        random = generator("train", seed, name, incarnation)
        while True:
            yield self._windows(self.data.train, random, self.settings.batch_sequences)

    def examples(self) -> Examples:
        """Cut the training text into consecutive windows for --epochs. The last one may overlap its predecessor."""
        if self.path is None:  # the default text differs between machines
            raise SettingError("a run with --epochs needs --data; pass a file or folder, or start a run with --steps")
        text = self.data.train
        length = self.settings.sequence_length
        starts = np.minimum(np.arange(0, len(text) - 1, length), len(text) - 1 - length)
        return Examples(len(starts), lambda numbers: self._windows_at(text, starts[list(numbers)]))

    def held_out(self, part: Part, examples: int, seed: int) -> Batch:
        return self._windows(self.data.held_out[part], generator("validation", seed, part), examples)

    def _windows(self, text: Bytes, random: np.random.Generator, count: int) -> Batch:
        """Sample windows at random offsets in `text`."""
        return self._windows_at(text, random.integers(0, len(text) - self.settings.sequence_length, size=count))

    def _windows_at(self, text: Bytes, starts: npt.NDArray[np.int64]) -> Batch:
        """Return (inputs, targets) for the windows that begin at `starts`. Each target is the byte after its input."""
        import torch

        length = self.settings.sequence_length
        rows = text[starts[:, None] + np.arange(length + 1)].astype(np.int64)
        return torch.from_numpy(rows[:, :-1].copy()), torch.from_numpy(rows[:, 1:].copy())

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        from torch.nn.functional import cross_entropy

        inputs, targets = batch
        return cross_entropy(model(inputs).flatten(0, 1), targets.flatten())

    def baselines(self, part: Part) -> Mapping[str, float]:
        """Return the losses of uniform, unigram and bigram models, fitted to the training corpus.

        The bigram model is smoothed with the unigram distribution, which has the weight of one count.
        """
        train, held_out = self.data.train, self.data.held_out[part]
        singles = np.bincount(train, minlength=256) + 1.0
        unigram = singles / singles.sum()
        pairs = np.bincount(train[:-1].astype(np.int64) * 256 + train[1:], minlength=65_536).reshape(256, 256)
        bigram = (pairs + unigram) / (pairs.sum(axis=1, keepdims=True) + 1)
        return {
            "uniform": float(np.log(256)),
            "unigram": float(-np.log(unigram[held_out]).mean()),
            "bigram": float(-np.log(bigram[held_out[:-1], held_out[1:]]).mean()),
        }

    def sample(self, model: nn.Module, prompt: str, length: int, seed: int) -> str:
        from .transformer import Transformer, sample

        start = prompt.encode("utf-8", "surrogateescape")
        return (start + sample(cast("Transformer", model), start, length, seed=seed)).decode("utf-8", "replace")


# --- the text --------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, kw_only=True)
class Corpus(DataSet):
    """A text, split into a training part and two held-out parts, each a uint8 array. One byte is one token."""

    train: Bytes
    held_out: Mapping[Part, Bytes]


def load_corpus(path: Path | None, sequence_length: int) -> Corpus:
    """Load the file or folder `path`, or the standard library if it is None.

    Raises SettingError if the corpus is unreadable, or shorter than one sequence plus its last target.
    """
    source = "the standard library" if path is None else printable(str(path))
    try:
        pieces = list(_standard_library() if path is None else _own_text(path))
    except OSError as error:
        raise unreadable(source, error) from error
    train, a, b = (_joined(text for part, text in pieces if part == wanted) for wanted in ("train", "A", "B"))
    needed = sequence_length + 1
    holds_out = min(len(train), len(a), len(b)) >= needed
    if not holds_out:
        train = a = b = _joined(text for _, text in pieces)
    if len(train) < needed:
        raise SettingError(
            f"{source} has {len(train)} bytes, but one sequence of {sequence_length} tokens needs {needed}; use a "
            "larger --data, or lower --sequence-length"
        )
    return Corpus(
        source=source,
        tokens=sum(map(len, (train, a, b) if holds_out else (train,))),
        sha256=_sha256(train, a, b),
        holds_out=holds_out,
        train=train,
        held_out={"A": a, "B": b},
    )


def _sha256(*parts: Bytes) -> str:
    """Return the hex SHA-256 of the parts and their sizes. It is equal on all machines that split the same text."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(len(part).to_bytes(8, "little"))
        digest.update(part.data)
    return digest.hexdigest()


def _joined(texts: Iterable[bytes]) -> Bytes:
    return np.frombuffer(b"".join(texts), dtype=np.uint8)


def _standard_library() -> Iterator[tuple[str, bytes]]:
    """Yield the split ("train", "A" or "B") and the content of each standard library source file, sorted by path."""
    root = Path(sysconfig.get_path("stdlib"))
    for path in files_under(root, SKIPPED):
        inside = path.relative_to(root)
        top = inside.parts[0].removesuffix(".py")
        if path.suffix == ".py" and top.isidentifier() and not top.startswith(LOCAL_MODULES):
            yield _part_of(top), path.read_bytes()


def _part_of(module: str) -> str:
    """Assign a top-level module to the split "train", or the held-out "A" or "B", by a hash of its name."""
    number = int.from_bytes(hashlib.sha256(module.encode()).digest()[:2], "big")
    return {0: "A", 1: "B"}.get(number % HELD_OUT_ONE_IN, "train")


def _own_text(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yield (split, content) for each file of `path`: 90% as "train", and 5% each as the held-out "A" and "B"."""
    if path.exists() and not path.is_dir() and not path.is_file():
        raise SettingError(f"{path} is neither a file nor a folder; check --data")
    for file in files_under(path) if path.is_dir() else [path]:
        text = file.read_bytes()
        a = len(text) - 2 * (len(text) // HELD_OUT_ONE_IN)
        b = len(text) - len(text) // HELD_OUT_ONE_IN
        yield from (("train", text[:a]), ("A", text[a:b]), ("B", text[b:]))


def files_under(root: Path, skipped: Collection[str] = ()) -> list[Path]:
    """Return the regular files under `root`, sorted by path, except hidden ones and those in `skipped` folders."""
    found = []
    for folder, inner, names in os.walk(root, onerror=_give_up):
        inner[:] = [name for name in inner if name not in skipped and not name.startswith(".")]
        found += [Path(folder, name) for name in names if not name.startswith(".")]
    return sorted((path for path in found if path.is_file()), key=lambda path: os.fsencode(path.relative_to(root)))


def _give_up(unreadable: OSError) -> None:
    """Raise the error of a folder that cannot be listed, instead of treating it as empty."""
    raise unreadable

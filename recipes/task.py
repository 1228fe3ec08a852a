"""The Task interface: the model, data, inner step and evaluation that the built-in learner uses.

See docs/method/extending.md to add a task. This module does not import torch, because `diloco up` needs only the data's
hash.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from ..common.config import TaskSettings
from ..common.errors import SettingError
from ..common.run.folder import Part

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

Batch: TypeAlias = "tuple[Tensor, ...]"
"""CPU tensors whose first dimension indexes the examples (sequences)."""
Size: TypeAlias = Literal["small", "full"]
"""How much held-out data an evaluation uses: "small" during training, "full" for the initial and the final model."""

WARM_UP_STEPS = 20
"""Steps over which a learner warms up its learning rate, whenever it joins, while Adam's moments are still noisy."""
CLIP_NORM = 1.0
EVALUATED_TOKENS: Mapping[Size, int] = {"small": 2**13, "full": 2**15}
PASS_TOKENS = 2**12
"""Tokens per forward pass during evaluation: enough to keep a core busy, few enough to fit in its cache."""


@dataclass(frozen=True, kw_only=True)
class DataSet:
    """The origin, size and hash of a task's data, without the data itself."""

    source: str
    """A description of the data, for messages."""
    tokens: int
    """Size of the data; for text, in bytes."""
    sha256: str
    """Hash of the data, with which the run detects whether learners have the same data."""
    holds_out: bool = True
    """False if the dataset is too small to split, in which case evaluation uses the training data."""


@dataclass(frozen=True)
class Examples:
    """The training examples of one epoch, numbered from 0.

    Attributes:
        count: The number of examples.
        batch: Returns the batch of the examples with the given numbers.
    """

    count: int
    batch: Callable[[Sequence[int]], Batch]


@dataclass(frozen=True)
class Task(ABC):
    """Base class for a training task of the built-in learner: a model, its data, its optimizer and its loss.

    A subclass implements `data`, `model`, `optimizer`, `batches`, `held_out` and `loss`. Data is loaded on first use.
    """

    settings: TaskSettings
    path: Path | None = None
    """The data file or folder, or None for the task's default data."""

    @property
    @abstractmethod
    def data(self) -> DataSet:
        """The training data's metadata. Raises SettingError if the data is missing or too small."""

    @abstractmethod
    def model(self, seed: int) -> nn.Module:
        """Create the model. It must depend only on the settings and `seed`, so that all learners start alike."""

    @abstractmethod
    def optimizer(self, model: nn.Module) -> Optimizer:
        """Create the inner optimizer. A parameter group's optional "share" entry multiplies its learning rate."""

    def hidden_matrices(self, model: nn.Module) -> list[Tensor]:
        """Return the 2-D weights that Muon may train, which excludes embeddings and the output layer."""
        del model
        return []

    def optimizers(self, model: nn.Module) -> list[Optimizer]:
        """Return the optimizers that --inner-optimizer selects. Muon takes the hidden matrices from `optimizer()`.

        Raises:
            SettingError: Muon is selected, but PyTorch does not have it or the task has no hidden matrices.
        """
        import torch

        optimizer = self.optimizer(model)
        if self.settings.inner_optimizer != "muon":
            return [optimizer]
        if not hasattr(torch.optim, "Muon"):
            raise SettingError(
                f"--inner-optimizer muon requires PyTorch 2.9 or later, but this machine has {torch.__version__}; "
                "upgrade PyTorch, or start a run with --inner-optimizer adamw"
            )
        hidden = set(self.hidden_matrices(model))
        groups = list[dict[str, Any]]()
        for group in optimizer.param_groups:
            if matrices := [p for p in group["params"] if p in hidden]:
                groups.append({"params": matrices, **{k: group[k] for k in ("weight_decay", "share") if k in group}})
                group["params"] = [p for p in group["params"] if p not in hidden]
        if not groups:
            raise SettingError(
                f"task {self.settings.task} trains no hidden matrices that Muon could "
                "optimize; omit --inner-optimizer muon"
            )
        optimizer.param_groups = [group for group in optimizer.param_groups if group["params"]]
        # Updates as large as AdamW's let both optimizers share one learning rate (arXiv 2502.16982, section 2.2).
        muon = torch.optim.Muon(groups, weight_decay=0.0, adjust_lr_fn="match_rms_adamw")
        return [muon, optimizer] if optimizer.param_groups else [muon]

    @abstractmethod
    def batches(self, seed: int, name: str, incarnation: int) -> Iterator[Batch]:
        """Return an endless iterator of training batches.

        Args:
            seed: The run's seed.
            name: The learner's name. Each name must yield a different stream.
            incarnation: Identifies one start of the learner. Each incarnation must yield a different stream.
        """

    def examples(self) -> Examples:
        """Return the training examples for --epochs, which uses them instead of `batches`.

        All learners with the same data must number them alike.

        Raises:
            SettingError: The examples cannot be counted.
        """
        raise SettingError(f"task {self.settings.task} cannot count its examples; use --steps instead of --epochs")

    @abstractmethod
    def held_out(self, part: Part, examples: int, seed: int) -> Batch:
        """Return `examples` examples from a held-out part. The same arguments must return the same examples."""

    @abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the mean loss over `batch` as a scalar tensor. The batch is already on the model's device."""

    def baselines(self, part: Part) -> Mapping[str, float]:
        """Return the held-out losses of reference models that need no training, by name, for the loss chart."""
        del part
        return {}

    def sample(self, model: nn.Module, prompt: str, length: int, seed: int) -> str:
        """Return `prompt` followed by `length` generated tokens.

        Raises:
            SettingError: This task does not generate text.
        """
        del model, prompt, length, seed
        raise SettingError(
            f"a model of task {self.settings.task} does not generate text; use `diloco export` to save the model to a "
            "file"
        )

    def tokens(self, batch: Batch) -> int:
        return len(batch[0]) * self.settings.sequence_length

    def inner_step(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        batch: Batch,
        *,
        fraction: float,
        local_step: int,
        warm_up_steps: float = WARM_UP_STEPS,
    ) -> float:
        """Take one step with each optimizer.

        Args:
            model: The model to train.
            optimizers: The result of `optimizers`.
            batch: The step's batch, on the CPU.
            fraction: The completed fraction of the run's global steps, from 0 to 1. With --epochs, it is that of the
                learning rate's decay, which the run may delay.
            local_step: The learner's own step count, from 0.
            warm_up_steps: The length of the learning rate's warm-up.

        Returns:
            The loss before the step.
        """
        import torch

        for optimizer in optimizers:
            optimizer.zero_grad()
        device = next(model.parameters()).device
        loss = self.loss(model, tuple(tensor.to(device) for tensor in batch))
        torch.autograd.backward(loss)
        torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
        rate = self.settings.inner_lr * schedule(fraction, local_step, warm_up_steps)
        for optimizer in optimizers:
            for group in optimizer.param_groups:
                group["lr"] = rate * group.get("share", 1.0)
            optimizer.step()
        return float(loss.detach())

    def evaluate(self, model: nn.Module, part: Part, size: Size, seed: int) -> float:
        """Return the mean loss on fixed examples of a held-out part. Leaves the model in evaluation mode."""
        import torch

        length = self.settings.sequence_length
        device = next(model.parameters()).device
        held_out = self.held_out(part, max(1, EVALUATED_TOKENS[size] // length), seed)
        rows = max(1, PASS_TOKENS // length)
        total = 0.0
        model.eval()
        with torch.no_grad():
            for first in range(0, len(held_out[0]), rows):
                batch = tuple(tensor[first : first + rows].to(device) for tensor in held_out)
                total += float(self.loss(model, batch)) * len(batch[0])
        return total / len(held_out[0])


def schedule(fraction: float, local_step: int, warm_up_steps: float = WARM_UP_STEPS) -> float:
    """Return the learning rate as a fraction of its peak: a warm-up, then linear decay to zero at the run's end.

    The decay follows `fraction`, the completed share of the run. The warm-up follows the learner's own `local_step`.
    """
    return max(0.0, min(1.0 - fraction, (local_step + 1) / warm_up_steps))


def check_exists(path: Path | None) -> None:
    """Raise SettingError if `path` does not exist. This check is cheap enough to run before waiting for a run."""
    if path is None:
        return
    try:
        path.stat()
    except OSError as error:
        raise unreadable(str(path), error) from error


def unreadable(source: str, error: OSError) -> SettingError:
    return SettingError(f"cannot read {source}: {error.strerror or error}; pass a file or folder to --data")

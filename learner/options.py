"""The groups of options that join() takes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from ..common.errors import SettingError
from ..common.tensors.fragments import MergeKind
from .model.local_tensors import Patterns


@dataclass(frozen=True, kw_only=True)
class DataOptions:
    """How a learner's training data relates to that of the others. Pass it to join() as `data`.

    Args:
        private: Whether this learner has its own dataset, as with `--private-data`. By default, all learners draw from
            one dataset and share the job, and deltas are weighted by their tokens. If True, deltas are weighted by the
            job's `dataset_size`, or equally without one, and the starting learner with the largest dataset sets the
            run's length (see docs/train/sites.md).
        hash: Identifies the dataset, for example by its SHA-256. If the job has a `dataset_size`, learners with
            different hashes are weighted like private sites, and do not share the job.

    Examples:
        ```python
        join(model, optimizer, job=job, data=DataOptions(private=True))
        ```
    """

    private: bool = False
    hash: str = ""

    def __post_init__(self) -> None:
        _check_flag("private", self.private)


@dataclass(frozen=True, kw_only=True)
class TensorOptions:
    """Which of the model's tensors are synchronized, and how. Pass it to join() as `tensors`.

    All options except `masters` must be the same on all learners.

    Args:
        local: Name patterns of the parameters and buffers that stay at this site, as with `--local`. They are never
            sent or overwritten, and their shapes may differ between learners. Only the script's own checkpoints
            contain them (see docs/train/sites.md).
        masters: Maps the name of a bf16 or f16 parameter to the f32 tensor that the optimizer updates in its place.
        merge: Maps a parameter name to its merge method, in place of the one that is inferred from the model: "mean",
            "rda", "hidden", "experts" or "lora" (see docs/method/merge.md). Map a buffer's name to "mean" to average
            a buffer that the run would treat as a constant.
        send_frozen: By default, each learner loads the large frozen parameters (the base model) itself, and the run
            only compares their hashes. If True, the first learner sends them to the run, which forwards them and
            includes them in its model file.

    Examples:
        ```python
        join(model, optimizer, tensors=TensorOptions(local=["classifier.*", "*.running_*"]))
        ```
    """

    local: Patterns | None = None
    masters: Mapping[str, Tensor] | None = None
    merge: Mapping[str, MergeKind] | None = None
    send_frozen: bool = False

    def __post_init__(self) -> None:
        _check_flag("send_frozen", self.send_frozen)


def _check_flag(name: str, value: object) -> None:
    if value not in (True, False):  # such as "false" in --join-options, which would count as true
        raise SettingError(f"{name} must be true or false, without quotes, not {value!r}")

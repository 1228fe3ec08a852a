"""Warns about buffers that describe a site's own data, such as a scaler's mean, but that the run makes equal."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from ...common.net.messages import Who
from ...common.printable import first_names
from ...common.tensors.flat_vectors import views
from ..model.local_model import LocalModel
from ..model.tensors import is_opaque, own_part
from ..state.mailbox import Arrival, Joined
from .model_warnings import ModelWarnings

MAX_ELEMENTS = 2**16
"""Buffers with more elements, such as masks and codebooks, are not checked for differences from the run's values."""
TOLERANCE = 0.1
TOLERANCE_ON_SHARED_DATA = 0.5
"""Warn if a buffer of this learner differs from the run's by more than this fraction of its magnitude.

TOLERANCE applies to private data. On shared data the limit is higher, because differences are mostly seed noise.
"""
NEGLIGIBLE = 0.1
"""Lower limit of the denominator in the relative difference of two buffers. Values near zero differ by chance."""
WIDE_SHIFT = 0.25
SHIFTED_MERGES = 3
"""Warn if batch norm statistics are WIDE_SHIFT standard deviations from the run's in SHIFTED_MERGES merges in a row."""
_DIFFER = (
    "buffers differ widely between this site and the others ({names}), but the run gives all sites the same values, "
    "which may fit none of them. If they describe each site's own data, start a new run in which all learners pass "
    "tensors=TensorOptions(local={patterns}) to join() or attach(), or with --local '{option}'"
)


class SiteBufferCheck:
    """Warns if this learner's buffers, such as batch norm statistics, differ so much from the run's that they should
    stay local. Create it before the join loads the run's model.

    Reading a buffer waits for the device. So merges are checked only if the sites are known to differ: their data is
    private, or they keep other tensors local.
    """

    def __init__(
        self, who: Who, local_model: LocalModel, joined: Joined, warnings: ModelWarnings, *, shared_data: bool
    ) -> None:
        self._who = who
        self._local_model = local_model
        self._warnings = warnings
        self._local = [pattern for pattern in joined.plan.layout.provenance.local.split(", ") if pattern]
        self._checks_merges = not shared_data or bool(self._local)
        self._tolerance = TOLERANCE_ON_SHARED_DATA if shared_data else TOLERANCE
        self._shifted = Counter[str]()
        self._reported: set[str] = set()
        # On shared data, a late joiner's buffers differ from the run's only because those have been trained.
        is_comparable = not shared_data or not any(public.version for public in joined.public)
        self._before_join = {
            name: values for name, values in self._buffers().items() if is_comparable and _is_set(name, values)
        }

    def joined(self) -> None:
        """Warn about buffers that the join has changed widely. Call it once the run's model is loaded."""
        before, self._before_join = self._before_join, {}
        after = self._buffers() if before else {}
        self._report([name for name in before if _distance(before[name], after[name]) > self._tolerance])

    def before_adoption(self, arrivals: Sequence[Arrival]) -> None:
        """Before the merged fragments in `arrivals` are loaded, warn if local buffers differ widely from theirs."""
        for arrival in arrivals if self._checks_merges else ():
            fragment = self._local_model.plan.fragments[arrival.fragment]
            public = arrival.public
            if fragment.is_averaged and len(public.contributors) > 1 and public.part_of(self._who) is not None:
                names = [span.tensor.name for span in fragment.spans]
                own = dict(zip(names, map(_on_host, self._local_model.sources(fragment)), strict=True))
                merged = dict(zip(names, map(_on_host, views(fragment, public.vector)), strict=True))
                self._report([name for name in names if self._differs(name, own, merged)])

    def _differs(self, name: str, own: Mapping[str, Tensor], merged: Mapping[str, Tensor]) -> bool:
        variance = name.replace("running_mean", "running_var")
        if not _is_statistic(name):
            # The merge removes a constant's difference at once, so there is no second chance to see it.
            return 0 < own[name].numel() <= MAX_ELEMENTS and _distance(own[name], merged[name]) > self._tolerance
        if name == variance or variance not in own:
            return False  # variances are judged together with their means
        is_shifted = _shift(own[name], own[variance], merged[name], merged[variance]) > WIDE_SHIFT
        self._shifted[name] = self._shifted[name] + 1 if is_shifted else 0
        return self._shifted[name] >= SHIFTED_MERGES

    def _buffers(self) -> dict[str, Tensor]:
        self._local_model.find_buffers()
        return {
            entry.name: _on_host(own_part(entry.tensor))
            for entry in self._local_model.all_entries
            if entry.kind in ("buffer", "averaged") and not (entry.is_local or is_opaque(entry.tensor))
            if entry.tensor.is_floating_point() and 0 < entry.tensor.numel() <= MAX_ELEMENTS
        }

    def _report(self, names: Sequence[str]) -> None:
        if new_patterns := {_pattern_for(name) for name in names} - self._reported:
            self._reported |= new_patterns
            patterns = [*self._local, *sorted(self._reported)]
            message = _DIFFER.format(names=first_names(names), patterns=patterns, option=",".join(patterns))
            self._warnings.warn("buffers_differ", message)


def _is_statistic(name: str) -> bool:
    return name.endswith(("running_mean", "running_var"))


def _pattern_for(name: str) -> str:
    return "*.running_*" if _is_statistic(name) and "." in name else name


def _is_set(name: str, values: Tensor) -> bool:
    """Return whether the script seems to have filled a buffer: it is not all 0, all 1, or a running statistic."""
    return not (_is_statistic(name) or bool((values == 0).all()) or bool((values == 1).all()))


def _on_host(tensor: Tensor) -> Tensor:
    return tensor.to("cpu", copy=True).float().reshape(-1)


def _distance(own: Tensor, other: Tensor) -> float:
    """Return the relative difference of two vectors. They are sorted, so that two random draws look alike."""
    scale = max(_rms(own), _rms(other), NEGLIGIBLE)
    return _rms(own.sort().values - other.sort().values) / scale


def _shift(mean: Tensor, variance: Tensor, other_mean: Tensor, other_variance: Tensor) -> float:
    """Return by how much activations change if they are normalized with the other statistics, in units of their spread.

    All arguments have the shape [channels].
    """
    deviation, other_deviation = (variance + 1e-5).sqrt(), (other_variance + 1e-5).sqrt()
    return _rms(torch.hypot(mean - other_mean, deviation - other_deviation) / other_deviation)


def _rms(values: Tensor) -> float:
    return float(values.square().mean().sqrt())

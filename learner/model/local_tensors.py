"""Selects the tensors that stay at their site: the run neither sends nor overwrites them.

Typical choices are a site's own head (FedPer, arXiv 1912.00818) and its normalization layers (FedBN, arXiv 2102.07623).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase

from ...common.errors import SettingError
from ...common.tensors.fragments import MAX_SUMMARY_LENGTH
from .tensors import TensorEntry

Patterns = str | Iterable[str]


def local_patterns(local: Patterns | None) -> list[str]:
    """Return `TensorOptions.local` as a sorted list. Raises SettingError."""
    given = [] if local is None else [local] if isinstance(local, str) or not isinstance(local, Iterable) else [*local]
    if not all(isinstance(each, str) and each.isprintable() for each in given):
        raise SettingError("local must be a list of name patterns, such as ['classifier.*', '*.running_*']")
    if len(", ".join(given)) > MAX_SUMMARY_LENGTH:
        raise SettingError("the patterns in local are too long; combine them with * wildcards")
    return sorted(set(given))


def mark_local(entries: Sequence[TensorEntry], patterns: Sequence[str]) -> None:
    """Set `is_local` on matching entries. Raises SettingError if a pattern is unused, or no parameter stays shared."""
    for pattern in patterns:
        if not (matches := _matches(entries, pattern)):
            raise SettingError(f"the local pattern {pattern!r} matches no tensor; {_suggestion(entries, pattern)}")
        for entry in matches:
            entry.is_local = True
    trainable = [entry for entry in entries if entry.kind == "trainable" and entry.tensor.numel()]
    if trainable and all(entry.is_local for entry in trainable):
        raise SettingError(
            f"local={list(patterns)} matches every trainable parameter, so the learners would share nothing; use "
            "narrower patterns"
        )


def _matches(entries: Sequence[TensorEntry], pattern: str) -> list[TensorEntry]:
    """Return the entries that match `pattern` themselves, or belong to a module that does."""

    def is_match(name: str) -> bool:
        return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")

    return [entry for entry in entries if any(map(is_match, (*entry.names, *entry.given_names)))]


def _suggestion(entries: Sequence[TensorEntry], pattern: str) -> str:
    if nested := _matches(entries, f"*.{pattern}"):  # peft and Lightning put the model inside another module
        return f"did you mean '*.{pattern}', which matches {nested[0].name}?"
    names = [entry.name for entry in entries]
    example = get_close_matches(pattern, names, n=1, cutoff=0.0)
    return f"patterns apply to the names in the model's state_dict, such as {', '.join(example)}"

"""Compare the learners' inventories and select the copy of each fragment to continue from. No I/O.

No single learner is trusted over the others: every disagreement requires a strict majority.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from ...common.config import RunSettings, TaskSettings
from ...common.errors import Malformed, SettingError
from ...common.net.messages import Hello, Inventory
from ...common.run.folder import Setup
from ...common.tensors.digests import FULL_DIGEST_EVERY
from ...common.tensors.fragments import Plan
from ..protocol.admission import layout_of, model_difference, plan_for

EPOCH_SLACK = 1000
"""One learner may know of this many more epochs than any other."""
_CHOOSE = "leave out the learners that you do not trust with --exclude NAME"


class Copy(NamedTuple):
    version: int
    version_digest: str
    content_digest: str


@dataclass(frozen=True, eq=False)
class Witness:
    """A learner with a valid, complete inventory."""

    hello: Hello
    inventory: Inventory
    setup: Setup
    plan: Plan
    copies: tuple[Copy, ...]

    @property
    def name(self) -> str:
        return self.hello.name

    @classmethod
    def of(cls, hello: Hello, inventory: Inventory) -> Witness:
        """Validate a learner's Hello and Inventory. Raises Malformed or SettingError if they are inconsistent."""
        settings = RunSettings.from_map(inventory.settings)
        task = TaskSettings.from_map(inventory.task) if inventory.task else None
        copies = tuple(Copy(*row) for row in inventory.copies)
        if settings.run != hello.run or not 0 < len(inventory.merged) == len(copies) - 1 or copies[-1].version:
            raise Malformed("field", "the inventory does not describe this run")
        if not all(merged <= mark <= inventory.tokens for merged, mark in inventory.merged):
            raise Malformed("field", "more tokens merged than trained on")
        if any(c.version % FULL_DIGEST_EVERY == 0 and c.version_digest != c.content_digest for c in copies):
            raise Malformed("digest", "a fragment does not match the digest that the syncer published")
        layout = layout_of(hello).with_static_dtypes(inventory.static_dtypes)
        layout = replace(layout, provenance=replace(layout.provenance, weights_id=inventory.weights_id))
        plan = plan_for(layout, settings)
        if plan.digest != inventory.plan_digest or len(inventory.merged) != plan.P:
            raise Malformed("layout", "the model does not match the plan")
        return cls(hello, inventory, Setup(settings=settings, task=task, data_hash=inventory.data_hash), plan, copies)


@dataclass(frozen=True)
class Decision:
    """The state from which the run continues."""

    witnesses: Sequence[Witness]
    """The learners that were not outvoted. The first one provides the settings and the layout."""
    outvoted: Mapping[str, str]
    """Name -> what that learner disagrees on."""
    copies: Sequence[Copy]
    """One copy per fragment, followed by one for the static tensors."""
    epoch: int
    t: int
    chosen_sync_every: int = 0

    def holders(self, part: int) -> list[Witness]:
        return [witness for witness in self.witnesses if witness.copies[part] == self.copies[part]]

    def warnings(self) -> list[str]:
        found = [
            f"{name} was ignored: it disagrees with the majority on {what}" for name, what in self.outvoted.items()
        ]
        fragments = range(len(self.copies) - 1)
        for witness in self.witnesses:
            if alone := [p for p in fragments if self.holders(p) == [witness]]:
                found.append(f"fragments {alone} come from {witness.name}, and no other learner could confirm them")
            if ahead := [p for p in fragments if witness.copies[p].version > self.copies[p].version]:
                found.append(f"the last update of fragments {ahead} was dropped, because only {witness.name} has it")
        return found


def decide(witnesses: Sequence[Witness]) -> Decision:
    """Select the state to continue from. Raises SettingError if the learners disagree without a majority."""
    trusted, outvoted = sorted(witnesses, key=lambda witness: witness.name), dict[str, str]()

    def vote(voters: Sequence[Witness], key: Callable[[Witness], Hashable], what: str) -> None:
        camps = _camps(voters, key)
        if 2 * len(camps[0]) <= len(voters):
            raise SettingError(f"the learners disagree on {what}: {' against '.join(map(_names, camps))}; {_CHOOSE}")
        for witness in (witness for camp in camps[1:] for witness in camp):
            trusted.remove(witness)
            outvoted[witness.name] = what

    vote(trusted, _run_key, "the run's settings or model")
    # Bases in different dtypes are compatible without being equal, so look for the one that admits the most learners.
    bases = [camp[0] for camp in _camps(trusted, lambda w: (w.plan.layout, w.hello.adapter_config))]
    layout = min(bases, key=lambda w: sum(bool(model_difference(w.plan.layout, o.hello)) for o in trusted)).plan.layout
    vote(trusted, lambda witness: model_difference(layout, witness.hello) and witness.name, "the base model")
    parts = range(len(trusted[0].copies))
    polls = [
        (p, {witness: witness.copies[p] for witness in camp})
        for p in parts
        for camp in _camps(trusted, {witness: witness.copies[p].version for witness in trusted}.__getitem__)
    ]
    for p, ballots in sorted(polls, key=lambda poll: -len(poll[1])):  # large polls may settle the ties of small ones
        if voters := [w for w, copy in ballots.items() if copy.content_digest and w.name not in outvoted]:
            vote(voters, ballots.__getitem__, "the static tensors" if p == parts[-1] else f"fragment {p}")
    trusted.sort(key=lambda witness: witness.plan.layout is not layout)
    settings = trusted[0].setup.settings
    agreeing = _camps(trusted, lambda witness: witness.inventory.chosen_sync_every)[0]
    # Without a majority, the syncer measures the links and chooses again.
    chosen = agreeing[0].inventory.chosen_sync_every if 2 * len(agreeing) > len(trusted) else 0
    chosen = chosen if settings.adapts else 0
    cycle = chosen or settings.initial_sync_every
    decision = Decision(
        trusted,
        outvoted,
        [_select(trusted, p) for p in parts],
        _highest((witness.inventory.epoch for witness in trusted), EPOCH_SLACK),
        min(settings.steps, _highest((witness.inventory.t for witness in trusted), 2 * cycle)),
        chosen,
    )
    if len(trusted) > 1 and len(parts) > 2 and all(len(decision.holders(p)) == 1 for p in parts[:-1]):
        raise SettingError(f"{_names(trusted)} have no version of any fragment in common; {_CHOOSE}")
    return decision


def _select(witnesses: Sequence[Witness], part: int) -> Copy:
    """The newest copy that two learners hold, or else the newest. A crash leaves learners at most one version apart."""
    camps = _camps((w for w in witnesses if w.copies[part].content_digest), lambda witness: witness.copies[part])
    if not camps:
        raise SettingError("no learner has kept the run's static tensors; restore the storage, or start a new run")
    camps.sort(key=lambda camp: -camp[0].copies[part].version)
    copies = [camp[0].copies[part] for camp in camps]
    if len(camps[0]) > 1 or len(camps) == 1:
        return copies[0]
    if copies[0].version > copies[1].version + 1:
        raise SettingError(
            f"only {camps[0][0].name} has version {copies[0].version} of fragment {part}, and the other learners have "
            f"at most version {copies[1].version}; {_CHOOSE}"
        )
    return copies[1] if len(camps[1]) > 1 else copies[0]


def _run_key(witness: Witness) -> str:
    names = ("settings", "task", "data_hash", "starters", "plan_digest", "static_dtypes")
    values = [witness.hello.fingerprint, *(getattr(witness.inventory, name) for name in names)]
    return json.dumps(values, sort_keys=True)


def _camps(witnesses: Iterable[Witness], key: Callable[[Witness], Hashable]) -> list[list[Witness]]:
    """Group by `key`, largest group first."""
    groups = defaultdict(list)
    for witness in witnesses:
        groups[key(witness)].append(witness)
    return sorted(groups.values(), key=len, reverse=True)


def _highest(values: Iterable[int], slack: int) -> int:
    """The highest value, unless it exceeds all others by more than `slack`."""
    top = sorted(values)[-2:]
    return top[-1] if top[-1] <= top[0] + slack else top[0]


def _names(witnesses: Iterable[Witness]) -> str:
    return ", ".join(witness.name for witness in witnesses)

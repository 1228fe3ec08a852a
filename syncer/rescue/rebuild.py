"""The I/O of a rescue: checks that one is needed, collects the model, and writes storage from which a syncer starts.

Nothing in the storage changes until the whole model is verified. An interrupted rescue can be repeated.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import torch
from torch import Tensor

from ...common.config import SyncerConfig
from ...common.errors import LogDamaged, Malformed, PeerLost, SettingError
from ...common.log import get_logger
from ...common.net.messages import LearnerHeartbeat
from ...common.registry.registry import Registry
from ...common.run.folder import CHECKPOINT, VERSION_ZERO, Setup
from ..model import spill
from ..model.global_model import GlobalModel
from ..protocol.admission import COPIES
from ..protocol.coordinator import Coordinator
from ..protocol.fragment_store import FragmentStore
from ..protocol.start_gate import run_length
from ..protocol.write_ahead import WriteAhead
from ..storage import lease, run_setup
from ..storage.backend import PROBE, Storage, open_storage, reported
from ..storage.catalog import BEST
from ..storage.checkpoint import BUFFERS, RESULTS, Checkpoints
from ..storage.log import PREFIX
from ..transport import Transport
from .core import RescueCore
from .vote import Decision

log = get_logger("syncer")

ARCHIVE = "before-rescue-"
_RUN_FILES = (PREFIX, CHECKPOINT, f"{VERSION_ZERO}/", BUFFERS, RESULTS, BEST)
POLL_SECONDS = 0.1


def rebuild(config: SyncerConfig, exclude: Collection[str], timeout_seconds: float) -> Setup:
    """Rebuild a run's storage from its learners, and return the run's settings.

    Args:
        config: Of its run settings, only the run's name is used.
        exclude: Learners to ignore.
        timeout_seconds: How long to wait for the broker, for the learners, and for each chunk.

    Raises:
        SettingError: The run needs no rescue, the storage is unusable, or the learners disagree.
        PeerLost: No learner delivered the model.
    """
    torch.set_num_threads(1)
    run = config.settings.run
    spill.configure(config.directory, config.memory_gb, stopped=lambda: True)  # a full disk ends the rescue
    with reported(open_storage(config.storage_location)) as storage, ExitStack() as stack:
        checkpoints = Checkpoints(storage)
        stored = _stored_setup(checkpoints, run)
        watch = lease.LeaseWatch(checkpoints.log, config.directory, config.lease_seconds)
        versions = _recoverable_versions(checkpoints, watch, stored)
        storage.probe(is_shared=bool(config.storage))
        with closing(Registry(config.redis, run, log)) as registry:
            epoch = max(registry.stored_epoch(), watch.record.epoch if watch.record else 0)
            if any(version > versions[p] for p, version in registry.stored_versions().items() if p < len(versions)):
                versions = ()
        transport = stack.enter_context(closing(Transport(config.broker, run, lambda *_: None, config.key)))
        _await_broker(transport, timeout_seconds)
        core = RescueCore(run, exclude, timeout_seconds, time.monotonic(), versions)
        decision, model = _collect(core, transport, config, stored)
        for message in decision.warnings():
            log.warning("rescue_warning", message=message)
        old = _archive(storage, 4 * 4 * model.plan.parameters + len(model.static))
        checkpoints = Checkpoints(storage)  # the old instance remembers the damaged run's checkpoint
        epoch = checkpoints.log.start_over(above=max(epoch, decision.epoch), after=watch.last)
        held = lease.Lease(checkpoints.log, config.directory, config.lease_seconds, log.warning)
        try:
            for key in old:
                storage.delete(key)
            run_setup.write_setup(storage, decision.witnesses[0].setup)
            checkpoints.write_version_zero(model)
            rows = bookkeeping(decision, core.heartbeat, epoch, has_keys=config.key is not None)
            rows["log_position"] = checkpoints.log.position
            checkpoints.save(model.snapshot(), rows)
        finally:
            held.release()
        for reset in core.resets():
            transport.send(reset)
    log.info("rescued", step=decision.t, learners=",".join(witness.name for witness in decision.witnesses))
    return decision.witnesses[0].setup


def _stored_setup(checkpoints: Checkpoints, run: str) -> Setup | None:
    """Return the settings of what is left in the storage. Raises SettingError if it belongs to something else."""
    storage, stored = checkpoints.storage, None
    own = (*_RUN_FILES, ARCHIVE, PROBE, run_setup.KEY, lease.KEY, lease.LOCK)
    with suppress(SettingError):  # damaged
        stored = run_setup.read_setup(storage)
    if stored is not None and stored.settings.run != run:
        raise SettingError(f"{storage} holds run {stored.settings.run}, not {run}; check --run, --dir and --storage")
    if stored is None and (other := [key for key in storage.list("") if not key.startswith(own)]):
        raise SettingError(
            f"{storage} holds other files, such as {other[0]}; set --storage to an empty folder or prefix"
        )
    return stored if checkpoints.is_seeded() else None  # a syncer that found nothing may have written its defaults


def _recoverable_versions(checkpoints: Checkpoints, watch: lease.LeaseWatch, stored: Setup | None) -> Sequence[int]:
    """Try an ordinary recovery, read-only. Returns () if it fails. Raises SettingError if there is a live leader."""
    try:
        holder = watch.live_holder()
    except LogDamaged:
        return ()
    if holder is not None:
        raise SettingError(f"the run has a live syncer ({holder}); if that syncer has lost its storage, stop it first")
    try:
        if stored is None or (restored := checkpoints.restore(stored.settings)) is None:
            return ()
        position = restored.bookkeeping["log_position"] if restored.bookkeeping else 0
        checkpoints.log.check_end(position)
        entries = ((entry.number, entry.records) for entry in checkpoints.log.read(position))
        WriteAhead().replay(FragmentStore(restored.state, 0), restored.bookkeeping, entries)
    except SettingError as error:
        log.info("storage_damaged", message=str(error).partition(";")[0])
        return ()
    return restored.state.versions


def _await_broker(transport: Transport, timeout_seconds: float) -> None:
    deadline = time.monotonic() + timeout_seconds
    while not transport.proven:
        if time.monotonic() >= deadline:
            raise PeerLost(transport.problem[1])
        transport.wait(POLL_SECONDS)


def _collect(
    core: RescueCore, transport: Transport, config: SyncerConfig, stored: Setup | None
) -> tuple[Decision, GlobalModel]:
    vectors, static = dict[int, Tensor](), b""
    decision: Decision | None = None
    log.info("rescue_started", run=config.settings.run, broker=config.broker)
    while decision is None or not core.is_complete:
        transport.wait(POLL_SECONDS)
        try:
            for message in transport.receive():
                core.receive(message, time.monotonic())
            for survey in core.tick(time.monotonic()):
                transport.send(survey)
        finally:
            while core.warnings:
                log.warning("rescue_warning", message=core.warnings.pop(0))
        if core.decision is None:
            continue
        plan, setup = core.decision.witnesses[0].plan, core.decision.witnesses[0].setup
        if decision is None:
            if stored is not None and stored.with_length(setup.settings.steps) != setup:
                raise SettingError(
                    f"{config.storage_location} holds a run with different settings than the learners have; use "
                    "an empty --dir or --storage"
                )
            spill.check_capacity(plan, COPIES + bool(setup.settings.outer_momentum), config.directory, config.memory_gb)
        decision = core.decision
        while core.verified:
            part, content = core.verified.pop(0)
            if part == plan.static_index:
                static = bytes(content)
            else:
                vectors[part] = spill.keep(torch.frombuffer(content, dtype=torch.float32))
                log.info("fragment_rescued", fragment=part, of=plan.P, copies=len(decision.holders(part)))
    try:
        model = GlobalModel.from_version_zero(plan, setup.settings, [vectors[p] for p in range(plan.P)], static)
    except Malformed as error:
        raise SettingError(
            f"the learners' model is unusable ({error}); retry with --exclude to leave out a learner"
        ) from error
    versions = tuple(copy.version for copy in decision.copies[:-1])
    return decision, GlobalModel(plan, setup.settings, replace(model.snapshot(), versions=versions), static)


def _archive(storage: Storage, most_bytes: int) -> list[str]:
    """Copy what is left of the run to where no syncer reads or deletes it. Returns the keys of the originals."""
    keys = [key for key in storage.list("") if key.startswith(_RUN_FILES)]
    folder = f"{ARCHIVE}{datetime.now(UTC):%Y%m%d-%H%M%S-%f}"
    if keys:
        for key in (*keys, *storage.list(run_setup.KEY)):
            with closing(storage.download(key)) as chunks:
                storage.upload(f"{folder}/{key}", chunks, most_bytes)
        log.info("storage_archived", folder=f"{storage}/{folder}", files=len(keys))
    return keys


def bookkeeping(
    decision: Decision, heartbeat: Mapping[str, LearnerHeartbeat], epoch: int, *, has_keys: bool = False
) -> dict[str, Any]:
    """Return a checkpoint's bookkeeping, with the schedule, members and ledger as the learners remember them."""
    witnesses, first, copies = decision.witnesses, decision.witnesses[0], decision.copies[:-1]
    settings, sizes = first.setup.settings, [fragment.parameters for fragment in first.plan.fragments]
    coordinator = Coordinator(settings, sizes, epoch, versions=[copy.version for copy in copies])
    rounds, starters = coordinator.rounds, first.inventory.starters
    rounds.t, rounds.slot = decision.t, sum(rounds.versions)
    coordinator.metrics.record_step(decision.t, live=0)
    for witness in witnesses:
        who = witness.hello.who
        member = rounds.join(*who, 0.0)
        if witness.inventory.pacer == who:
            rounds.pacer = member
        if witness.name in heartbeat:
            rounds.members.counters.report(heartbeat[witness.name])
        rounds.ledger.report(who, witness.inventory.tokens)
        for p, (merged, mark) in enumerate(witness.inventory.merged):
            rounds.ledger.merge(who, p, mark - merged, mark)
    if starters:
        length = run_length([first.hello, *(witness.hello for witness in witnesses)])
        rounds.set_length(settings.steps, starters, length.passes_per_step(starters), limits_pace=has_keys)
    if H := decision.chosen_sync_every:
        description = f"synchronizing every {H} steps, as before the run was rescued"
        rounds.reschedule(H, max(0, rounds.slot - 1), rounds.t, description)
    elif not starters:  # the slot is the clock of a timed run, and restarts may have skipped some
        steps_between, taken = rounds.schedule.steps_between, decision.t - settings.start_step
        rounds.slot = min(max(rounds.slot, int(taken / steps_between)), math.ceil((taken + 1) / steps_between))
    reasons = [witness.inventory.ended_early for witness in witnesses if witness.inventory.ended_early]
    if decision.t >= settings.steps:
        rounds.end(0.0)
    elif 2 * len(reasons) > len(witnesses):
        rounds.end(0.0, reasons[0])
    digests = [copy.version_digest for copy in copies]
    return {"phase": rounds.state, "epoch": epoch, "digests": digests, **coordinator.bookkeeping()}

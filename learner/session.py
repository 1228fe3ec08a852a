"""Public API of a training script: join(), and the Session whose step() is called after each optimizer step.

At each step boundary, the training thread counts the step, adopts the fragments that have arrived, and captures the
fragments that the syncer has called for. It waits for the network only after its last step.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any, Self, cast

import torch
from torch import Tensor, nn

from ..common.config import COPY_VARIABLE, RunSettings, TaskSettings
from ..common.errors import DilocoError, Diverged, LimitReached, Orphaned, SettingError
from ..common.log import get_logger
from ..common.net.messages import FINGERPRINTED_BATCHES, Call
from ..common.process import outcome
from ..common.process.signals import is_killed_by_sigterm, on_first_sigterm
from ..common.run.folder import Setup
from ..common.tensors.device import LeadLimit
from ..common.tensors.fragments import MergeKind, Plan
from .arguments import resolve_target, with_leading_address
from .checks.loaded_weights import LoadedWeights
from .checks.owner import Owner
from .checks.step_checks import StepChecks
from .checks.training_checks import AdoptionCheck, LossWatch, heal_moments, moments_of
from .exchange import ModelExchange
from .journal import LearnerJournal
from .length import announce_length, fingerprint, script_length
from .mesh.join import Mesh
from .mesh.mailboxes import MeshMailbox
from .mesh.topology import DataSplit, data_split, learner_group, name_in_job
from .mesh.uneven_inputs import leave_join_blocks, on_inputs_exhausted
from .model.base import provenance_of, with_base
from .model.layout import BufferChoice, inventory, live_buffers
from .model.local_model import LocalModel, outside_inference_mode
from .model.optimizer_groups import Optimizers, as_list
from .model.static_tensor_changes import StaticTensorWatch, own_statistics
from .model.training_state import OptimizerState, rng_state, set_rng_state, unwrapped
from .net.connect import connect
from .net.link import SessionLink
from .open_sessions import open_sessions
from .orphan import save_global_model
from .protocol.heartbeat import HURRY_SECONDS
from .state.counters import Counters, token_count
from .state.mailbox import Boundary, Joined, TrainingStatus
from .state.timing import Progress, StepTimer

log = get_logger("learner")

RAMP_STEPS = 20
"""Inner steps over which a learner that joined without optimizer moments warms up its learning rate."""
FORGIVEN_AFTER_STEPS = 100
"""A learner has diverged if it produces non-finite values again within this many steps of a reset."""
STALE_STEPS, STALE_SHARE = 1000, 0.1
"""A saved state is stale once its age, minus one checkpoint interval, exceeds both this many steps and this fraction of
the run."""
_REPLACED = (
    "these frozen parameters and buffers differed from the run's and were overwritten; load learner-specific values, "
    "such as an EMA teacher, after join()"
)
_DISCARDED = (
    "this model appears to have held loaded or trained weights, and join() replaced them with the run's. That is "
    "expected when a learner resumes; to train from your weights instead, start a new run with this learner first"
)
_LOCAL_BUFFERS = (
    "buffers are not merged: each learner keeps its own, and the final model gets those of one learner; "
    "join(buffers='mean') averages them"
)
_OUT_OF_MEMORY = (
    "{} ran out of device memory while exchanging a fragment, which takes {:,.0f} MB; it has left, and the run "
    "continues. Lower the batch size, or start a run with more --fragments"
)
_EARLY = (
    "left before the run finished, so the model holds local weights; to get the final model, train until "
    "session.step() returns False, or call session.finish() when the data runs out"
)
_NO_RIGHT = (
    "this learner may not end the run, so the run continues; end it with `diloco stop {run}`, or grant the permission "
    "with `diloco keys new --may-stop` (on a broker without keys, set DILOCO_MAY_STOP=1 for this learner)"
)
IDLE_SECONDS = 0.02
"""Interval at which a learner answers calls while it waits for the final model."""
GRACE_SECONDS = 3.0
"""Extra time that close() may take after its upload deadline, to let the sockets linger."""


@with_leading_address
@outcome.records_errors
@outside_inference_mode
def join(
    model: nn.Module,
    optimizer: Optimizers,
    *,
    address: str | Sequence[str] | None = None,
    name: str | None = None,
    run: str = "",
    masters: Mapping[str, Tensor] | None = None,
    merge: Mapping[str, MergeKind] | None = None,
    buffers: BufferChoice = "local",
    send_frozen: bool = False,
    base: str | None = None,
    steps: int | None = None,
    epochs: float | None = None,
    steps_per_epoch: float | None = None,
    shared_data: bool = True,
    dataset_size: int | None = None,
    data_hash: str = "",
    key: Path | str | None = None,
    join_timeout_seconds: float = 60.0,
    orphan_timeout_seconds: float = 600.0,
    leave_on_sigterm: bool = False,
    notice_seconds: float = 25.0,
    directory: Path | str | None = None,
    tape: Path | str | None = None,
    public_device: torch.device | str = "cpu",
    process_group: torch.distributed.ProcessGroup | None = None,
) -> Session:
    """Join a run and load its global weights into `model`.

    Call this function once, in the training process, before the training loop. It blocks until the weights have
    arrived. The process then acts as a learner (arXiv 2604.21428, section 3): it trains independently and exchanges
    fragments of the model with the syncer in the background. The processes of an initialized torch.distributed group
    form one learner (see docs/mesh.md): each process calls join() and then step(), with its own token count.

    An open session of this thread with the same model or name is closed first. In a notebook, a session is also closed
    if the cell that joined fails, is interrupted, or joins again (see docs/running.md).

    Args:
        model: The module to train, with at most 100,000 tensors.
        optimizer: The optimizer, or a sequence of optimizers. Their groups must contain exactly the trainable
            parameters. An optimizer that is created later for the same parameters is detected. If None, every call
            to step() counts as a step.
        address: The broker's address, tcp://HOST:PORT. Defaults to DILOCO_BROKER, which `diloco up -- COMMAND` sets.
            With several addresses (a list or a comma-separated string), the learner uses the leading syncer's broker.
            The address may also be passed first: `join(address, model, optimizer)`.
        name: The learner's name, [a-z0-9-]. Defaults to DILOCO_NAME, or else to the key's name, the host name and
            four random characters.
        run: The run's name. Defaults to DILOCO_RUN, the key's run, or else the only run on the broker.
        masters: Maps the name of a bf16 or f16 parameter to the f32 tensor that the optimizer updates in its place.
        merge: Maps a parameter name to its merge method, in place of the one that is inferred from the model: "mean",
            "rda", "hidden", "experts" or "lora" (see docs/concepts/merge.md). Must be the same on all learners.
        buffers: With "local", each learner keeps its own buffers. With "mean", all learners adopt the weighted mean
            of each persistent f32, bf16 or f16 buffer, such as BatchNorm statistics. Must be the same on all learners.
        send_frozen: By default, each learner loads the large frozen parameters (the base model) itself, and the run
            only compares their hashes. If True, the first learner sends them to the run, which forwards them and
            includes them in its model file. Must be the same on all learners.
        base: The base model's hub name or path, recorded in the model file. Defaults to the model's `name_or_path`.
        steps: The number of optimizer steps that the script would take alone. A run without --steps takes its length
            from its first learner; `session.progress.steps` is the length that applies. See docs/run-length.md.
        epochs: The number of epochs in `steps`. Pass it only if the script's length is given in epochs.
        steps_per_epoch: Optimizer steps in one epoch. Used to report passes over the data, and with `epochs` in place
            of `steps`.
        shared_data: Whether all learners draw from one dataset. If True, `epochs` counts their passes together, and
            deltas are weighted by their tokens. If False, they are weighted by `dataset_size`, and the starting learner
            with the largest dataset sets the run's length.
        dataset_size: The size of this learner's training set, in any unit that all learners use, such as rows. Learners
            with private data that give no size have equal weights.
        data_hash: SHA-256 of the dataset, if the run checks it. With `dataset_size`, learners of different hashes are
            weighted like private sites.
        key: Path to a key file, if the broker requires one (see `diloco keys new`). Defaults to DILOCO_KEY.
        join_timeout_seconds: Seconds to wait without progress before raising PeerLost.
        orphan_timeout_seconds: Seconds to train without a syncer heartbeat before step() raises Orphaned.
        leave_on_sigterm: If True, SIGTERM makes the next step() return False, so that the loop ends and close()
            uploads the unmerged work. A handler that is already installed is still called. A second SIGTERM exits
            immediately, unless it arrives within 2 s of the first. Requires the main thread. If False, a script under
            `diloco up` or `diloco learner` that has no handler uploads its work too, and step() raises SystemExit(143).
        notice_seconds: Seconds that close() may spend uploading unmerged work. With `leave_on_sigterm`, the time is
            measured from the signal.
        directory: Where step() saves the global model before raising Orphaned. Defaults to the working directory.
        tape: Directory for this learner's event tape (see docs/tapes.md). By default, no tape is written.
        public_device: Where to keep the copy of the global model: "cpu", or the model's CUDA device. On the device it
            takes 4 bytes per parameter, and only encoded differences cross the bus.
        process_group: The ranks that form this learner. Defaults to all ranks of torch.distributed.

    Returns:
        The session. Use it as a context manager, or call its close() method.

    Raises:
        SettingError: An argument or the model is invalid.
        Refused: The syncer or the broker rejected this learner.
        PeerLost: The broker or the syncer did not respond within `join_timeout_seconds`.
        LimitReached: The process has reached its limit on sockets or threads.

    Examples:
        ```python
        with decoupled_diloco.join(model, optimizer) as session:
            for inputs, targets in batches:
                lr = peak * decay(session.progress.fraction) * session.ramp
                loss = train_one_step(model, optimizer, inputs, targets, lr)
                if not session.step(tokens=targets.numel(), loss=loss):
                    break
        # the model holds the final global weights
        ```
    """
    group = learner_group(process_group)
    mesh = None if group is None else Mesh(group, join_timeout_seconds)
    try:
        target = resolve_target(address, run, name, key)
        if process_group is not None and name is None and target.name is not None:
            target = target._replace(name=name_in_job(target.name, process_group))
        if leave_on_sigterm and threading.current_thread() is not threading.main_thread():
            raise SettingError("only the main thread can handle signals; call join() there or omit leave_on_sigterm")
        length = script_length(steps, epochs, steps_per_epoch, shared_data=shared_data, dataset_size=dataset_size)
        entries = with_base(model, inventory(model, optimizer, masters, merge, buffers), send_frozen=send_frozen)
        split = data_split(model, group)
    except DilocoError as error:
        raise error if mesh is None else mesh.refuse(error) from None
    address, run, name, key = target = open_sessions.make_room(model, target, is_named=name is not None)
    loaded = LoadedWeights(model, entries, in_mesh=mesh is not None)
    link, joined = (connect if mesh is None else mesh.connect)(
        entries,
        address,
        run=run,
        name=name,
        key=key,
        initial_model=lambda plan: LocalModel(model, plan, masters),
        provenance=provenance_of(model, base, loaded.id),
        data_hash=data_hash,
        length=length,
        public_device=public_device,
        join_timeout_seconds=join_timeout_seconds,
        orphan_timeout_seconds=orphan_timeout_seconds,
        notice_seconds=notice_seconds,
        directory=None if directory is None else Path(directory),
        tape=None if tape is None else Path(tape),
    )
    try:
        session = Session(link, joined, LocalModel(model, joined.plan, masters, link.me.public_device), optimizer)
    except BaseException as error:
        common = link.mailbox.refuse(error) if isinstance(error, DilocoError) else None
        link.leave("failed", HURRY_SECONDS)
        if common is not None:
            raise common from error.__cause__
        raise
    open_sessions.add(session, session._abandon, model, target)  # noqa: SLF001
    # No warning for a late joiner that loaded the run's initial checkpoint: it loses nothing.
    is_superseded = any(session.versions) and loaded.id == joined.weights_id
    if (mesh is None or mesh.rank == 0) and not is_superseded and (first := loaded.first_replaced()):
        log.warning("weights_replaced", learner=session.name, first=first, message=_DISCARDED)
    if group is not None:
        session._span(group, split)  # noqa: SLF001
    if (live := live_buffers(entries)) and (mesh is None or mesh.rank == 0):
        log.info("buffers_stay_local", buffers=len(live), first=live[0], message=_LOCAL_BUFFERS)
    if link.mailbox.heartbeat is not None:  # in a mesh, only on rank 0
        announce_length(session.name, length, link.mailbox.heartbeat)
    # Under our own launchers, SIGTERM would kill the script and its unmerged work. It still exits, but uploads first.
    is_launched = COPY_VARIABLE in os.environ or outcome.VARIABLE in os.environ
    session._exits_if_preempted = is_launched and not leave_on_sigterm and is_killed_by_sigterm()  # noqa: SLF001
    if leave_on_sigterm or session._exits_if_preempted:  # noqa: SLF001
        session._restore_sigterm = on_first_sigterm(lambda: link.mailbox.preempt(link.now()))  # noqa: SLF001
    return session


class Session:
    """One learner's membership in a run, from join() to close(). Created by join().

    Use a session only from the thread that called join().

    Attributes:
        name: The learner's name.
        run: The run's name.
        settings: The run's settings, as sent by the syncer.
        data_seed: A seed from 0 to 2^32 - 1 for the order of this learner's training data. Random at each join,
            and the same on all ranks of the learner.
        data_rank: This process's data-parallel rank within the learner. Tensor-parallel ranks share one value.
        data_world_size: The number of distinct batches that the learner's ranks train on in each step.
        may_stop: Whether this learner is permitted to end the run (see stop_run()).
        preempted: Whether step() returned False because of SIGTERM (see `leave_on_sigterm`).
        finished: Whether the run has finished and the model holds the final global weights.
    """

    def __init__(self, link: SessionLink, joined: Joined, local_model: LocalModel, optimizer: Optimizers) -> None:
        self.name, self.incarnation, self.run = link.me.name, link.me.incarnation, link.me.run
        self.plan: Plan = joined.plan
        self.settings: RunSettings = joined.settings
        self.task: TaskSettings | None = joined.task
        self.data_seed = link.me.incarnation % 2**32
        self.data_rank, self.data_world_size = 0, 1
        self._group: torch.distributed.ProcessGroup | None = None
        self.finished = self.preempted = False
        outcome.record(outcome.UNFINISHED)
        self._restore_sigterm: Callable[[], None] = lambda: None
        self._owner = Owner(f"session of {self.name}")
        self._link, self._mailbox, self._local_model = link, link.mailbox, local_model
        self._journal = LearnerJournal(link.config.tape, link.me, joined)
        self._counters = Counters(link.me.who, joined.plan.P)
        self._exchange = ModelExchange(link.mailbox, joined, local_model, self._counters)
        self._losses, self._lead = LossWatch(), LeadLimit(local_model.devices)
        self._batches: tuple[int, ...] = ()
        self._without_moments = joined.t > 0 and not any(moments_of(o) for o in as_list(optimizer))
        self._closed = self._swapped = self._resetting = False
        self._restored_steps, self._checkpoint_step, self._has_idle_ranks = 0, joined.t, False
        self._abandoned_because = ""
        self._reset_at: int | None = None
        self._shown: tuple[int, tuple[int, ...]] | None = None
        """Global step and versions of the last global_weights(), until the next step."""
        self._exits_if_preempted = False
        adoption = AdoptionCheck(max(local_model.sources(self.plan.fragments[0]), key=Tensor.numel))
        own = () if self._mailbox.final else own_statistics(local_model)
        if own:
            log.info("statistics_kept", learner=self.name, buffers=len(own), first=own[0])
        if replaced := self._exchange.begin(joined, own):
            # With a pretrained base, the other frozen parameters were loaded too. Without one, they may be random.
            frozen = {spec.name for spec in self.plan.layout.static if spec.kind == "frozen"}
            is_pretrained = self.plan.layout.base or link.me.layout.provenance.base
            report = log.warning if is_pretrained and replaced[0] in frozen else log.info
            report("static_from_run", learner=self.name, tensors=len(replaced), first=replaced[0], message=_REPLACED)
        self._static_tensors = StaticTensorWatch(local_model)
        self._checks = StepChecks(
            self.name, local_model, optimizer, self._link.now(), in_mid_run=joined.t > 0, adoption=adoption
        )
        pending = self._mailbox.boundary()  # merges since the welcome
        self.may_stop = pending.may_stop
        if not self._conclude(pending):
            self._adopt(pending)
            self._journal.boundary(self._counters.now, pending.arrivals, reset=pending.reset)
        adoption.adopted()
        self._checks.steps.end_call()
        self._timer = StepTimer(self._link.now())
        self._report_status()

    # --- public ---------------------------------------------------------------------------------------------------
    @outcome.records_errors
    @outside_inference_mode
    def step(self, tokens: int, loss: float | Tensor | None = None, *, batch: Tensor | None = None) -> bool:
        """Record an optimizer step and exchange fragments with the run. Call it after each optimizer step.

        If the optimizer has not stepped since the previous call (after a micro-batch, or when a gradient scaler skipped
        the step), the call does not count as a step. The tokens of micro-batches count toward the step that applies
        their gradients.

        Args:
            tokens: The number of tokens (or samples) trained on since the last call, 0 or more.
            loss: The step's loss, as a float or a one-element tensor. It is reported to the run and used to detect
                divergence early. A tensor on an accelerator is read asynchronously.
            batch: A tensor that identifies the batch, such as the input ids. Checksums of the first 32 batches are sent
                to the syncer, which warns if two learners, or a learner and its restart, train on the same batches.

        Returns:
            True while the run continues. False once it has finished; the model then holds the final global weights.
            With `leave_on_sigterm`, also False after SIGTERM; `preempted` is then True.
            If the run's first learner declared a length, the last call blocks until the final weights arrive.

        Raises:
            SettingError: An argument is invalid, or the set of trained parameters changed after join().
            Diverged: The loss or the parameters are non-finite again after a reset to the global weights.
            Orphaned: No syncer heartbeat arrived within the orphan timeout. The global model has been saved.
            LimitReached: The device has no memory for a copy of a fragment. The session is closed.
            Refused: Another learner took this name while this one was unreachable.
            PeerLost: Another rank stopped answering, or the run was replaced and this learner must restart.
            DilocoError: The session is closed, its network thread failed, or the caller is a different process or
                thread.
        """
        self._check_open("step()")
        if self.finished:  # the run finished before join() or before this call: undo any training since then
            self._exchange.conclude(self._exchange.public)
            self._checks.called_after_end()
            return False
        self._lead.wait()  # before the clock is read: this is part of the inner step
        now = self._link.now()
        try:
            self._owner.check_thread("step()")
            if batch is not None and len(self._batches) < FINGERPRINTED_BATCHES:
                self._batches += (fingerprint(batch),)
            before = self._counters.now.tokens + self._checks.steps.pending.count
            counted = self._checks.begin_call(token_count(tokens, before), now)
            finite = self._losses.take(loss)
        except DilocoError as error:
            raise self._mailbox.refuse(error) from None
        self._timer.enter(now, stepped=counted is not None)
        pending = self._mailbox.boundary(counted, finite=finite)
        try:
            self._take(pending)
        except torch.OutOfMemoryError as error:
            self.close("failed")  # a fragment may be half written, so this learner must not upload anything more
            megabytes = 4e-6 * max(fragment.length for fragment in self.plan.fragments)
            raise LimitReached(_OUT_OF_MEMORY.format(self.name, megabytes)) from error
        if self.local_steps == 2 and self._link.me.length and self._link.me.length.steps:
            self._link.wake()  # report the first step time now: a short run may be over before the next heartbeat
        self._timer.leave(self._link.now())
        if pending.is_over:
            self._await_end(has_data=True)
        self._exit_if_preempted()
        return not (self.finished or self.preempted)

    def log(self, metrics: Mapping[str, float | Tensor] | None = None, /, **values: float | Tensor) -> None:
        """Report metrics, such as an evaluation loss, to the run's dashboard, Prometheus and TensorBoard.

        Values are recorded at the current global step and sent in the background: the newest value of each name, at
        most once per second. This method never waits for the network, and it ignores an invalid name or value with a
        warning. Any thread may call it. In a mesh, only the values of the learner's first rank are sent.

        Log the validation loss as `eval_loss` or `val_loss`, inside global_weights() or right after it. The syncer then
        keeps the weights with the lowest value, for `diloco export --best`.

        Once a learner has called log(), even without values, the syncer of a finished run waits for it to close its
        session (for 30 s at most), so that an evaluation of the final model is recorded too.

        Args:
            metrics: Values by name, for names that are not identifiers, such as "val/loss".
            **values: Numbers or one-element tensors; reading a tensor synchronizes its device. NaN and infinity are
                recorded as missing. A name has up to 64 characters; any other than letters, digits and `_./@-` are
                replaced by `_`. A run can have 64 names.

        Examples:
            ```python
            with session.global_weights():
                session.log(eval_loss=evaluate(model))
            ```
        """
        if not self._owner.here:  # a lock may have been held at the fork
            return
        pending = self._mailbox.metrics
        if not isinstance(metrics, Mapping | None):
            pending.warn(type(metrics).__name__, "values need names, as in session.log(eval_loss=0.5)")
        elif not self._closed:
            step, versions = self._shown or (self._mailbox.progress(self._link.now()).step, self.versions)
            pending.put({**(metrics or {}), **values}, step, versions)
        else:
            for name in (*(metrics or ()), *values):
                pending.warn(str(name), "the session is closed; call log() before close()")

    @outcome.records_errors
    @outside_inference_mode
    def finish(self) -> bool:
        """Report that this learner is out of data, wait for the run to finish, and load the final global weights.

        The learner's remaining work is merged while it waits. The run finishes early once all of its learners are out
        of data. If step() has already returned False, this method returns immediately, so it is safe to call after any
        training loop.

        Returns:
            True if the model holds the final weights; False if the learner was preempted first.

        Raises:
            DilocoError: Any of the errors that step() raises.
        """
        self._check_open("finish()")
        self._owner.check_thread("finish()")
        if self._group is not None:
            leave_join_blocks()
        return self._finish()

    def _finish(self) -> bool:
        if self.finished:
            self._exchange.conclude(self._exchange.public)
        elif not self.preempted:
            self._mailbox.agree_to_finish()
            log.info("waiting_for_final_model", learner=self.name, local_steps=self.local_steps)
            self._await_end(has_data=False)
        self._exit_if_preempted()
        return self.finished

    def _exit_if_preempted(self) -> None:
        """End a script that did not ask to handle SIGTERM. It would mistake a return from step() for the run's end."""
        # `preempted` stays False if the run finished at the same time, but that signal must end the script too.
        is_signalled_at_the_end = self.finished and self._mailbox.preempted_at is not None
        if self._exits_if_preempted and (self.preempted or is_signalled_at_the_end):
            self.close()
            raise SystemExit(128 + signal.SIGTERM)

    @outcome.records_errors
    def stop_run(self) -> bool:
        """End the run for all learners, for example to stop early, and load the final global weights.

        Requires a key that was created with `--may-stop` or, on a broker without keys, DILOCO_MAY_STOP=1. `diloco up`
        grants this permission to its first learner.

        Returns:
            True if the model holds the final weights. False if this learner lacks the permission or was preempted; call
            close() to leave the run.

        Raises:
            DilocoError: Any of the errors that step() raises.
        """
        self._check_open("stop_run()")
        self._owner.check_thread("stop_run()")
        if not (self.finished or self.preempted):
            if not self.may_stop:
                log.warning("stop_not_allowed", learner=self.name, message=_NO_RIGHT.format(run=self.run))
                return False
            if self._mailbox.preempted_at is None:
                self._mailbox.request_stop()
        return self._finish()

    @property
    def progress(self) -> Progress:
        """The run's progress: `.step` of `.steps` global steps, and `.fraction` from 0 to 1.

        The value is extrapolated between the syncer's heartbeats. Compute the learning rate from it, so that all
        learners follow the same schedule.
        """
        self._owner.check("progress")
        self._checks.progress_read()
        return self._journal.note_progress(self._mailbox.progress(self._link.now()))

    @property
    def ramp(self) -> float:
        """Warm-up factor for the learning rate, from 0 to 1.

        It is below 1 only during the first 20 steps of a learner that joined mid-run without optimizer state.
        """
        return min(1.0, (self.total_steps + 1) / RAMP_STEPS) if self._without_moments else 1.0

    @property
    def local_steps(self) -> int:
        """The number of inner steps since join()."""
        return self._counters.now.steps

    @property
    def total_steps(self) -> int:
        """The number of inner steps since join(), plus the steps that load_state_dict() restored."""
        return self._restored_steps + self.local_steps

    @property
    def tokens(self) -> int:
        """The number of tokens trained on since join()."""
        return self._counters.now.tokens

    @property
    def versions(self) -> tuple[int, ...]:
        """The adopted version of each fragment."""
        return tuple(public.version for public in self._exchange.public)

    @property
    def run_metrics(self) -> dict[str, float]:
        """What this learner knows about the run, to pass to a logger such as W&B or MLflow.

        The keys are `diloco/step` (the global step), `diloco/merges` and `diloco/tokens` (this learner's). Once a merge
        has arrived, `diloco/contributors` is the mean number of learners in each fragment's last merge, and
        `diloco/participation` is the share of those merges that include this learner.
        """
        self._owner.check("run_metrics")
        step = self._mailbox.progress(self._link.now()).step
        metrics: dict[str, float] = {"step": step, "merges": sum(self.versions), "tokens": self.tokens}
        if merges := [public for public in self._exchange.public if public.contributors]:
            metrics["contributors"] = fmean(len(each.contributors) for each in merges)
            metrics["participation"] = fmean(each.part_of(self._link.me.who) is not None for each in merges)
        return {f"diloco/{name}": value for name, value in metrics.items()}

    def should_checkpoint(self) -> bool:
        """Return True once each time the run passes a multiple of `--checkpoint-every`.

        The syncer writes its checkpoints at the same global steps. Call this method after step(). All ranks of a
        learner get the same result.
        """
        every, step = self.settings.checkpoint_every, self._mailbox.progress(self._link.now()).step
        if not every or self._has_idle_ranks or step // every <= self._checkpoint_step // every:
            return False
        self._checkpoint_step = step
        return True

    @outside_inference_mode
    def state_dict(self) -> dict[str, Any]:
        """Return the learner's local state: optimizer state, random number generators and step count.

        The run's checkpoints do not include this state. The result works with torch.save() and
        torch.distributed.checkpoint, which also accepts the session itself. It references the optimizer's tensors
        without copying them. It contains neither weights nor a data position. This method also works after close().

        Raises:
            SettingError: An optimizer wraps another one, as ZeroRedundancyOptimizer does.
        """
        optimizers = self._optimizer_states()
        return {
            "run": self.run,
            "model": self._link.me.layout.fingerprint,
            "step": self._mailbox.progress(self._link.now()).step,
            "merges": sum(self.versions),
            "total_steps": self.total_steps,
            "ramps": self._without_moments,
            "optimizers": {str(index): each.state_dict() for index, each in enumerate(optimizers)},
            "rng": {self._rank_key: rng_state(self._device)},
        }

    @outside_inference_mode
    def load_state_dict(self, state_dict: Mapping[str, Any]) -> bool:
        """Restore the result of state_dict(). Call it after join() and before the first step.

        The weights, the learning rate and `data_seed` do not change. A completed warm-up (see `ramp`) is not repeated.

        Args:
            state_dict: A state returned by state_dict().

        Returns:
            True if the state was restored. False, with a warning, if it is stale or belongs to a different run, model
            or optimizer.

        Raises:
            SettingError: `state_dict` is not a session state.
        """
        if missing := {"run", "model", "step", "merges", "total_steps", "ramps", "optimizers", "rng"} - {*state_dict}:
            raise SettingError(f"this state has no {min(missing)!r}; pass the result of session.state_dict()")
        if problem := self._problem_with(state_dict):
            log.warning("state_ignored", learner=self.name, message=f"starting without the saved state: {problem}")
            return False
        for index, optimizer in enumerate(self._optimizer_states()):
            optimizer.load_state_dict(state_dict["optimizers"][str(index)])
        if self._rank_key in state_dict["rng"]:
            set_rng_state(state_dict["rng"][self._rank_key], self._device)
        self._restored_steps = state_dict["total_steps"] - self.local_steps
        if self.total_steps:
            self._without_moments = state_dict["ramps"]
        log.info("state_restored", learner=self.name, step=state_dict["step"], total_steps=self.total_steps)
        return True

    @contextmanager
    def global_weights(self) -> Iterator[tuple[int, ...]]:
        """Temporarily load the latest global weights into the model, for example to evaluate them.

        The local weights are restored exactly on exit, from a copy of the trainable parameters in host memory (or on
        `public_device`). Time inside the block counts as neither training nor waiting.

        Yields:
            The version of each fragment.

        Raises:
            DilocoError: The call is nested, follows close(), or comes from a different process or thread.
        """
        self._owner.check("global_weights()")
        self._owner.check_thread("global_weights()")
        if self._closed or self._swapped:
            raise DilocoError(
                f"session of {self.name}: global_weights() {'twice' if self._swapped else 'after close()'}"
            )
        entered = self._link.now()
        public = self._mailbox.newest()
        kept = self._local_model.keep_parameters()
        self._swapped = True
        self._shown = self._mailbox.progress(entered).step, tuple(fragment.version for fragment in public)
        self._checks.steps.before_swap()
        shown = self._link.now()
        try:
            self._local_model.show([fragment.vector for fragment in public])
            yield tuple(fragment.version for fragment in public)
        finally:
            # A process forked inside the block may share the parameters' memory. The block of an abandoned session
            # may exit as late as its garbage collection, when the model belongs to a new session.
            if self._owner.here and not self._abandoned_because:
                hiding = self._link.now()
                self._local_model.put_back(kept)
                self._checks.steps.disregard_writes()
                self._swapped = False
                left = self._link.now()
                self._timer.leave_out(left - entered, ours=shown - entered + left - hiding)

    @outside_inference_mode
    def close(self, reason: str = "left") -> None:
        """Leave the run. Call it at the end, or use the session as a context manager.

        If the run has not finished, this method uploads the unmerged work for up to `notice_seconds`, so call it before
        you load other weights into the model. It returns within a few seconds if the broker or the syncer is
        unreachable. If the run has finished and training changed any buffers, it waits up to 30 s for the syncer to
        receive the buffers of one learner. It has no effect on a closed session or in a forked process.

        Args:
            reason: "left", "stopped", "diverged" or "failed". Only "left" uploads the unmerged work.
        """
        if self._closed or not self._owner.here:
            return
        self._closed = True
        open_sessions.discard(self)
        self._checks.optimizers.close()
        now = self._link.now()
        deadline = now + HURRY_SECONDS
        if reason == "left" and not self.finished:
            pending = self._mailbox.boundary(leaves=True)
            if pending.failure is not None:
                log.warning("left_without_answers", learner=self.name, message=str(pending.failure))
            elif pending.final is None and not self._swapped:
                overwritten = {arrival.fragment for arrival in pending.arrivals}
                calls = tuple(call for call in pending.calls if call.fragment not in overwritten)
                self._journal.boundary(self._counters.now, (), answered=self._answer(calls))
                deadline = (self._mailbox.preempted_at or now) + self._link.config.notice_seconds
                if not (self._resetting or pending.nonfinite):
                    self._exchange.hand_in(deadline, overwritten)
            if self._mailbox.preempted_at is None:
                log.warning("left_before_the_end", learner=self.name, message=_EARLY)
        reason = "finished" if self.finished else reason
        self._journal.close(finished=self.finished)  # first, because the process may be killed while it uploads
        try:
            self._link.leave(reason, max(0.0, deadline - now) + GRACE_SECONDS)
        finally:
            self._restore_sigterm()
        log.info("left", learner=self.name, reason=reason, local_steps=self.local_steps, tokens=self.tokens)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            self.close()
        elif isinstance(error, KeyboardInterrupt | SystemExit | GeneratorExit):
            self.close("stopped")
        elif isinstance(error, Diverged):
            self.close("diverged")
        else:
            # After SIGTERM, the cause is usually a DataLoader whose workers got the signal too. The weights are sound.
            self.close("failed" if self._mailbox.preempted_at is None else "left")

    # --- saved state -------------------------------------------------------------------------------------------------
    @property
    def _rank_key(self) -> str:
        return f"rank-{0 if self._group is None else self._group.rank()}"

    @property
    def _device(self) -> torch.device:
        return next(entry.tensor.device for entry in self._local_model.all_entries if entry.kind == "trainable")

    def _optimizer_states(self) -> list[OptimizerState]:
        optimizers = dict.fromkeys(map(unwrapped, self._checks.optimizers.all))
        return [OptimizerState(each, self._local_model.all_entries) for each in optimizers]

    def _problem_with(self, state: Mapping[str, Any]) -> str:
        """Return why a saved state must not be restored, or an empty string."""
        now, optimizers = self._mailbox.progress(self._link.now()), self._optimizer_states()
        if state["run"] != self.run:
            return f"it belongs to run {state['run']}"
        if state["model"] != self._link.me.layout.fingerprint:
            return "it belongs to a different model"
        if state["merges"] > sum(self.versions):  # unlike steps, versions are not extrapolated
            return "it is ahead of the run, so it probably belongs to an earlier run with the same name"
        if now.step - state["step"] - self.settings.checkpoint_every > max(STALE_STEPS, STALE_SHARE * now.steps):
            return f"it is stale (saved at step {state['step']}, and the run is at step {now.step})"
        if len(state["optimizers"]) != len(optimizers):
            return "it has a different number of optimizers"
        problems = (each.problem_with(state["optimizers"][str(index)]) for index, each in enumerate(optimizers))
        return next(filter(None, problems), "")

    # --- at a step boundary ------------------------------------------------------------------------------------------
    def _check_open(self, call: str) -> None:
        self._owner.check(call)
        if self._abandoned_because:
            raise DilocoError(
                f"session of {self.name} was closed, because {self._abandoned_because}; call join() again"
            )
        if self._closed:
            raise DilocoError(f"session of {self.name}: {call} after close(); call join() again to continue")
        if self._swapped:
            raise DilocoError(f"session of {self.name}: {call} inside global_weights(); leave that block first")

    def _take(self, pending: Boundary, *, is_idle: bool = False) -> None:
        """Count the step, adopt the fragments that have arrived, and answer the syncer's calls."""
        was_resetting, self._has_idle_ranks, self._shown = self._resetting, bool(pending.exhausted), None
        if pending.tokens is not None:
            self._counters.count(pending.tokens)
        if pending.failure is not None:
            self._fail(pending.failure)
        if not self._conclude(pending):
            self._adopt(pending)
            if pending.nonfinite and not was_resetting:
                self._on_nonfinite()
            self._report_status(is_idle=is_idle)
            answered = self._answer(pending.calls, is_idle=is_idle)
            if pending.tokens is not None or pending.arrivals or answered:
                self._journal.boundary(self._counters.now, pending.arrivals, reset=pending.reset, answered=answered)
        self._checks.steps.end_call()
        self.preempted = pending.preempted and not self.finished

    def _await_end(self, *, has_data: bool) -> None:
        """Answer calls without training. With `has_data`, return if the run needs more steps after all."""
        began, is_idle = self._link.now(), True
        try:
            while is_idle and not (self.finished or self.preempted):
                pending = self._mailbox.boundary()
                is_idle = (pending.is_over or not has_data) and not pending.preempted
                self._take(pending, is_idle=is_idle and pending.tokens is None)
                self._link.wake()
                self._mailbox.idle(IDLE_SECONDS)
        finally:
            self._timer.leave_out(self._link.now() - began)

    def _conclude(self, pending: Boundary) -> bool:
        """Load the final model if it has arrived, and return whether the run has finished."""
        if pending.final is not None:
            self._exchange.conclude(pending.final)
            self.finished = True
            outcome.record(outcome.FINISHED)
            self._restore_sigterm()
            self._checks.check_base()
            self._mailbox.offer_static(self._static_tensors.changes())
            self._link.wake()
        return self.finished

    def _adopt(self, pending: Boundary) -> None:
        if not pending.arrivals:
            return
        with self._checks.low_precision.adoption({arrival.fragment for arrival in pending.arrivals}):
            self._exchange.adopt(pending.arrivals, reset=pending.reset)
        if pending.reset and self._resetting:
            self._resetting, self._reset_at = False, self.local_steps
            healed = heal_moments(self._checks.optimizers.all)
            self._losses.forget_pending()
            log.warning("reset", learner=self.name, local_steps=self.local_steps, moments_cleared=healed)

    def _answer(self, calls: tuple[Call, ...], *, is_idle: bool = False) -> list[Call]:
        answered = self._exchange.answer(calls, is_idle=is_idle) if calls and not self._resetting else []
        if answered:
            self._link.wake()
        return answered

    # --- in a mesh ---------------------------------------------------------------------------------------------------
    def _span(self, group: torch.distributed.ProcessGroup, split: DataSplit) -> None:
        self._group, (self.data_rank, self.data_world_size) = group, split
        cast("MeshMailbox", self._mailbox).ranks_per_batch = sharing = group.size() // split.size
        if sharing > 1 and group.rank() == 0:
            log.info("tensor_parallel", learner=self.name, batches=split.size, ranks_per_batch=sharing)
        on_inputs_exhausted(self, group, Session._mirror_steps)

    def _mirror_steps(self) -> None:
        """Count the steps of the ranks that still have data. The training thread waits in model.join() meanwhile."""
        if self._closed or self.finished or self._group is None:
            return
        for tokens in cast("MeshMailbox", self._mailbox).mirror(self._group.size()):
            if tokens is not None:
                self._timer.enter(self._link.now())
                self._counters.count(tokens)
                self._report_status()
                self._journal.boundary(self._counters.now, ())

    # --- failures ----------------------------------------------------------------------------------------------------
    def _abandon(self, why: str) -> None:
        """Leave without an upload, because the program may have stopped mid-step or changed the model since."""
        log.info("session_closed", learner=self.name, message=why)
        self._abandoned_because = why
        self.close("stopped")

    def _on_nonfinite(self) -> None:
        """Request a reset to the global model. Raise Diverged if the previous reset was recent."""
        now = self._counters.now.steps
        if self._reset_at is not None and now - self._reset_at <= FORGIVEN_AFTER_STEPS:
            raise Diverged(
                f"{self.name} has diverged: loss or parameters are not finite at its step {now}, "
                f"{now - self._reset_at} steps after a reset to the global model; lower the inner learning rate"
            )
        log.warning("not_finite", learner=self.name, local_steps=now, loss=self._losses.value)
        self._resetting = True
        self._mailbox.request_reset()
        self._link.wake()

    def _fail(self, failure: DilocoError) -> None:
        if isinstance(failure, Orphaned):
            setup = Setup(settings=self.settings, task=self.task)
            raise save_global_model(failure, self._link, self._local_model, setup, self._group)
        raise failure

    def _report_status(self, *, is_idle: bool = False) -> None:
        counters = self._counters
        remaining = counters.unmerged() if is_idle else None
        self._mailbox.post_status(
            TrainingStatus(
                counters.now, self._timer.times, self._losses.value, counters.versions, remaining, self._batches
            )
        )

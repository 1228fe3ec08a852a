"""Public API of a training script: join(), and the Session whose step() is called after each optimizer step.

A learner has two threads. The training thread is the script's own: in step(), it counts the step, adopts the fragments
that have arrived, and captures the fragments that the syncer has requested. The network thread (net/link.py) does all
encoding and I/O. They communicate through the mailbox (state/mailbox.py), so training waits for the network only after
its last step. The network thread reads the model itself only while the training thread blocks in join() or close().

Training ends in one of these ways, and close() or abort() then tells the syncer:

    ending     cause                                 step()                the model holds   its work is uploaded
    finished   the final model has arrived           returns False         final weights     no
    left       SIGTERM (see sigterm.py)              returns False         local weights     yes
               Ctrl-C at the run's `diloco up`       as after SIGTERM      local weights     yes
               the loop ends, or sys.exit(0 or 143)                        local weights     yes
    orphaned   the syncer stays silent               raises Orphaned       local weights     no (see orphan.py)
    diverged   non-finite values after a reset       raises Diverged       local weights     no
    failed     any other error                       raises it, if ours    local weights     no
    stopped    Ctrl-C, abort() or a new join()                             local weights     no
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from statistics import fmean
from traceback import walk_tb
from typing import Any, TypeVar, cast

import torch
from torch import Tensor, nn
from typing_extensions import Self

from ..common.config import COPY_VARIABLE
from ..common.data.job import Job
from ..common.errors import DilocoError, Diverged, LimitReached, RunStopped, SettingError
from ..common.log import get_logger
from ..common.printable import first_names
from ..common.process import outcome
from ..common.redaction import KeySource
from ..common.run.folder import Setup
from ..common.tensors.device import HostThrottle
from ..common.units import size
from .adapter_interface import AdapterInterface
from .arguments import (
    Target,
    check_first_training,
    deployment_settings,
    group_or_default,
    names_a_run,
    resolve_target,
    with_launcher_options,
)
from .boundaries import BoundaryHandler
from .checks.call_guard import CallGuard
from .checks.job_checks import JobCheck, announce_length
from .checks.loaded_weights import LoadedWeights
from .checks.model_warnings import ModelWarnings
from .checks.site_buffers import SiteBufferCheck
from .checks.step_checks import StepChecks
from .checks.training_checks import AdoptionCheck, moments_of
from .data import loaders
from .data.feed import Feed
from .data.row_division import batch_norms_of, row_limit_of
from .data.sampler import RunSampler
from .exchange import ModelExchange
from .local_state import LocalState
from .lr_scaling import find_peak, schedule_fraction
from .mesh.join import Mesh
from .mesh.topology import data_split, learner_group, name_in_job
from .mesh.uneven_inputs import leave_join_blocks, on_inputs_exhausted
from .model.base import describe_labels, provenance_of, with_base
from .model.layout import inventory
from .model.local_model import LocalModel, outside_inference_mode
from .model.local_tensors import local_patterns
from .model.optimizer_groups import Optimizers, as_list
from .model.tensors import TensorEntry
from .net.connect import connect
from .net.link import SessionLink
from .open_sessions import open_sessions
from .options import DataOptions, TensorOptions
from .protocol.heartbeat import HURRY_SECONDS
from .sigterm import SigtermHandler, includes_signal_handler
from .solo import SoloSession
from .state.counters import Counters
from .state.identity import Script
from .state.lockstep import Lockstep
from .state.mailbox import Joined
from .state.timing import Progress
from .step_recorder import StepRecorder
from .tape import LearnerTape
from .terminal import configure_script_log

log = get_logger("learner")

T = TypeVar("T")
_REPLACED = (
    "these frozen parameters and buffers differed from the run's and were overwritten; load learner-specific values, "
    "such as an EMA teacher, after join()"
)
_DISCARDED = (
    "this model appears to have held loaded or trained weights, and joining replaced them with the run's. That is "
    "expected when a learner resumes; to train from your weights instead, start a new run with this learner first"
)
_LOCAL = "the run does not store {}; save them with your model, and load them when this learner restarts"
_OUT_OF_MEMORY = (
    "{} ran out of device memory while exchanging a fragment, which takes {}; it has left, and the run "
    "continues. Lower the batch size, or start a run with more --fragments"
)
_SMALLER_BATCH = (
    "This may be caused by the run's first smaller batch: the learners divide each batch, and this one has just been "
    "given {} rows. If the script needs whole batches, start the run with --divide steps"
)
_WHOLE_BATCH = (
    "A learner's first steps use the script's whole batch, to check that dividing it is safe. If the device fits only "
    "this learner's share of the rows, start the run with --divide batch"
)
_MAY_NOT_STOP = (
    "this learner may not end the run, so the run continues; end it with `diloco stop {run}`, or grant the permission "
    "with `diloco keys new --may-stop` (on a broker without keys, set DILOCO_MAY_STOP=1 for this learner)"
)
_ABORTED = "the session was aborted, so this learner's work since each fragment's last merge is not uploaded"
GRACE_SECONDS = 3.0
"""Extra time that close() may take after its upload deadline, to let the sockets linger."""


@outcome.records_errors
@with_launcher_options
@outside_inference_mode
def join(
    model: nn.Module,
    optimizer: Optimizers,
    *,
    job: Job | None = None,
    data: DataOptions | None = None,
    tensors: TensorOptions | None = None,
    loss_should_fall: bool | None = None,
    optional: bool = False,
    leave_on_sigterm: bool = False,
    process_group: torch.distributed.ProcessGroup | None = None,
    address: str | Sequence[str] | None = None,
    run: str = "",
    name: str | None = None,
    key: KeySource | str | None = None,
    share_model: bool = True,
) -> Session:
    """Join a run and load its global weights into `model`.

    Call this function once, in the training process, before the training loop. It blocks until the weights have
    arrived. The process then acts as a learner (arXiv 2604.21428, section 3): it trains independently and exchanges
    fragments of the model with the syncer in the background. The processes of an initialized torch.distributed group
    form one learner (see docs/train/mesh.md): each process calls join() and then step(), with its own token count.

    An open session of this thread with the same model or name is closed first. In a notebook, a session is also closed
    if the cell that joined fails, is interrupted, or joins again (see docs/train/running.md).

    Timeouts and folders come from the launcher's command line or the environment (see docs/train/running.md).

    Args:
        model: The module to train, with at most 100,000 tensors.
        optimizer: The optimizer, or a sequence of optimizers. Their groups must contain exactly the trainable
            parameters. An optimizer that is created later for the same parameters is detected. If None, every call
            to step() counts as a step.
        job: What the script does when it runs alone: its length, batch, accumulation and starting point. A run without
            --steps takes the job of its first learner, and its learners share it (see docs/train/run-length.md).
        data: Declares that this learner's data is private, or identifies it. By default, all learners share a dataset.
        tensors: Selects local tensors, master weights and merge methods. By default, all trained tensors are merged.
        loss_should_fall: Whether a lower training loss means a better model, as with cross-entropy, but not with policy
            gradients or GANs. If True, the run warns when the loss passed to step() rises or stays flat, and excludes a
            learner whose loss is far above its peers'. By default, it becomes True if the first `eval_loss` given to
            Session.log() is within a factor of 2 of the training loss. The run's first learner decides.
        optional: If True and no broker is named, the script trains alone. The returned session then only counts steps,
            up to the script's length. A broker that is named but unreachable is still an error.
        leave_on_sigterm: If True, SIGTERM makes the next step() return False, so that the loop ends and close()
            uploads the unmerged work. A handler that is already installed is still called. A second SIGTERM exits
            immediately, unless it arrives within 2 s of the first. Requires the main thread. If False, a script under
            `diloco up` or `diloco learner` that has no handler uploads its work too, and step() raises SystemExit(143).
            Session.steps() needs no option.
        process_group: The ranks that form this learner. Defaults to all ranks of torch.distributed.
        address: The broker's address, tcp://HOST:PORT, or an invitation, which also supplies the key. Defaults to
            DILOCO_BROKER, which `diloco up -- COMMAND` sets, or else to DILOCO_INVITATION.
            With several addresses (a list or a comma-separated string), the learner uses the leading syncer's broker.
        run: The run's name. Defaults to DILOCO_RUN, the key's run, or else the only run on the broker.
        name: The learner's name, [a-z0-9-]. Defaults to DILOCO_NAME, or else to the key's name, the host name and
            four random characters.
        key: A key file's path or text, if the broker requires a key (see `diloco keys new`). Defaults to DILOCO_KEY.
        share_model: A new run gets its initial weights from its first learner. If False, this learner never uploads
            them, and waits until another learner has.

    Returns:
        The session. Use it as a context manager, or call its close() method.

    Raises:
        SettingError: An argument or the model is invalid.
        Refused: The syncer or the broker rejected this learner, or the syncer has a different protocol version.
        PeerLost: The broker or the syncer did not respond within the join timeout.
        RunStopped: The run's `diloco up` was stopped with Ctrl-C before this learner had joined.
        LimitReached: The process has reached its limit on sockets or threads.

    Examples:
        ```python
        job = decoupled_diloco.Job(epochs=3, dataset_size=len(dataset), batch_size=32)
        with decoupled_diloco.join(model, optimizer, job=job) as session:
            for [(inputs, targets)] in session.steps(DataLoader(dataset, batch_size=32, shuffle=True)):
                lr = session.learning_rate(lambda fraction: 3e-4 * (1 - fraction))
                loss = train_one_step(model, optimizer, inputs, targets, lr)
                session.step(tokens=targets.numel(), loss=loss)
        # the model holds the final global weights
        ```
    """
    configure_script_log()
    group = learner_group(process_group)
    job = group_or_default("job", job)
    data = group_or_default("data", data)
    tensors = group_or_default("tensors", tensors)
    if optional and not names_a_run(address):
        return cast("Session", SoloSession(optimizer, job, data_split(model, group), group))
    deployment = deployment_settings()
    mesh = None if group is None else Mesh(group, deployment["join_timeout_seconds"])

    # 1. Check the arguments and the model. In a mesh, all ranks raise the same error.
    try:
        target = _learner_target(address, run, name, key, process_group)
        if leave_on_sigterm and threading.current_thread() is not threading.main_thread():
            raise SettingError("only the main thread can handle signals; call join() there or omit leave_on_sigterm")
        patterns = local_patterns(tensors.local)
        all_entries = inventory(model, optimizer, tensors.masters, tensors.merge, patterns)
        entries = with_base(model, all_entries, send_frozen=tensors.send_frozen)
        split = data_split(model, group)
    except DilocoError as error:
        raise error if mesh is None else mesh.refuse(error) from None

    # 2. Connect, and wait for the global weights.
    has_fixed_name = target.name is not None
    target = open_sessions.make_room(model, target, is_named=name is not None)
    loaded = LoadedWeights(model, entries, in_mesh=mesh is not None)
    provenance = provenance_of(model, loaded.id)
    provenance = replace(provenance, start_fraction=float(job.start_fraction), start_delay=float(job.start_delay))
    row_limit = row_limit_of(job, model, split.size)
    if not job.divide_accumulation:  # to the run, such a step is a single micro-batch
        job = replace(job, accumulation=1)
    link, joined = (connect if mesh is None else mesh.connect)(
        entries,
        target.address,
        run=target.run,
        name=target.name,
        key=target.key,
        initial_model=lambda plan: LocalModel(model, plan, tensors.masters),
        provenance=replace(provenance, local=", ".join(patterns), labels=describe_labels(model, all_entries)),
        data_hash=data.hash,
        script=Script(job, not data.private, None if loss_should_fall is None else bool(loss_should_fall), row_limit),
        share_model=share_model,
        **deployment,
    )

    # 3. Start the session, which loads them into the model.
    lockstep = Lockstep(link.mailbox) if mesh is None else mesh.lockstep(link, joined, split)
    sigterm = SigtermHandler()
    with _leaving_on_error(link, lockstep):
        local_model = LocalModel(model, joined.plan, tensors.masters)
        session = Session(link, joined, local_model, optimizer, lockstep=lockstep, sigterm=sigterm)
    session.adapter.feed.has_fixed_name = has_fixed_name
    session._checks.looks_for_copies = joined.t > 0  # noqa: SLF001
    open_sessions.add(session, session._abandon, model, target)  # noqa: SLF001
    if mesh is None or mesh.rank == 0:
        _report_weights(session, joined, loaded, all_entries)
    if link.mailbox.heartbeat is not None:  # in a mesh, only on rank 0
        announce_length(link.me, link.mailbox.heartbeat, session.adapter.warnings)
    if not session.finished:  # otherwise there is no work to upload, and no step boundary would act on the signal
        sigterm.install(lambda: link.mailbox.preempt(link.now()), leave_on_sigterm=leave_on_sigterm)
    return session


def _learner_target(
    address: str | Sequence[str] | None,
    run: str,
    name: str | None,
    key: KeySource | str | None,
    process_group: torch.distributed.ProcessGroup | None,
) -> Target:
    """Return the run to join and the name to join it with. Each process group of a job gets its own name."""
    target = resolve_target(address, run, name, key)
    if open_sessions.has_automatic_trainer:  # it may have used up the run that the script meant for this loop
        check_first_training(address)
    if process_group is not None and name is None and target.name is not None:
        return target._replace(name=name_in_job(target.name, process_group))
    return target


@contextmanager
def _leaving_on_error(link: SessionLink, lockstep: Lockstep) -> Iterator[None]:
    """If the block fails, leave the run, and raise the error that all ranks agree on."""
    try:
        yield
    except BaseException as error:
        common = lockstep.share_error(error) if isinstance(error, DilocoError) else None
        link.leave("failed", HURRY_SECONDS)
        if common is not None:
            raise common from error.__cause__
        raise


def _report_weights(session: Session, joined: Joined, loaded: LoadedWeights, entries: Sequence[TensorEntry]) -> None:
    """Warn if joining has overwritten trained weights, and name the tensors that the run does not store."""
    has_merged = any(session.adapter.versions)
    # No warning for a late joiner that loaded the run's initial checkpoint: it loses nothing.
    is_superseded = has_merged and loaded.id == joined.weights_id
    if not is_superseded and (first := loaded.first_replaced()):
        is_in_mid_job = has_merged or joined.settings.start_step > 0
        if is_in_mid_job:  # most likely a learner that resumes, which does not concern the summary
            log.warning("weights_replaced", learner=session.name, first=first, message=_DISCARDED)
        else:
            session.adapter.warnings.warn("weights_replaced", _DISCARDED, first=first)
    if kept := [entry.name for entry in entries if entry.is_local]:
        log.info("local_tensors", learner=session.name, message=_LOCAL.format(first_names(kept)))


class Session:
    """One learner's membership in a run, from join() to close(). Created by join().

    Use a session only from the thread that called join().

    Attributes:
        name: The learner's name.
        run: The run's name.
        adapter: The interface for adapters of training frameworks. Scripts do not need it (see
            docs/method/extending.md).
    """

    def __init__(
        self,
        link: SessionLink,
        joined: Joined,
        local_model: LocalModel,
        optimizer: Optimizers,
        *,
        lockstep: Lockstep | None = None,
        sigterm: SigtermHandler | None = None,
    ) -> None:
        self.name = link.me.name
        self.run = link.me.run
        outcome.record_join(link.config.notice_seconds)
        self._link = link
        self._lockstep = lockstep or Lockstep(link.mailbox)
        self._sigterm = sigterm or SigtermHandler()
        self._guard = CallGuard(self.name)
        self._throttle = HostThrottle(local_model.devices)
        self._tape = LearnerTape(link.config.tape, link.me, joined)
        self._is_in_steps = False
        """Whether the script is in a loop over steps(), which then acts on a preemption."""
        self._checkpoint_step = joined.t
        """The global step at which should_checkpoint() last returned True."""
        self._evaluated: tuple[int, tuple[int, ...]] | None = None
        """The step and versions that were last swapped in, for log() to report. None after the next step."""
        self._swapped: tuple[list[Tensor], list[Tensor]] | None = None
        """During a swap: the saved local parameters, and the public vectors that replace them, if any."""

        # The adoption check compares the weights from before and after this block. Other checks start after it.
        adoption = AdoptionCheck(max(local_model.sources(joined.plan.fragments[0]), key=Tensor.numel))
        self._exchange = ModelExchange(link.mailbox, joined, local_model, Counters(link.me.who, joined.plan.P))
        self._warnings = ModelWarnings(self.name, link.mailbox.metrics)
        buffers = SiteBufferCheck(link.me.who, local_model, joined, self._warnings, shared_data=link.me.shares_data)
        self._load_global_model(joined)
        buffers.joined()

        in_mid_run = joined.t > 0
        group = self._lockstep.group
        self._checks = StepChecks(
            self.name,
            local_model,
            optimizer,
            link.now(),
            warnings=self._warnings,
            in_mid_run=in_mid_run,
            decay=self._exchange.decay,
            adoption=adoption,
        )
        self._local_state = LocalState(
            link.me,
            self._exchange,
            self._checks.optimizers,
            rank=0 if group is None else group.rank(),
            ranks=1 if group is None else group.size(),
            ramps=in_mid_run and not any(moments_of(each) for each in as_list(optimizer)),
        )
        self._job_check = JobCheck(self._warnings, is_first_rank=group is None or group.rank() == 0)
        self._recorder = StepRecorder(link, self._exchange.counters, self._checks)
        self._boundaries = BoundaryHandler(
            link,
            self._lockstep,
            exchange=self._exchange,
            checks=self._checks,
            buffers=buffers,
            recorder=self._recorder,
            tape=self._tape,
            setup=Setup(settings=joined.settings, task=joined.task),
        )
        link.mailbox.work.declare(link.me.script.job)
        link.mailbox.work.sizer.batch_norms = batch_norms_of(local_model.model)
        self._boundaries.start()
        adoption.adopted()
        self._recorder.start()
        self._feed = Feed(link, self._lockstep, self._recorder.timer, self._warnings, joined.settings)
        self.adapter = AdapterInterface(
            link,
            joined.settings,
            feed=self._feed,
            checks=self._checks,
            job_check=self._job_check,
            exchange=self._exchange,
            boundaries=self._boundaries,
            local_state=self._local_state,
            swap_in_weights=self._swap_in_weights,
        )
        if group is not None:
            on_inputs_exhausted(self, group, Session._mirror_steps)

    def steps(self, loader: Iterable[T], *, max_passes: int | None = None) -> Iterator[list[T]]:
        """Yield the micro-batches of each optimizer step until training ends. Call step() once for each list.

        The run divides the data among its learners if `loader` is `Shards`, or a DataLoader of `Shards`, of a map-style
        dataset or of a stream with a fixed order. Any other iterable is read as it is. The loader starts over whenever
        it ends, and the run warns if the learners repeat more rows than the script would alone.

        If there are more learners than micro-batches, a DataLoader that collates rows yields fewer than its
        `batch_size` at a time, so that each learner still takes every step (see docs/train/run-length.md).

        When the loop ends, the model holds the final global weights. If the data ends first, this learner waits for the
        others. On SIGTERM, or if the run is stopped, the loop's body runs to its end, with should_checkpoint() True.
        The session then uploads its unmerged work, and exits the script.

        In a mesh, all ranks call this method, in the thread that called join().

        Args:
            loader: The script's batches, as it would read them alone.
            max_passes: A stream ends after this many passes. By default, it ends only if it cannot be read again.

        Yields:
            Between 1 and the job's `accumulation` micro-batches. Divide each loss by their number.

        Raises:
            SystemExit: With code 143 after SIGTERM, or 9 if the run was stopped.
            SettingError: The data is empty, its shards are not the run's, or a shared job does not describe it.

        Examples:
            ```python
            for micro_batches in session.steps(loader):
                for inputs, targets in micro_batches:
                    loss = loss_of(model(inputs), targets)
                    (loss / len(micro_batches)).backward()
                ...  # set the rate, optimizer.step(), optimizer.zero_grad() and session.step()
            ```
        """
        self._guard.check_may_train("steps()")
        loaders.check_passes(loader, max_passes)
        if self.finished:
            return
        self._checks.check_model_copies()
        if threading.current_thread() is threading.main_thread():
            self._sigterm.install(lambda: self._link.mailbox.preempt(self._link.now()), leave_on_sigterm=True)
        with ExitStack() as cleanup:
            self._is_in_steps = True
            cleanup.callback(setattr, self, "_is_in_steps", False)
            for micro_batches in self._feed.read(loader, cleanup, max_passes):
                yield micro_batches
                if self.finished or self.preempted:
                    break
        if not self.finish():  # otherwise the script would take its model for the final one
            self.close()
            raise SystemExit(RunStopped.exit_code if self._boundaries.run_stopped else 128 + signal.SIGTERM)

    @outcome.records_errors
    @outside_inference_mode
    def step(self, tokens: int, loss: float | Tensor | None = None, *, batch: object = None) -> bool:
        """Record an optimizer step and exchange fragments with the run. Call it after each optimizer step.

        If the optimizer has not stepped since the previous call (after a micro-batch, or when a gradient scaler skipped
        the step), the call does not count as a step. The tokens of micro-batches count toward the step that applies
        their gradients.

        If the run's `diloco up` is stopped with Ctrl-C, this method uploads the unmerged work and raises SystemExit(9),
        unless join() was given `leave_on_sigterm`.

        Args:
            tokens: The number of tokens (or samples) trained on since the last call, 0 or more.
            loss: The step's loss, as a float or a one-element tensor. It is reported to the run and used to detect
                divergence early. A tensor on an accelerator is read asynchronously.
            batch: The rows trained on since the last call: a tensor or an array, a mapping or tuple of them, or a list
                of plain rows such as strings. The run counts the distinct rows from a sample of their hashes, and
                warns if learners or restarts repeat them. No hashes are sent if the data is private. A loop over
                steps() needs no `batch`.

        Returns:
            True while the run continues. False once it has finished; the model then holds the final global weights.
            With `leave_on_sigterm`, also False after SIGTERM or if the run was stopped; `preempted` is then True.
            A loop over steps() needs neither that option nor this result.
            The run's last call blocks until the final weights arrive.

        Raises:
            SettingError: An argument is invalid, or the set of trained parameters changed after join().
            Diverged: The loss or the parameters are non-finite again after a reset to the global weights.
            Orphaned: No syncer heartbeat arrived within the orphan timeout. The global model has been saved.
            LimitReached: The device has no memory for a copy of a fragment. The session is closed.
            Refused: Another learner took this name while this one was unreachable, or its rows differ (see sampler()).
            PeerLost: Another rank stopped answering, or the run was replaced and this learner must restart.
            DilocoError: The session is closed, its network thread failed, or the caller is a different process or
                thread.
        """
        self._guard.check_may_train("step()")
        if self.finished:  # the script did not stop, or it joined a finished run
            self._exchange.restore_final()
            self._checks.called_after_end()
            return False

        # 1. Record the step. The wait for the device comes first, because it is part of the step's time.
        self._throttle.wait()
        try:
            self._guard.check_thread("step()")
            step = self._recorder.begin_call(tokens, loss, is_enlarged=self._feed.is_step_enlarged)
        except DilocoError as error:
            raise self._lockstep.share_error(error) from None
        self._feed.tally_rows(batch)
        self._exchange.decay.end_step(self._local_state.ramp)

        # 2. Adopt the fragments that have arrived, and capture those that the syncer has requested.
        pending = self._lockstep.boundary(step.tokens, finite=step.is_finite)
        self._evaluated = None
        with self._leaving_if_out_of_memory():
            self._boundaries.handle(pending)
        if step.tokens is not None:
            self._feed.end_step()
        self._job_check.check(self._link.mailbox.work, self._recorder.timer, self.local_steps)
        self._recorder.end_call()

        # 3. After the run's last step, wait for the final model.
        if pending.is_over:
            self._wait_for_end()
        self._settle_sigterm()
        if self._is_in_steps:  # a script that broke out of the loop now would take its model for the final one
            return not self.finished
        return not (self.finished or self.preempted)

    def _wait_for_end(self) -> None:
        """Wait for the final model after the last step. The simulator overrides this, because it must not block."""
        with self._leaving_if_out_of_memory():
            self._boundaries.wait_for_end(has_data=True)

    @contextmanager
    def _leaving_if_out_of_memory(self) -> Iterator[None]:
        try:
            yield
        except torch.OutOfMemoryError as error:
            self.abort(error)  # a fragment may be half written, so this learner must not upload anything more
            fragment_bytes = 4 * max(fragment.length for fragment in self._exchange.plan.fragments)
            raise LimitReached(_OUT_OF_MEMORY.format(self.name, size(fragment_bytes))) from error

    def log(self, metrics: Mapping[str, float | Tensor] | None = None, /, **values: float | Tensor) -> None:
        """Report metrics, such as an evaluation loss, to the run's dashboard, Prometheus and TensorBoard.

        Values are recorded at the current global step and sent in the background: the newest value of each name, at
        most once per second. This method never waits for the network, and it ignores an invalid name or value with a
        warning. Any thread may call it. In a mesh, only the values of the learner's first rank are sent.

        Log the validation loss as `eval_loss` or `val_loss`, inside global_weights() or right after it. The syncer then
        keeps the weights with the lowest value, for `diloco export --best`. Values are repeated until the syncer
        confirms them. If it is down, close() waits up to `--notice-seconds` to deliver an evaluation loss.

        The syncer of a finished run waits for the learners to close their sessions, so an evaluation of the final model
        is recorded too. It waits up to ten minutes if the script has logged before, and otherwise 30 s.

        Args:
            metrics: Values by name, for names that are not identifiers, such as "val/loss".
            **values: Numbers or one-element tensors; reading a tensor synchronizes its device. NaN and infinity are
                recorded as missing. A name has up to 64 characters; any other than letters, digits and `_./@-` are
                replaced by `_`. A learner can have 64 names.

        Examples:
            ```python
            with session.global_weights():
                session.log(eval_loss=evaluate(model))
            ```
        """
        if not self._guard.here:  # a lock may have been held at the fork
            return
        pending = self._link.mailbox.metrics
        if not isinstance(metrics, Mapping | None):
            pending.warn(type(metrics).__name__, "values need names, as in session.log(eval_loss=0.5)")
        elif not self._guard.is_closed:
            step, versions = self._evaluated or (self._progress_now().step, self._exchange.versions)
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
        self._guard.check_may_train("finish()")
        self._guard.check_thread("finish()")
        if self._lockstep.group is not None:
            leave_join_blocks()
        return self._finish()

    @outcome.records_errors
    def stop_run(self) -> bool:
        """End the run for all learners, for example to stop early, and load the final global weights.

        Requires a key that was created with `--may-stop` or, on a broker without keys, DILOCO_MAY_STOP=1. `diloco up`
        grants this permission to its first learner. Compose, Helm and Slurm grant it to all learners that they start
        with their hub, and the first call ends the run.

        Returns:
            True if the model holds the final weights. False if this learner lacks the permission or was preempted; call
            close() to leave the run.

        Raises:
            DilocoError: Any of the errors that step() raises.
        """
        self._guard.check_may_train("stop_run()")
        self._guard.check_thread("stop_run()")
        if not (self.finished or self.preempted):
            if not self._link.may_stop:
                log.warning("stop_not_allowed", learner=self.name, message=_MAY_NOT_STOP.format(run=self.run))
                return False
            if self._link.mailbox.preempted_at is None:
                self._link.mailbox.request_stop()
        return self._finish()

    def sampler(self, dataset: Sized, *, split_ranks: bool = True) -> RunSampler:
        """Return a sampler with which all learners together visit each row once per epoch.

        steps() divides an ordinary DataLoader by itself. For any other loader of a map-style dataset, use this sampler
        in place of `shuffle=True` or a DistributedSampler. All learners must hold the same rows in the same order. If
        the data is private, or the job does not describe it, the sampler shuffles with `data_seed` instead. It never
        waits for the network.

        Unless the data is private, this method reads a few rows and sends their fingerprints to the run. If they differ
        from those of other learners, the run warns or, if the harm is certain, step() raises Refused.

        Args:
            dataset: The training set. Its length must be the job's `dataset_size`.
            split_ranks: Whether each data-parallel rank gets its own part of the learner's rows. Pass False if
                something else splits the batches, as Accelerate's prepare() does.

        Raises:
            SettingError: The dataset is empty, or the learners share a job that lacks its size or the `batch_size`.

        Examples:
            ```python
            job = Job(epochs=3, dataset_size=len(dataset), batch_size=32)
            with decoupled_diloco.join(model, optimizer, job=job) as session:
                loader = StatefulDataLoader(dataset, batch_size=32, sampler=session.sampler(dataset))
            ```
        """
        self._guard.check("sampler()")
        self._feed.check_dataset(len(dataset))
        return self._feed.sampler(dataset, split_ranks=split_ranks)

    def accumulation_steps(self, batch_index: int = 0) -> int:
        """Return the number of micro-batches to accumulate in the current optimizer step. Divide the loss by it.

        A loop over steps() does not need this method. Learners that share a job divide its `accumulation` by their
        speeds, so that together they keep the script's batch (see docs/train/run-length.md). Otherwise, that number is
        returned unchanged. The result stays the same until the optimizer has stepped and step() has been called, and is
        equal on all ranks.

        Args:
            batch_index: The index of the next micro-batch, if the loop steps whenever `(batch_index + 1) % result` is
                0. The result then changes only at multiples of its new value, so that no step is cut short.

        Examples:
            ```python
            for index, batch in enumerate(loader):
                accumulation = session.accumulation_steps(index)
                (loss_of(batch) / accumulation).backward()
                if (index + 1) % accumulation == 0:
                    ...  # optimizer.step(), optimizer.zero_grad() and session.step()
            ```
        """
        self._guard.check("accumulation_steps()")
        return self._link.mailbox.work.sizer.micro_batches(batch_index)

    def learning_rate(self, schedule: Callable[[float], float]) -> float:
        """Return the learning rate for the next step. Call it for every step, even if the script decays by epochs.

        The result is `schedule(progress.fraction)`, unless the learners share a job and each takes fewer steps
        than the script would. The rate then stays at its peak for longer (see docs/train/run-length.md). A learner
        that joins mid-run without optimizer state also warms up for 20 steps.

        Args:
            schedule: Maps the completed fraction of training, from 0 to 1, to the rate that the script uses when it
                runs alone. It is also called with other fractions, to find its peak, so it must have no side effects.

        Examples:
            ```python
            for group in optimizer.param_groups:
                group["lr"] = session.learning_rate(lambda fraction: 3e-4 * (1 - fraction))
            ```
        """
        progress = self.progress
        self._job_check.rate_set_at = self.local_steps
        self._job_check.schedule = schedule
        peak = find_peak(schedule) if progress.delay else 0.0
        return schedule(schedule_fraction(progress, peak)) * self._local_state.ramp

    @property
    def finished(self) -> bool:
        """Whether the run has finished and the model holds the final global weights."""
        return self._boundaries.finished

    @property
    def preempted(self) -> bool:
        """Whether this learner must leave, because of SIGTERM or because the run's `diloco up` was stopped."""
        return self._boundaries.preempted

    @property
    def is_main_learner(self) -> bool:
        """Whether this is the one learner that should publish results, for example to a model hub.

        That is the first copy of `diloco up`. Otherwise it is the first by name of the learners in the latest merges,
        so it can change until the run has finished. All ranks of a learner get the same value.
        """
        if copy := os.environ.get(COPY_VARIABLE):
            return copy == "1"
        if main := self._lockstep.main_learner(self._exchange.anchors):
            return self.name == main
        return self.finished  # at the end, a duplicate is better than no result

    @property
    def data_seed(self) -> int:
        """A seed from 0 to 2^32 - 1 for the order of this learner's training data.

        Random at each join, and the same on all ranks of the learner.
        """
        return self._link.me.incarnation % 2**32

    @property
    def data_rank(self) -> int:
        """This process's data-parallel rank within the learner. Tensor-parallel ranks share one value."""
        return self._lockstep.data_rank

    @property
    def data_world_size(self) -> int:
        """The number of distinct batches that the learner's ranks train on in each step."""
        return self._lockstep.data_world_size

    @property
    def progress(self) -> Progress:
        """The run's progress: `.step` of `.steps` global steps, `.fraction` from 0 to 1, and all learners' `.tokens`.

        The value is extrapolated between the syncer's heartbeats. learning_rate() uses it, so that all learners
        follow the same schedule. Base your own schedule on `.fraction`, which also follows the run's `--max-time`.
        It can decrease if the extrapolation was far too high, for example after a faster learner has crashed.
        """
        self._guard.check("progress")
        self._checks.progress_read()
        return self._tape.note_progress(self._progress_now())

    @property
    def local_steps(self) -> int:
        """The number of inner steps since join()."""
        return self._exchange.counters.now.steps

    @property
    def run_metrics(self) -> dict[str, float]:
        """Statistics of the run, to pass to a logger such as W&B or MLflow.

        The keys are `diloco/step` (the global step), `diloco/merges`, `diloco/tokens` (this learner's, since join())
        and `diloco/run_tokens` (all learners', since the start). Once a merge has arrived, `diloco/contributors` is the
        mean number of learners in each fragment's last merge, and `diloco/participation` is the share of those merges
        that include this learner.
        """
        self._guard.check("run_metrics")
        progress = self._progress_now()
        metrics: dict[str, float] = {
            "step": progress.step,
            "merges": sum(self._exchange.versions),
            "tokens": self.adapter.tokens,
            "run_tokens": progress.tokens,
        }
        if merges := [anchor for anchor in self._exchange.anchors if anchor.contributors]:
            metrics["contributors"] = fmean(len(each.contributors) for each in merges)
            metrics["participation"] = fmean(each.part_of(self._link.me.who) is not None for each in merges)
        return {f"diloco/{name}": value for name, value in metrics.items()}

    def should_checkpoint(self) -> bool:
        """Return True once each time the run passes a multiple of `--checkpoint-every`, and after a preemption.

        The syncer writes its checkpoints at the same global steps. Call this method after step(). All ranks of a
        learner get the same result.
        """
        every = self.adapter.settings.checkpoint_every
        step = self._progress_now().step
        if self._boundaries.has_idle_ranks:  # an idle rank would not take part in the save
            return False
        if self.preempted:
            return True
        if not every or step // every <= self._checkpoint_step // every:
            return False
        self._checkpoint_step = step
        return True

    @outside_inference_mode
    def state_dict(self) -> dict[str, Any]:
        """Return the learner's local state: optimizer state, random number generators, step count and `local` tensors.

        The run's checkpoints do not include this state. The result works with torch.save() and
        torch.distributed.checkpoint, which also accepts the session itself. It references tensors without copying
        them. It contains neither the shared weights nor a data position. This method also works after close().

        Raises:
            SettingError: An optimizer wraps another one, as ZeroRedundancyOptimizer does.
        """
        return self._local_state.save(self._progress_now())

    @outside_inference_mode
    def load_state_dict(self, state_dict: Mapping[str, Any]) -> bool:
        """Restore the result of state_dict(). Call it after join() and before the first step.

        The shared weights, the learning rate and `data_seed` do not change. A completed warm-up is not repeated.
        The `local` tensors are restored even from a stale state.

        Args:
            state_dict: A state returned by state_dict().

        Returns:
            True if the state was restored. False, with a warning, if it is stale or belongs to a different run, model
            or optimizer.

        Raises:
            SettingError: `state_dict` is not a session state, or holds another rank's part of a sharded optimizer.
        """
        return self._local_state.restore(state_dict, self._progress_now())

    def global_weights(self) -> AbstractContextManager[tuple[int, ...]]:
        """Temporarily load the latest global weights into the model, for example to evaluate them.

        The local weights are restored exactly on exit, from a copy of the trainable parameters. A large copy is kept in
        a temporary file if a disk has room, and otherwise in host memory (see docs/train/gpus.md). Time inside
        the block counts as neither training nor waiting.

        Returns:
            A context manager that yields the version of each fragment.

        Raises:
            DilocoError: The call is nested, follows close(), or comes from a different process or thread.
        """
        return self._swap_in_weights(is_global=True)

    @contextmanager
    def _swap_in_weights(self, *, is_global: bool) -> Iterator[tuple[int, ...]]:
        """Like global_weights(). Unless `is_global`, the model keeps its local weights, which have no versions."""
        self._guard.check_may_swap()
        local_model = self._exchange.local_model
        entered_at = self._link.now()
        public = self._lockstep.newest(self._exchange.anchors) if is_global else ()
        versions = tuple(fragment.version for fragment in public)
        kept = local_model.keep_parameters()
        vectors = [fragment.vector for fragment in public]
        self._guard.is_swapped = True
        self._swapped = (kept, vectors)
        self._evaluated = self._lockstep.progress(entered_at).step, versions
        self._checks.steps.before_swap()
        saving_seconds = self._link.now() - entered_at
        try:
            if is_global:
                local_model.load_public(vectors)
            yield versions
        finally:
            # A process forked inside the block may share the parameters' memory. The block of an abandoned session
            # may exit as late as its garbage collection, when the model belongs to a new session.
            if self._guard.here and not self._guard.abandoned_because:
                restoring_at = self._link.now()
                local_model.put_back(kept)
                self._checks.steps.disregard_writes()
                self._guard.is_swapped = False
                self._swapped = None
                now = self._link.now()
                self._recorder.timer.leave_out(now - entered_at, ours=saving_seconds + now - restoring_at)

    def close(self) -> None:
        """Leave the run. Call it at the end, or use the session as a context manager.

        If the run has not finished, this method uploads the unmerged work for up to `--notice-seconds`, so call it
        before you load other weights into the model. It returns within a few seconds if the broker or the syncer is
        unreachable. It has no effect on a closed session or in a forked process.
        """
        self._leave("left")

    def abort(self, error: BaseException | None = None) -> None:
        """Leave the run and discard the unmerged work. Use it instead of close() if the weights may be damaged.

        A `with` block calls this method if it exits with an exception, other than `sys.exit()` with 0 or 143 outside
        a signal handler. It has no effect on a closed session or in a forked process.

        Args:
            error: The exception that ended training, if any. It determines whether the run reports this learner as
                stopped, diverged or failed.
        """
        rows = self._link.mailbox.work.sizer.untried_rows
        is_script_error = isinstance(error, Exception) and not isinstance(error, DilocoError)
        if is_script_error and not self._guard.is_closed:
            if self._feed.is_step_enlarged and isinstance(error, torch.OutOfMemoryError):
                add_note(error, _WHOLE_BATCH)
            elif rows is not None and not self._feed.is_step_enlarged:
                add_note(error, _SMALLER_BATCH.format(rows))
        self._leave(_abort_reason(error))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        # After SIGTERM, the cause is usually a DataLoader whose workers got the signal too. The weights are sound.
        is_due_to_sigterm = _abort_reason(error) == "failed" and self._link.mailbox.preempted_at is not None
        if error is None or _is_clean_exit(error) or is_due_to_sigterm:
            self.close()
        else:
            self.abort(error)

    @outside_inference_mode
    def _leave(self, reason: str) -> None:
        """Close the session with one of GOODBYE_REASONS. Only "left" uploads the unmerged work."""
        if self._guard.is_closed or not self._guard.here:
            return
        self._guard.is_closed = True
        open_sessions.discard(self)
        self._checks.optimizers.close()
        if self._feed.check is not None:
            self._feed.check.close()
        now = self._link.now()
        upload_deadline = None
        with ExitStack() as afterwards:
            afterwards.callback(self._sigterm.uninstall)
            try:
                if self.finished:
                    reason = "finished"
                    self._warnings.repeat()
                elif reason == "left":
                    afterwards.enter_context(self._local_weights())
                    upload_deadline = self._boundaries.offer_unmerged_work(now)
                elif self.local_steps:
                    log.warning("work_discarded", learner=self.name, reason=reason, message=_ABORTED)
                self._tape.close(finished=self.finished)  # first, because the process may be killed while it uploads
            except BaseException:
                self._link.leave("stopped", 0.0)  # or the network thread would keep reading the model
                raise
            patience_seconds = HURRY_SECONDS if upload_deadline is None else max(0.0, upload_deadline - now)
            if self._link.mailbox.metrics.count:  # the link decides how long to wait for the syncer's confirmation
                patience_seconds = max(patience_seconds, self._link.config.notice_seconds)
            self._link.leave(reason, patience_seconds + GRACE_SECONDS)
        log.info("left", learner=self.name, reason=reason, local_steps=self.local_steps, tokens=self.adapter.tokens)

    @contextmanager
    def _local_weights(self) -> Iterator[None]:
        """Inside global_weights(), temporarily load the local weights, which hold the unmerged work."""
        if self._swapped is None:
            yield
            return
        kept, vectors = self._swapped
        self._exchange.local_model.put_back(kept)
        try:
            yield
        finally:
            if vectors:
                self._exchange.local_model.load_public(vectors)

    def _load_global_model(self, joined: Joined) -> None:
        if replaced := self._exchange.begin(joined):
            # With a pretrained base, the other frozen parameters were loaded too. Without one, they may be random.
            frozen = {spec.name for spec in self._exchange.plan.layout.static if spec.kind == "frozen"}
            is_pretrained = self._exchange.plan.layout.base or self._link.me.layout.provenance.base
            report = log.warning if is_pretrained and replaced[0] in frozen else log.info
            report("static_from_run", learner=self.name, tensors=len(replaced), first=replaced[0], message=_REPLACED)

    def _progress_now(self) -> Progress:
        """Return the run's progress without recording that the script has read it, as `progress` does."""
        return self._lockstep.progress(self._link.now())

    def _finish(self) -> bool:
        """Wait for the final model without training. Returns whether the model holds it."""
        if self.finished:
            self._exchange.restore_final()
        elif not self.preempted:
            self._lockstep.agree_to_finish()
            log.info("waiting_for_final_model", learner=self.name, local_steps=self.local_steps)
            self._evaluated = None
            with self._leaving_if_out_of_memory():
                self._boundaries.wait_for_end(has_data=False)
        self._settle_sigterm()
        return self.finished

    def _settle_sigterm(self) -> None:
        """Restore the SIGTERM handler if the run has finished. Raise SystemExit if a signal or a stop requires it."""
        # The script would take a False from step() to mean that the run has finished.
        if self._boundaries.run_stopped and not self._sigterm.leave_on_sigterm:
            self.close()
            raise SystemExit(RunStopped.exit_code)
        is_signaled = self.preempted
        if self.finished:
            self._sigterm.uninstall()
            # `preempted` stays False if the signal came together with the final model, but the script must still exit.
            is_signaled = self._link.mailbox.preempted_at is not None
        if is_signaled and self._sigterm.exits_script:
            self.close()
            raise SystemExit(128 + signal.SIGTERM)

    def _mirror_steps(self) -> None:
        """Keep taking part in the other ranks' step() calls after this rank's data ends (see mesh/uneven_inputs.py)."""
        if not (self._guard.is_closed or self.finished):
            self._boundaries.mirror_steps()

    def _abandon(self, why: str) -> None:
        """Leave without an upload, because the program may have stopped mid-step or changed the model since."""
        log.info("session_closed", learner=self.name, message=why)
        self._guard.abandoned_because = why
        self.abort()


def add_note(error: BaseException | None, note: str) -> None:
    """Show a note below the error's traceback or, before Python 3.11, in the log."""
    if add_note := getattr(error, "add_note", None):
        add_note(note)
    else:
        log.warning("possible_cause", message=note)


def _abort_reason(error: BaseException | None) -> str:
    if error is None or isinstance(error, KeyboardInterrupt | SystemExit | GeneratorExit):
        return "stopped"
    return "diverged" if isinstance(error, Diverged) else "failed"


def _is_clean_exit(error: BaseException) -> bool:
    """Return whether `error` is a sys.exit() with 0 or 143 at a point where nothing was writing the weights.

    That is unknown if it has interrupted a session call, or comes from a signal handler, which can run inside a step.
    """
    if not (isinstance(error, SystemExit) and error.code in (None, 0, 128 + signal.SIGTERM)):
        return False
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    methods = {frame.f_code.co_name for frame in frames if frame.f_globals is globals()}
    return methods <= {"_swap_in_weights"} and not includes_signal_handler(frames)

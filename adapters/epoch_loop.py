"""join_epochs(), with which a script joins a run and keeps its loops over epochs and batches.

The script's loader is the only place where the run regains control. Each time the script asks it for a batch, the loop
reports the optimizer step that has happened since, and decides whether to end the pass:

    for epoch in loop:          the run's epoch; no number is skipped while the run goes on
        for batch in loader:    local weights, and this learner's rows until the run has completed the epoch
            ...
        validate(model)         global weights unless they are stale; in the last epoch, the final ones

A *pass* is one iteration over the loader. It counts as training if gradients are enabled and the epoch has not had an
optimizer step yet. Any other pass reads the undivided loader. Progress is measured in *script steps*, those that the
script would take alone. Scripts compute rates and indices from a batch's index, so a pass also ends after `len(loader)`
batches, and a learner that gets ahead of the run takes larger batches.

Example: an epoch has 100 steps of one batch, and a learner is in epoch 2, counting from 0. Its pass ends when the run
reaches step 300, even after 60 batches. If it has had 100 batches when the run is at 290, it begins epoch 3 early.
"""

from __future__ import annotations

import math
import sys
import threading
import types
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from numbers import Integral
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import Self
from wrapt import FunctionWrapper

from ..common.data.job import Job
from ..common.errors import SettingError
from ..common.log import get_logger
from ..common.process import outcome
from ..learner.arguments import check_first_training, check_options, names_a_run, overridden
from ..learner.data import loaders
from ..learner.model.optimizer_groups import Optimizers, as_list
from ..learner.model.tensors import own_part
from ..learner.model.training_state import unwrapped
from ..learner.session import Session, add_note, join
from .auto_attach import BACKWARD_METHODS
from .batches import count_tokens
from .loop_rates import LoopRates
from .training import Training, job_of

log = get_logger("learner")

CHECKED_STEPS = 8
"""One of this many first steps must have the declared accumulation. Others may differ, as after a skipped step."""
CATCH_UP_STEPS = 50
"""A learner that is ahead sizes its batches for the run to catch up within an epoch, or this many steps if more."""
SLACK_STEPS = 2
"""It aims to have this many steps left when the job is done, because shares are rounded and reports are late."""
NEGLIGIBLE_FRACTION = 0.01
PEERS_FRACTION = 0.1
"""A learner stops after the script's last batch if this little of the job is left, without and with peers to finish it.
If more is left, as after an outage, it keeps going, or the run might end before the rate has decayed."""


@outcome.records_errors
def join_epochs(
    model: nn.Module,
    optimizer: Optimizers,
    loader: Any,
    scheduler: Any = None,
    *,
    epochs: int | range,
    start_epoch: int | None = None,
    accumulation: int | None = None,
    max_steps: int | None = None,
    **options: Any,
) -> EpochLoop:
    """Join a run from a script that loops over epochs and a DataLoader (see docs/train/training-loop.md).

    Use the result as a context manager, and iterate over it in place of `range(epochs)`. In each epoch, `loader` then
    yields this learner's share of the rows, usually in smaller batches, and each optimizer step is reported to the run.
    Between its passes, the model holds the global weights, or its local ones if those lack most of the last epoch.
    After the last pass, it holds the run's final weights. Divide a training metric by the rows that the script has
    counted in the pass, because they are only a part of `len(dataset)`.

    If no broker is named, the loop only counts the epochs, and the script trains exactly as it would without it. Under
    `torchrun`, call this function in every process.

    Args:
        model: The module to train, with any checkpoint already loaded.
        optimizer: The optimizer, or a sequence of optimizers.
        loader: The training loader of a map-style dataset: the object that the script iterates over, so for Accelerate
            and Fabric, the prepared one.
        scheduler: The learning rate scheduler, or a sequence of them. The script still steps it, per epoch or batch.
        epochs: The number of epochs in the whole job or, if they do not count from 0, their `range`.
        start_epoch: The epoch with which the script continues, if it has loaded a checkpoint. A new run then trains
            only the rest of the job. A run that has begun keeps its own progress.
        accumulation: The batches in one optimizer step. Defaults to that of the script's Accelerator, or else to 1.
        max_steps: The script's limit on its optimizer steps, if that ends training before the last epoch does.
        **options: Keyword arguments for join(), such as `data` or `tensors`. `job` may be a dict of the fields in which
            it differs from what the arguments imply, such as `{"divide_rows": False}`.

    Returns:
        The loop. It yields the number of each epoch, beginning with the one that the run is in.

    Raises:
        SettingError: An argument is invalid. The loader also raises it if the script's steps do not match these
            arguments.
        DilocoError: Any of the errors of join(). The loader raises those of Session.step().
        SystemExit: Raised by the loader after SIGTERM (code 143), or if the run was stopped (code 9). The unmerged work
            has been uploaded by then.

    Examples:
        ```python
        with decoupled_diloco.join_epochs(model, optimizer, train_loader, scheduler, epochs=10) as loop:
            for epoch in loop:
                train(model, train_loader, optimizer)
                validate(model, val_loader)
                scheduler.step()
        if loop.is_main_learner:
            torch.save(model.state_dict(), "model.pt")
        ```
    """
    check_options(join, options)
    numbers = range(epochs) if isinstance(epochs, Integral) else epochs
    if not (isinstance(numbers, range) and numbers.step == 1):
        raise SettingError(f"epochs must be a whole number or a range of consecutive ones, not {epochs!r}")
    remaining = range(numbers.start if start_epoch is None else start_epoch, numbers.stop)
    if not names_a_run(options.get("address")):
        log.info("training_alone", message="no broker is named, so this script trains without a run")
        return EpochLoop(remaining)
    check_first_training(options.get("address"), _ONE_LOOP)
    if not loaders.is_map_style(loader):
        raise SettingError(_NOT_A_LOADER)
    if not (numbers and len(loader)):
        raise SettingError(f"there is nothing to train on: {len(numbers)} epochs of {len(loader)} batches")
    if remaining.start < numbers.start:
        raise SettingError(f"start_epoch is {start_epoch}, but the epochs begin with {numbers.start}")

    if accumulation is None:
        accumulation = getattr(getattr(loader, "gradient_state", None), "num_steps", 1)
    job = _job_of_loop(loader, len(numbers), accumulation, max_steps)
    defaults = {
        "job": job,
        "address": None,
        "stop_run": False,
        "share_rows": True,
        "leave_on_sigterm": threading.current_thread() is threading.main_thread(),
    }
    resumed_epochs = remaining.start - numbers.start
    training = Training(
        model,
        optimizer,
        resumed_epochs * job.steps_per_epoch,
        0.0,
        overridden(defaults, options),
        can_share=loaders.can_share_rows(loader),
    )
    try:
        optimizers = [unwrapped(wrapper) for wrapper in as_list(optimizer)]
        return _RunLoop(
            training, model, optimizers, loader, scheduler, job=job, numbers=numbers, resumed_epochs=resumed_epochs
        )
    except BaseException as error:
        training.close(error)
        raise


def _job_of_loop(loader: Any, epochs: int, accumulation: int, max_steps: int | None) -> Job:
    accumulation = Job(accumulation=accumulation).accumulation  # rejects an invalid value before it is a divisor
    steps_per_epoch = math.ceil(len(loader) / accumulation)
    ends_early = max_steps is not None and 0 < max_steps < epochs * steps_per_epoch
    job = job_of(
        steps=max_steps if ends_early else None,
        epochs=None if ends_early else epochs,
        steps_per_epoch=steps_per_epoch,
        rows=len(loader.dataset),
        batch_size=1,  # unused, because the rows and steps of an epoch are known
    )
    divide_rows = loaders.can_divide_rows(loader)
    return replace(job, accumulation=accumulation, divide_accumulation=False, divide_rows=divide_rows)


class EpochLoop:
    """A script's loop over epochs, created by join_epochs(). Iterate over it once, inside its `with` block.

    After a `break`, the end of the block waits for the run's final weights. The other learners keep training.

    Attributes:
        session: The learner's session, or None if the script trains alone.
    """

    def __init__(self, numbers: range) -> None:
        self._numbers = numbers
        self.session: Session | None = None

    def __iter__(self) -> Iterator[int]:
        return iter(self._numbers)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Do nothing, because there is no run to leave."""

    @property
    def is_main_learner(self) -> bool:
        """Whether this is the one learner that should write shared files. See Session.is_main_learner."""
        return self.session is None or self.session.is_main_learner

    def report_loss(self, loss: float | Tensor) -> None:
        """Report the current batch's loss, as a float or a one-element tensor, without any gradient scaler's factor.

        This is optional. It lets the run show the loss, and notice divergence early. The `backward()` of Accelerate and
        Fabric reports the loss by itself.
        """

    def global_weights(self) -> AbstractContextManager[object]:
        """Return a context with the global weights, to evaluate or save in mid-epoch. See Session.global_weights()."""
        return nullcontext()

    def log(self, metrics: Mapping[str, float | Tensor] | None = None, /, **values: float | Tensor) -> None:
        """Report metrics to the run, as in `loop.log(eval_loss=...)`. See Session.log()."""
        if self.session is not None:
            self.session.log(metrics, **values)


@dataclass
class _Step:
    """What the loader has yielded since the last optimizer step."""

    newest_batches: deque[Any]
    batches: int = 0
    tokens: int = 0
    loss: float | Tensor | None = None


class _RunLoop(EpochLoop):
    """The loop of a script that has joined a run.

    Args:
        training: The session. Its `cleanup` undoes all changes to the script's objects.
        model: As for join_epochs(), like `loader` and `scheduler`.
        optimizers: The script's optimizers, without wrappers.
        job: What the script would do alone.
        numbers: The numbers of all epochs of the job.
        resumed_epochs: How many of them the script's own checkpoint has completed.
    """

    session: Session

    def __init__(
        self,
        training: Training,
        model: nn.Module,
        optimizers: Sequence[Any],
        loader: Any,
        scheduler: Any,
        *,
        job: Job,
        numbers: range,
        resumed_epochs: int,
    ) -> None:
        super().__init__(numbers[: math.ceil(job.total_steps / job.steps_per_epoch)])
        self.session = training.session
        self._training = training
        self._rates = LoopRates(training, optimizers, scheduler)
        self._resumed_epochs = resumed_epochs
        self._steps_per_epoch = job.steps_per_epoch
        self._script_steps_left = training.script_steps - resumed_epochs * job.steps_per_epoch
        """The steps until the script's own counter reaches its end. That counts those that a scaler skips too."""
        self._epoch_batches = len(loader)
        self._accumulation = min(job.accumulation, len(loader))
        self._parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self._has_begun = False
        self._epoch_index = 0
        self._evaluated_script_step = -math.inf
        """The run's progress at the end of the latest pass that trained."""
        self._checksums = self._checksum_weights()
        """The checksums of the weights that the script was last given between passes."""
        self._awaits_training = False
        """Whether the current epoch has not had an optimizer step yet, so that the next pass may be its training."""
        self._pass: object | None = None
        """Identifies the training pass that is in progress, if any."""
        self._step = _Step(deque())
        self._checks_left: float = CHECKED_STEPS
        """The steps within which one must match the declared accumulation; infinite once one has."""

        self._swap = training.cleanup.enter_context(ExitStack())
        """Holds the weights for evaluation between training passes. Closing it restores the local weights."""
        self._whole_loader = loaders.copy_loader(loader)
        training.compare_rows(loader)
        loaders.reseed_workers(loader, self.session.data_seed)
        if not training.divide(loader, accumulation=job.accumulation):
            loaders.reseed_order(loader, self.session.data_seed)
            if self.session.adapter.shares_job and training.active:
                training.warn("data_warning", _UNDIVIDED.format(type(loader).__name__))
        _replace_iteration(loader, self._read, training.cleanup)
        for optimizer in optimizers:
            training.cleanup.callback(optimizer.register_step_pre_hook(self._check_step_is_in_pass).remove)
        _watch_backward(self.report_loss, training.cleanup)

    def report_loss(self, loss: float | Tensor) -> None:
        self._step.loss = loss.detach() if isinstance(loss, Tensor) else loss

    @contextmanager
    def global_weights(self) -> Iterator[None]:
        weights = self._training.weights
        with ExitStack() as block:
            if self._training.active and self._pass is not None:
                block.enter_context(self.session.global_weights())
            elif self._training.active and not weights.is_global:  # swaps of the weights cannot be nested
                self._swap.close()
                block.callback(self._swap.enter_context, weights.for_evaluation())
                block.enter_context(self.session.global_weights())
            yield

    # --- epochs ------------------------------------------------------------------------------------------------------
    def __iter__(self) -> Iterator[int]:
        if self._has_begun:
            _fail(_ONE_LOOP)
        self._has_begun = True
        if self._have_weights_changed():
            _fail(_LOADED_AFTER_JOIN)
        last = len(self._numbers) - 1
        self._epoch_index = min(self._training.script_step // self._steps_per_epoch, last)
        self.session.adapter.check_model_copies()
        missed_epochs = self._epoch_index - self._resumed_epochs
        self._rates.begin(self._numbers[self._epoch_index], missed_epochs, is_restored=self._resumed_epochs > 0)
        while True:
            self._awaits_training = True
            yield self._numbers[self._epoch_index]
            self._end_pass()  # the script may still hold its iterator
            self._awaits_training = False
            has_left_before_step = self._step.batches > 0 and not self._has_stepped()
            if has_left_before_step:  # as after `if len(batch) < BATCH_SIZE: break`
                self._training.feed.note_unstepped(self._step.batches, ends_epoch=True)
            self._training.exit_if_preempted()
            if self._epoch_index == last:
                break
            # The last epoch always runs, because scripts save their model in it.
            self._epoch_index = last if self.session.finished else self._epoch_index + 1
        self._finish()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        try:
            if error is None:
                self._finish()
            elif isinstance(error, StopIteration):
                add_note(error, _COUNTED_BATCHES)
        except BaseException as failure:
            error = failure
            raise
        finally:
            self._pass = None
            self._training.close(error)

    def _finish(self) -> None:
        """Wait for the final weights, unless the model has them, and restore the script's loader and optimizers."""
        self._end_pass()
        if self._training.active:
            self._load_local_weights()
            self._training.finish(stopped_early=False)
        self._training.cleanup.close()
        self._training.exit_if_preempted()

    def _is_epoch_over(self, batches: int) -> bool:
        """Whether to end the pass after `batches` batches and a step."""
        run_script_step = self._training.script_step
        if self._epoch_index == len(self._numbers) - 1:
            return self._is_last_epoch_over(batches, run_script_step)
        is_long_run = not self.session.adapter.shares_job and self.session.progress.steps > self._training.script_steps
        if batches >= self._epoch_batches and not is_long_run:  # a run that outlasts the script needs longer passes
            return True
        has_run_left_epoch = run_script_step // self._steps_per_epoch > self._epoch_index
        # A learner that has slept through several epochs catches up by half an epoch at a time. With one step in each,
        # it would evaluate nearly the same weights again and again, which looks like a plateau.
        has_run_advanced = run_script_step - self._evaluated_script_step >= self._steps_per_epoch / 2
        return has_run_left_epoch and has_run_advanced

    def _is_last_epoch_over(self, batches: int, run_script_step: int) -> bool:
        """Whether the script is at its last step, and the run is nearly done. Otherwise the run's end ends the pass."""
        script_steps = self._training.script_steps
        is_at_last_step = 0 <= self._own_script_step(batches) - script_steps < 1
        tolerance = PEERS_FRACTION if self._training.feed.work.has_peers else NEGLIGIBLE_FRACTION
        is_run_nearly_done = script_steps - run_script_step <= max(SLACK_STEPS, tolerance * script_steps)
        return is_at_last_step and is_run_nearly_done

    def _own_script_step(self, batches: int) -> float:
        """Return the step that the script would derive from the epoch's number and the pass's `batches`."""
        return self._epoch_index * self._steps_per_epoch + batches * self._steps_per_epoch / self._epoch_batches

    def _scale_rows(self, batches: int) -> None:
        """Enlarge the next batches if this learner is ahead of the run: by 10% to lose a lead of 10 steps in 100."""
        own_script_step = self._own_script_step(batches)
        lead_steps = own_script_step + SLACK_STEPS - self._training.script_step
        catch_up_steps = min(max(CATCH_UP_STEPS, self._steps_per_epoch), self._training.script_steps - own_script_step)
        self._training.sizer.row_scale = 1 + max(0.0, lead_steps) / max(1.0, catch_up_steps)

    # --- passes over the loader --------------------------------------------------------------------------------------
    def _read(self, read_share: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Yield the batches of one pass of the script's loader. `read_share()` reads up to an epoch of leased rows."""
        is_evaluation = not (self._awaits_training and torch.is_grad_enabled())
        if is_evaluation:
            yield from self._whole_loader
            return
        self._load_local_weights()
        self._training.exit_if_preempted()
        this_pass = object()
        self._pass = this_pass
        self._begin_step()
        try:
            yield from self._train(read_share)
        except GeneratorExit:  # a peek, a `break`, or an exception, which must not wait for the run
            if self._pass is this_pass:
                self._end_pass()
            raise
        is_last_training = self._epoch_index == len(self._numbers) - 1 and not self._awaits_training
        if is_last_training:
            self._training.finish(stopped_early=False)
        self._training.exit_if_preempted()
        self._end_pass()

    def _train(self, read_share: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Yield batches until a step ends the epoch. If the script never steps, the pass ends with the loader."""
        batches = 0
        while True:  # the loader may run out before the epoch is over
            has_trained = False
            for batch in read_share():
                batches += 1
                self._step.newest_batches.append(batch)
                self._step.batches += 1
                self._step.tokens += count_tokens(batch)
                yield batch
                if not self._has_stepped():
                    self._training.feed.note_unstepped(self._step.batches)
                    continue
                has_trained = True
                # A script that resumes may skip to its place in the epoch. Reading afresh gives those rows back.
                has_skipped_ahead = not self.session.local_steps and self._step.batches > self._accumulation
                self._check_step()
                if has_skipped_ahead:
                    self._step.batches = self._accumulation
                self._awaits_training = False
                self._report_step()
                if not self._training.active or self._is_epoch_over(batches):
                    return
                self._scale_rows(batches)
                if has_skipped_ahead:
                    break
            if not has_trained:  # the script has only evaluated on its loader
                if not self.session.local_steps and self._have_weights_changed():
                    _fail(_NO_STEPS)
                return

    def _end_pass(self) -> None:
        """End the training pass, if one is in progress, and load the weights that the script should evaluate."""
        if self._pass is None:
            return
        self._pass = None
        # If the script has left the pass after a step, that may be an exception on this rank only. Reporting the step
        # would wait for the other ranks, so it is put off, unless the script has reached its own limit.
        if self._has_stepped():
            self._awaits_training = False
            if self._script_steps_left <= self._attempted_steps():
                self._report_step()
                self._training.finish(stopped_early=False)
        if self.session.finished:
            self.session.finish()  # undoes any step after the run's end
        elif self._training.active:
            self._swap.enter_context(self._training.weights.for_evaluation())
        if not self._awaits_training:
            self._evaluated_script_step = self._training.script_step
        self._checksums = self._checksum_weights()

    def _load_local_weights(self) -> None:
        """Undo the swap for evaluation, and report the step that _end_pass() may have put off."""
        if self._pass is None and self._have_weights_changed():
            self._training.warn("weights_replaced", _WRITE_DISCARDED)
        self._swap.close()
        if self._has_stepped():
            self._report_step()

    def _have_weights_changed(self) -> bool:
        return not torch.equal(self._checksum_weights(), self._checksums)

    def _checksum_weights(self) -> Tensor:
        """Return the bits of each parameter's sum. Unlike version counters, they ignore a write that was undone."""
        sums = [own_part(parameter.detach()).sum(dtype=torch.float32) for parameter in self._parameters]
        return torch.stack([value.to(sums[0].device) for value in sums]).cpu().view(torch.int32)

    # --- steps -------------------------------------------------------------------------------------------------------
    def _begin_step(self) -> None:
        self._step = _Step(deque(maxlen=self._accumulation))
        self._rates.begin_step()

    def _has_stepped(self) -> bool:
        """Whether an optimizer has stepped on the batches in `_step`."""
        if self.session.finished:  # the session no longer counts steps, so assume the declared accumulation
            return self._step.batches >= self._accumulation
        return self._step.batches > 0 and self.session.adapter.has_stepped

    def _attempted_steps(self) -> int:
        """Return the script steps in `_step`: more than one if a gradient scaler has skipped some."""
        return math.ceil(self._step.batches / self._accumulation)

    def _check_step(self) -> None:
        """Compare the step that has just ended with the declared accumulation, and observe its scheduler."""
        if self.session.finished:
            return
        is_whole = self._step.batches == self._accumulation
        is_first_of_epoch = self._awaits_training  # with `if index % n == 0`, that one has a single batch for any n
        if not is_first_of_epoch:
            self._checks_left = math.inf if is_whole else self._checks_left - 1
        if not self._checks_left:
            _fail(_OTHER_ACCUMULATION.format(actual=self._step.batches, declared=self._accumulation))
        if is_whole:
            self._rates.end_whole_step()

    def _report_step(self) -> None:
        step = self._step
        self._script_steps_left -= self._attempted_steps()
        if self._training.active:
            skipped = [None] * (step.batches - len(step.newest_batches))  # by a scaler; their rows are used up too
            self._training.count_batches([*skipped, *step.newest_batches])
            self._training.step(step.tokens, step.loss)
        self._begin_step()

    def _check_step_is_in_pass(self, *_: object) -> None:
        if self._pass is None:
            _fail(_STEP_OUTSIDE)


@outcome.records_errors
def _fail(message: str) -> None:
    raise SettingError(message)


def _replace_iteration(loader: Any, read: Callable[..., Iterator[Any]], cleanup: ExitStack) -> None:
    """Until `cleanup` closes, make `iter(loader)` return `read(original)`. Python looks it up only in the class."""
    kind = type(loader)
    members = {"__iter__": lambda self: read(lambda: kind.__iter__(self)), "__module__": kind.__module__}
    set_class = vars(object)["__class__"].__set__  # Accelerate's loaders hide this attribute behind a property
    set_class(loader, types.new_class(kind.__name__, (kind,), exec_body=lambda body: body.update(members)))
    cleanup.callback(set_class, loader, kind)


def _watch_backward(report_loss: Callable[[Tensor], None], cleanup: ExitStack) -> None:
    """Until `cleanup` closes, report the loss that the script passes to the `backward()` of Accelerate or Fabric."""

    def backward(original: Callable[..., Any], _owner: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        loss = args[0] if args else kwargs.get("loss", kwargs.get("tensor"))
        if isinstance(loss, Tensor) and loss.numel() == 1:
            report_loss(loss)
        return original(*args, **kwargs)

    for module, method in BACKWARD_METHODS.items():
        if module in sys.modules:
            owner = getattr(sys.modules[module], method.partition(".")[0])
            original = vars(owner)["backward"]
            cleanup.callback(setattr, owner, "backward", original)
            owner.backward = FunctionWrapper(original, backward)


_NOT_A_LOADER = (
    "join_epochs() needs the DataLoader of a map-style dataset as its third argument; read a stream or your own "
    "batches through session.steps() (see `diloco docs step-loop`)"
)
_ONE_LOOP = (
    "a run covers one loop over epochs, so give the script an argument that selects a stage or fold, and start a "
    "separate run for each. To train a stage on this machine only, loop over range() instead of join_epochs()"
)
_UNDIVIDED = (
    "the run cannot divide the rows of this {}, so each learner picks its own, and some are repeated while others are "
    "left out; use a plain DataLoader, without a prefetcher around it, whose sampler has a length"
)
_LOADED_AFTER_JOIN = (
    "the weights changed between join_epochs() and the first epoch, but the run has already taken them; load a "
    "checkpoint, or initialize the model, before join_epochs()"
)
_WRITE_DISCARDED = (
    "the script changed the weights between epochs, but the run continues from its own, so that change is discarded; "
    "load a best checkpoint after the `with` block, and make any other change during an epoch's training"
)
_OTHER_ACCUMULATION = (
    "the script takes an optimizer step every {actual} batches, but join_epochs() has accumulation={declared}, so the "
    "run has the wrong number of steps; pass the script's own accumulation, and start a new run"
)
_STEP_OUTSIDE = (
    "the optimizer stepped outside the epoch's pass over the loader that join_epochs() was given, so the run would "
    "lose that step. Train on that same object, once per epoch, with gradients enabled, and step before asking for the "
    "next batch. Remove any prefetcher that reads ahead. For any other loop, see `diloco docs step-loop`"
)
_COUNTED_BATCHES = (
    "In a run, an epoch can have fewer batches than len(loader). If the script calls next() for each of them, use "
    "`for batch in loader` instead"
)
_NO_STEPS = (
    "the weights changed during a whole pass over the loader, but no torch optimizer stepped, so the run cannot tell "
    "where a step ends; call session.step() yourself (see `diloco docs step-loop`)"
)

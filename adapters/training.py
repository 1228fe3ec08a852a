"""Logic that the adapters share during one call to train() or fit(), or one loop over epochs."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from importlib import import_module
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn

from ..common.config import COPY_VARIABLE, ENDLESS_STEPS
from ..common.data.job import Job
from ..common.errors import RunStopped, SettingError
from ..common.printable import first_names
from ..common.process import outcome
from ..learner.arguments import check_first_training, launcher_options, overridden, tensor_options
from ..learner.checks.training_checks import sample_of
from ..learner.data.loaders import is_map_style
from ..learner.model.optimizer_groups import Optimizers, as_list
from ..learner.session import join
from ..learner.state.logged_metrics import as_number
from .batches import reseed_process
from .evaluation import EvaluationWeights
from .learning_rate import RateWatch, follow_run
from .parameters import placeholder_for, requiring_grad, without_optimizer


def copy_number() -> int:
    """Return which of the learners of `diloco up` this process is (1, 2, ...), or 0 if `up` did not start it."""
    return int(os.environ.get(COPY_VARIABLE) or 0)


def job_of(
    *, steps: int | None, epochs: float | None, steps_per_epoch: int | None, rows: int | None, batch_size: int
) -> Job:
    """Describe a trainer's job. Packing or `drop_last` can make an epoch's steps differ from `rows / batch_size`."""
    if steps_per_epoch is None:
        return Job(steps=steps, epochs=epochs, dataset_size=rows, batch_size=None if rows else batch_size)
    return Job(steps=steps, epochs=epochs, dataset_size=rows, batch_size=rows / steps_per_epoch if rows else batch_size)


def wrap(cleanup: ExitStack, owner: Any, method: str, wrapper: Callable[..., Any]) -> None:
    """Until `cleanup` closes, call `wrapper(original, ...)` in place of one object's method."""
    original = getattr(owner, method)
    if method in vars(owner):
        cleanup.callback(setattr, owner, method, original)
    else:
        cleanup.callback(delattr, owner, method)
    setattr(owner, method, partial(wrapper, original))


def unsupported(library: str, problem: str) -> SettingError:
    """Return the error for a Trainer that lacks or skips a private name that the adapter relies on."""
    return SettingError(
        f"this Trainer cannot join a run with {library} {import_module(library).__version__}, because {problem}, so "
        f"it could save the wrong weights; upgrade decoupled-diloco, or install a version of {library} that "
        "`diloco docs trainers` lists as tested"
    )


def require_names(library: str, owner: object, names: Iterable[str]) -> None:
    """Raise SettingError unless `owner` has these dotted attributes, rather than fail when training has ended."""
    for name in names:
        try:
            attrgetter(name)(owner)
        except AttributeError:
            raise unsupported(library, f"its {type(owner).__name__} has no {name}") from None


class Training:
    """A session, and the changes to a trainer that last as long as the session does.

    Args:
        model: The module to train.
        optimizer: Its optimizers.
        resumed_step: The `script_step` of the checkpoint that the trainer has loaded, or 0.
        resumed_delay: The `Progress.delay` that it has recorded, or 0.
        options: Keyword arguments for join(), including the script's `job`, and those of the callback.
        can_share: The result of can_share_rows(). If False, the trainer keeps its whole batch.
        trained_later: Parameters that the script may unfreeze and add to an optimizer during training.
    """

    @outcome.records_errors
    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizers,
        resumed_step: int,
        resumed_delay: float,
        options: dict[str, Any],
        *,
        can_share: bool,
        trained_later: Collection[Tensor] = (),
    ) -> None:
        self._model = model
        options = overridden(options, launcher_options())
        job: Job = options["job"]
        self._stops_run: bool = options.pop("stop_run")
        self._may_share_rows: bool = options.pop("share_rows")
        if not (can_share and self._may_share_rows):
            job = replace(job, accumulation=1, divide_rows=False)
        if job.total_steps and not job.start:
            job = replace(job, start={"fraction": min(1.0, resumed_step / job.total_steps), "delay": resumed_delay})
        options["job"] = job
        self._copy = copy_number()
        check_first_training(options["address"])
        unheld = without_optimizer(model, optimizer)
        added_later = unheld.keys() & trained_later
        untrained = {each: name for each, name in unheld.items() if each.requires_grad and each not in added_later}
        with requiring_grad(untrained, value=False), requiring_grad(trained_later, value=True):
            session = join(model, [*as_list(optimizer), *placeholder_for(added_later)], **options)
        self.session = session
        self.feed = session.adapter.feed
        self.sizer = self.feed.work.sizer
        self.weights = EvaluationWeights(session)
        self.feed.declare_loader()
        session.adapter.allow_without_optimizer([*untrained, *added_later])
        self._warnings = session.adapter.warnings
        self._warnings.rewordings = _FOR_TRAINERS
        self.called: set[str] = set()
        """The names of the wrapped methods that the trainer has called."""
        self.cleanup = ExitStack()
        """Undoes the changes to the trainer."""
        self._loader_cleanup = self.cleanup.enter_context(ExitStack())
        has_length = job.total_steps not in (0, ENDLESS_STEPS)
        self.script_steps: int = job.total_steps if has_length else session.progress.steps
        self._schedules: dict[RateWatch, Callable[..., None]] = {}
        self._has_scheduler = False
        self._left = False
        reseed_process(session.data_seed)
        if untrained:
            self.warn("parameters_not_trained", _UNTRAINED.format(first_names(list(untrained.values()))))
        has_merged = any(session.adapter.versions)
        is_continuation = session.adapter.settings.start_step > 0
        has_local_tensors = bool(tensor_options(options.get("tensors")).local)
        lacks_local_tensors = has_local_tensors and (has_merged or is_continuation) and not resumed_step
        if lacks_local_tensors and session.finished:
            session.close()
            raise SettingError("the run has finished, but it does not have this site's local tensors; " + _RESUME_LOCAL)
        if lacks_local_tensors:
            self.warn("local_tensors_untrained", "this site's local tensors start over in mid-run; " + _RESUME_LOCAL)
        if session.finished:
            message = "the run has already finished, and its final model is loaded. If you expected training: "
            self.warn("nothing_to_train", message + _ONE_CALL)
        elif resumed_step and (has_merged or not is_continuation):
            self.warn("resumed_into_run", _RESUMED.format(resumed_step, session.progress.step))

    @property
    def active(self) -> bool:
        """Whether this learner is still training in the run."""
        return not (self._left or self.session.finished)

    @property
    def script_step(self) -> int:
        """The run's progress in the script's steps, for checkpoints. Unlike a fraction, it also fits a longer job."""
        if self.script_steps == ENDLESS_STEPS:  # under --max-time, the fraction is that of the time
            return self.session.progress.step
        fraction = self.session.progress.fraction
        last_step = self.script_steps if fraction == 1 else self.script_steps - 1
        return min(round(fraction * self.script_steps), last_step)

    def wrap(self, owner: Any, method: str, wrapper: Callable[..., Any]) -> None:
        """Until close(), call `wrapper(original, ...)` in place of one object's method."""

        def note_call(*args: Any, **kwargs: Any) -> Any:
            self.called.add(method)
            return wrapper(*args, **kwargs)

        wrap(self.cleanup, owner, method, note_call)

    def follow(self, scheduler: Any, period: float = 1) -> None:
        """Make `scheduler`, which the script steps every `period` optimizer steps, follow the run's progress."""
        self._has_scheduler = True
        if (set_rates := follow_run(scheduler, self.session, self.script_steps, period)) is not None:
            self._schedules[RateWatch(scheduler, period, self.session.adapter.ramp)] = set_rates
        else:
            self.warn("schedule_is_local", _LOCAL_SCHEDULE.format(type(scheduler).__name__))

    def set_rates(self, *, advance: bool = True) -> None:
        for watch, set_rates in self._schedules.items():
            set_rates(advance=advance)
            watch.record(self.session.adapter.ramp)

    def keep_script_rates(self) -> None:
        """Stop following each schedule whose rates the script has changed itself, or they would be overwritten."""
        for watch in [each for each in self._schedules if each.has_changed]:
            self.unfollow(watch.scheduler, _OWN_RATE)

    def follows(self, scheduler: Any) -> bool:
        return any(watch.scheduler is scheduler for watch in self._schedules)

    def unfollow(self, scheduler: Any, why: str) -> None:
        """Leave a scheduler's rates to the script from now on, with a warning."""
        for watch in [each for each in self._schedules if each.scheduler is scheduler]:
            del self._schedules[watch]
            watch.undo_ramp()
        self.warn("schedule_is_local", why)

    @contextmanager
    def stepping_schedulers(self) -> Iterator[None]:
        """Enclose a step of the trainer's schedulers, to tell their changes to the rates from the script's."""
        self.keep_script_rates()
        yield
        for watch in self._schedules:
            watch.record(self.session.adapter.ramp)

    def compare_rows(self, loader: Any) -> None:
        """Let the run check that other learners have the same rows as `loader`. A stream cannot be checked."""
        if is_map_style(loader):
            self.feed.compare_rows(loader.dataset, loader)

    def divide(self, loader: Any, **options: Any) -> bool:
        """Until close(), make `loader` read this learner's part of its data. See Feed.divide()."""
        self._loader_cleanup.close()  # a loader that has been reloaded must not stay in memory
        return self._may_share_rows and self.active and self.feed.divide(loader, self._loader_cleanup, **options)

    def count_batches(self, batches: Sequence[Any]) -> None:
        """Record that the trainer has trained on these batches of its loader."""
        self.feed.count_batches(batches)

    @property
    def may_end_epoch(self) -> bool:
        """Whether the trainer can drop the rest of its loader's batches now, which returns their rows to the lease."""
        return self.active and self.feed.may_end_epoch

    def step(self, tokens: int, loss: float | Tensor | None) -> None:
        self.set_rates(advance=False)  # the session checks this step's rates, which the scheduler has overwritten
        if not self._has_scheduler:
            self.session.learning_rate(lambda _: 1.0)  # or the session would warn that a schedule is cut off
        self.session.step(tokens=tokens, loss=loss)
        self.set_rates()
        if self.session.preempted:  # leave now, because saving a checkpoint could use up the grace period
            self.leave()

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Forward the numbers among a trainer's evaluation results to the run."""
        if not self._left:
            self.session.log(
                {name: number for name, each in metrics.items() if (number := as_number(each)) is not None}
            )

    def finish(self, *, stopped_early: bool) -> None:
        """Get the final model after the trainer's last step: end the run, or wait for its end. Leave if that fails."""
        if not self.active:
            return
        # Under `diloco up`, the first copy decides when to stop. The others wait for it, so that all save one model.
        awaits_first_copy = self._stops_run and self._copy > 1 and not self.session.adapter.may_stop
        if not stopped_early or awaits_first_copy:
            self.session.finish()
        elif self._stops_run:
            self.session.stop_run()
        if not self.session.finished:
            self.leave()
            if not self.session.adapter.run_stopped:
                outcome.record(outcome.STOPPED_EARLY)  # or the script's next stage or fold would join the same run

    def leave(self) -> None:
        """Upload any unmerged work and close the session."""
        self._left = True
        self.session.close()

    @contextmanager
    def ending(self) -> Iterator[None]:
        """Enclose the trainer's end-of-training hooks, then restore the final weights and close the session."""
        final = self._sample()
        yield
        if self.session.finished and not self._left:
            if not all(map(torch.equal, final, self._sample())):
                self.warn("final_weights_restored", _RESTORED)
            self.session.finish()  # reloads the final model, including changes that the sample missed
        self.close()
        self.exit_if_preempted()

    def exit_if_preempted(self) -> None:
        """Raise SystemExit after a preemption, or the script would treat the model as final and exit with 0."""
        if self.session.preempted:
            raise SystemExit(RunStopped.exit_code if self.session.adapter.run_stopped else 128 + signal.SIGTERM)

    def close(self, error: BaseException | None = None) -> None:
        self._left = True
        self.cleanup.close()
        self.session.__exit__(type(error), error, None)

    def report_copies(self, callbacks: Iterable[Any]) -> None:
        """Warn about each callback that holds its own copy of the weights, which the run does not synchronize."""
        own = list(self._model.parameters())
        for callback in callbacks:
            held = (list(each.parameters()) for each in vars(callback).values() if isinstance(each, nn.Module))
            same_shapes = (other for other in held if [p.shape for p in other] == [p.shape for p in own])
            if any(other[0] is not own[0] for other in same_shapes):
                self.warn("callback_copies_weights", _COPY.format(type(callback).__name__))

    def warn(self, event: str, message: str) -> None:
        self._warnings.warn(event, message)

    def _sample(self) -> list[Tensor]:
        return [sample_of(each.detach(), 16).cpu() for each in self._model.parameters() if each.requires_grad]


_FOR_TRAINERS = {
    "rows_miscounted": (
        "the loader draws a very different number of rows per step than its batch size implies, so the run's length "
        "and its passes are wrong; give the run its length with --steps"
    ),
    "lr_not_scaled": (
        "each learner takes only part of the script's steps, so its learning rate schedule is cut off before it has "
        "decayed; use a schedule that depends only on the step, or give the run its length with --steps"
    ),
    "rate_is_local": (
        "this learner joined in mid-run, but its learning rate schedule counts its own steps, so it does not match "
        "those of the others; use a schedule that depends only on the step, and let the trainer step it"
    ),
    "steps_skipped": (
        "the script skips many optimizer steps, and their work is not merged; if it trains in fp16, try bf16 instead"
    ),
    "no_tokens": "several batches in a row had no tokens, so they were not merged; check the data and its masks",
}
"""Replacements for the warnings whose usual advice is to call the session, which these scripts do not do."""
_LOCAL_SCHEDULE = (
    "{} follows this learner's own steps instead of the run, so learners that joined at different times use different "
    "learning rates; use a schedule that depends only on the step"
)
_OWN_RATE = (
    "the script sets learning rates beside its scheduler, so both are left as they are, and count this learner's own "
    "steps or epochs; to make them follow the run, express the whole schedule as one scheduler, such as a LambdaLR"
)
_UNTRAINED = (
    "no optimizer holds {}, so the run treats them as frozen although they require gradients; add them to the "
    "optimizer before training, or set requires_grad=False"
)
_ONE_CALL = "a run covers one call to train() or fit(), or one loop, so start a separate run for each stage or fold"
_RESUME_LOCAL = "if this learner has trained before, resume it from its own checkpoint"
_RESUMED = (
    "the script resumed at its step {} and keeps its optimizer state, but the schedule continues from the run's step "
    "{}, and the weights are the run's; only the first learner of a new run keeps a checkpoint's weights"
)
_RESTORED = (
    "a hook replaced the weights at the end of training, which would leave each learner with a different model; the "
    "run's final weights were restored; load other weights after training has returned"
)
_COPY = (
    "{} keeps its own copy of the weights, which is not synchronized: evaluations and checkpoints that use the copy "
    "differ between learners, and training ends with the run's final model instead of the copy"
)

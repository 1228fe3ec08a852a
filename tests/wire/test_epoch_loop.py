"""join_epochs() with one learner, a real broker and a real syncer: the habits of ordinary scripts."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice, pairwise
from pathlib import Path
from typing import Any, NoReturn

import decoupled_diloco
import pytest
import torch
from decoupled_diloco import EpochLoop, SettingError
from decoupled_diloco.syncer.protocol import start_gate
from decoupled_diloco.syncer.storage.model_file import save_model
from learner_thread import shorten_intervals
from logged import Events, logged
from safetensors.torch import load_file
from syncer_run import SyncerRun, syncer_run
from torch import Tensor, nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader
from waiting import pace, wait_for

ROWS = 96
BATCH = 4
STEPS = ROWS // BATCH
EPOCHS = 3
RATE = 0.05


class Script:
    """An ordinary script, which records the rows and the rate of each optimizer step."""

    def __init__(self, *, batch: int = BATCH, layer: Callable[[int], nn.Module] = nn.Identity, **options: Any) -> None:
        self.model = nn.Sequential(nn.Linear(1, 8), layer(8), nn.Tanh(), nn.Linear(8, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=RATE, momentum=0.5)
        self.loader: Any = DataLoader(range(ROWS), batch, shuffle=True, **options)  # type: ignore[arg-type]
        self.rows: list[int] = []
        self.rates: list[float] = []
        self.epoch_ends: list[int] = []

    def join(self, run: SyncerRun | None, scheduler: Any = None, **options: Any) -> EpochLoop:
        address = run and run.address
        options = {"epochs": EPOCHS, "address": address} | options
        loop = decoupled_diloco.join_epochs(self.model, self.optimizer, self.loader, scheduler, **options)
        # This hook runs after the loop's own, so it sees the rate that the optimizer really uses.
        self.optimizer.register_step_pre_hook(lambda optimizer, *_: self.rates.append(optimizer.param_groups[0]["lr"]))
        return loop

    def loss(self, rows: Tensor) -> Tensor:
        inputs = rows[:, None] / ROWS
        return nn.functional.mse_loss(self.model(inputs), inputs.square())

    def train_batch(self, rows: Tensor, *, steps: bool = True) -> None:
        self.loss(rows).backward()  # type: ignore[no-untyped-call]
        self.rows += rows.tolist()
        pace(0.01)
        if steps:
            self.optimizer.step()
            self.optimizer.zero_grad()

    def train(self, after_step: Callable[[], object] = lambda: None, accumulation: int = 1) -> None:
        for index, rows in enumerate(self.loader, 1):
            self.train_batch(rows, steps=index % accumulation == 0)
            after_step()
        self.epoch_ends.append(len(self.rates))

    @property
    def weights(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()


@pytest.fixture
def events(tmp_path: Path) -> Iterator[Events]:
    with logged(tmp_path) as found:
        yield found


@pytest.fixture
def run(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, events: Events
) -> Iterator[SyncerRun]:
    shorten_intervals(monkeypatch)
    monkeypatch.setattr(start_gate, "GATHER_SECONDS", 0.0)
    with syncer_run(tmp_path, open_length=True, fragments=1, overlap=1, **getattr(request, "param", {})) as started:
        yield started


def global_weights(run: SyncerRun) -> list[float]:
    """The syncer's model, in the order of `Script.weights`."""
    file = run.directory / "saved.safetensors"
    save_model(run.store.model, file)
    script = Script()
    script.model.load_state_dict(load_file(file))
    return script.weights.tolist()


def leave_in_epoch(run: SyncerRun, epoch: int, *, epochs: int = EPOCHS) -> None:
    """Let a first learner train up to the middle of `epoch`, and then exit."""
    script = Script()
    with pytest.raises(SystemExit), script.join(run, epochs=epochs) as loop:  # noqa: PT012
        for _ in loop:
            script.train(lambda: len(script.rates) < (epoch + 0.5) * STEPS or exit_cleanly())


def exit_cleanly() -> NoReturn:
    raise SystemExit(0)


SCHEDULERS: dict[str, tuple[Callable[[Any], Any], bool]] = {
    "per epoch": (lambda optimizer: lr_scheduler.StepLR(optimizer, 1, 0.5), False),
    "per batch": (lambda optimizer: lr_scheduler.OneCycleLR(optimizer, RATE, EPOCHS * STEPS), True),
}


def train_with(name: str, run: SyncerRun | None) -> tuple[Script, list[int]]:
    script = Script()
    build, steps_per_batch = SCHEDULERS[name]
    scheduler = build(script.optimizer)
    numbers = []
    with script.join(run, scheduler) as loop:
        for epoch in loop:
            numbers.append(epoch)
            if steps_per_batch:
                script.train(scheduler.step)
            else:
                script.train()
                scheduler.step()
    return script, numbers


def test_without_a_run_the_script_trains_exactly_as_before() -> None:
    results = []
    for joins in False, True:
        torch.manual_seed(0)
        script = Script()
        for _ in script.join(None, epochs=range(1, 3)) if joins else range(1, 3):
            script.train()
        results.append((script.rows, script.weights.tolist()))
    assert results[0] == results[1]


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_lone_learner_keeps_the_scripts_epochs_rows_and_rates(run: SyncerRun, scheduler: str) -> None:
    script, numbers = train_with(scheduler, run)
    alone, _ = train_with(scheduler, None)
    assert numbers == list(range(EPOCHS))
    assert Counter(script.rows) == Counter(alone.rows)
    assert script.rates == pytest.approx(alone.rates)


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_a_late_learner_begins_at_the_runs_epoch_and_rate(run: SyncerRun, events: Events, scheduler: str) -> None:
    leave_in_epoch(run, 1)
    script, numbers = train_with(scheduler, run)
    alone, _ = train_with(scheduler, None)
    assert numbers == [1, 2]
    expected = alone.rates[-len(script.rates) :]
    if scheduler == "per epoch":
        expected = [RATE / 2 if step < script.epoch_ends[0] else RATE / 4 for step in range(len(script.rates))]
    warm_up = [0, *(min(1, step / 20) for step in range(2, len(expected) + 1))]
    assert script.rates == pytest.approx([rate * factor for rate, factor in zip(expected, warm_up, strict=True)])
    assert '"best" checkpoint' in events("joined_in_mid_run")[0]["message"]
    assert not events("schedule_is_local")


def test_a_late_learner_warns_that_a_plateau_scheduler_starts_over(run: SyncerRun, events: Events) -> None:
    leave_in_epoch(run, 1)
    script = Script()
    scheduler = lr_scheduler.ReduceLROnPlateau(script.optimizer)
    with script.join(run, scheduler) as loop:
        for _ in loop:
            script.train()
            scheduler.step(1.0)
    assert "began at epoch 1" in events("schedule_is_local")[0]["message"]
    assert script.rates[0] == pytest.approx(RATE / 20)
    assert script.rates[-1] == RATE


@pytest.mark.parametrize(("rate", "warns"), [("constant", False), ("set by hand", True), ("hidden scheduler", True)])
def test_a_late_learner_without_a_scheduler_warns_unless_its_rate_is_constant(
    run: SyncerRun, events: Events, rate: str, warns: bool
) -> None:
    leave_in_epoch(run, 1)
    script = Script()
    if rate == "hidden scheduler":
        lr_scheduler.StepLR(script.optimizer, step_size=30)
    with script.join(run) as loop:
        for _ in loop:
            script.train()
            if rate == "set by hand":
                script.optimizer.param_groups[0]["lr"] /= 2
    assert len(events("schedule_is_local")) == warns


@pytest.mark.parametrize("copies_first", [True, False])
def test_a_late_learner_warns_of_an_average_with_untrained_weights(
    run: SyncerRun, events: Events, copies_first: bool
) -> None:
    leave_in_epoch(run, 1)
    script = Script()
    averages = [copy.deepcopy(script.model)] if copies_first else []
    with script.join(run) as loop:
        averages.append(copy.deepcopy(script.model))
        for _ in loop:
            script.train()
    assert bool(events("stale_model_copy")) == copies_first


def test_a_learner_that_joins_after_the_end_gets_one_last_epoch_and_the_final_weights(run: SyncerRun) -> None:
    first = Script()
    late = Script()
    with first.join(run, name="first") as loop:
        for _ in loop:
            first.train()
        with late.join(run, name="late") as late_loop:
            for epoch in late_loop:
                late.train()
                assert torch.equal(late.weights, first.weights)
                assert epoch == EPOCHS - 1
    assert len(late.rates) == 1


def test_a_scheduler_that_steps_irregularly_is_left_to_the_script(run: SyncerRun, events: Events) -> None:
    rates = []
    for target in run, None:
        script = Script()
        scheduler = lr_scheduler.ExponentialLR(script.optimizer, 0.5)
        with script.join(target, scheduler) as loop:
            for _ in loop:
                script.train(lambda: len(script.rates) % 10 != 1 or scheduler.step())  # type: ignore[func-returns-value]  # noqa: B023
        rates.append(script.rates)
    assert rates[0] == pytest.approx(rates[1])
    assert events("schedule_is_local")


def test_a_script_that_resumes_trains_only_its_remaining_epochs(run: SyncerRun) -> None:
    script = Script()
    with script.join(run, epochs=range(1, 5), start_epoch=3) as loop:
        numbers = [epoch for epoch in loop if script.train() is None]  # type: ignore[func-returns-value]
    assert numbers == [3, 4]
    assert Counter(script.rows) == dict.fromkeys(range(ROWS), 2)


def test_epochs_may_count_from_one(run: SyncerRun) -> None:
    script = Script()
    with script.join(run, epochs=range(1, 3)) as loop:
        numbers = [epoch for epoch in loop if script.train() is None]  # type: ignore[func-returns-value]
    assert numbers == [1, 2]
    assert len(script.rows) == 2 * ROWS


def test_the_model_holds_fresh_global_weights_between_passes_and_the_final_ones_at_the_end(run: SyncerRun) -> None:
    script = Script()
    validated = []
    were_global = []
    with script.join(run) as loop:
        session = loop.session
        assert session is not None
        for _ in loop:
            # Steps slow down while the merges lag, as they may on a busy machine.
            script.train(lambda: pace(0.05 * max(0, session.adapter.unmerged_steps - 6)))
            validated.append(script.weights)
            with loop.global_weights():
                were_global.append(torch.equal(script.weights, validated[-1]))
        assert session.finished
    assert any(were_global[:-1])
    assert torch.equal(validated[-1], script.weights)
    assert script.weights.tolist() == global_weights(run)


@pytest.mark.parametrize("run", [{"sync_every": 1000}], indirect=True)
def test_the_model_keeps_its_local_weights_between_passes_if_the_global_ones_are_stale(
    run: SyncerRun, events: Events
) -> None:
    script = Script()
    local = []
    with script.join(run) as loop:
        for epoch in loop:
            script.train(lambda: local.append(script.weights))
            if epoch == 1:
                assert torch.equal(script.weights, local[-1])
                with loop.global_weights():
                    assert script.weights.tolist() == global_weights(run) != local[-1].tolist()
                assert torch.equal(script.weights, local[-1])
    assert script.epoch_ends == [STEPS, 2 * STEPS, 3 * STEPS]
    assert script.weights.tolist() == global_weights(run)
    assert not events("weights_replaced")


def test_a_learner_that_slept_through_epochs_does_not_validate_after_each_step(run: SyncerRun) -> None:
    def train_other() -> None:
        other = Script()
        with other.join(run, epochs=16, name="other") as other_loop:
            for _ in other_loop:
                other.train()

    script = Script()
    validated_at = []
    with ThreadPoolExecutor() as pool, script.join(run, epochs=16) as loop:
        session = loop.session
        assert session is not None
        for epoch in loop:
            script.train()
            validated_at.append(session.progress.fraction * 16)
            if epoch == 0:
                training = pool.submit(train_other)
                wait_for(lambda: session.progress.fraction * 16 >= 6, "the other learner has trained five epochs")
    training.result()
    gaps = [later - earlier for earlier, later in pairwise(validated_at) if later < 15]
    assert len(gaps) > 5
    assert min(gaps) > 0.4


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_peeking_and_evaluating_on_the_training_loader_use_up_no_rows(run: SyncerRun, workers: int) -> None:
    script = Script(num_workers=workers, persistent_workers=bool(workers))
    with script.join(run) as loop:
        for _ in loop:
            with torch.no_grad():
                before = torch.cat(list(script.loader))
            next(iter(script.loader))
            script.train()
            weights = script.weights
            after = torch.cat([rows for rows in script.loader if torch.equal(script.weights, weights)])
            assert sorted(before.tolist()) == sorted(after.tolist()) == list(range(ROWS))
    assert Counter(script.rows) == dict.fromkeys(range(ROWS), EPOCHS)
    assert type(script.loader) is DataLoader


def test_steps_that_a_gradient_scaler_skips_are_not_counted(run: SyncerRun, events: Events) -> None:
    script = Script()
    scaler = torch.amp.GradScaler("cpu")
    with script.join(run, accumulation=2) as loop:
        assert loop.session is not None
        for epoch in loop:
            for index, rows in enumerate(script.loader):
                loss = script.loss(rows) * (torch.inf if epoch == 0 and index < 4 else 1)
                scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
                loop.report_loss(loss)
                pace(0.01)
                if index % 2:
                    scaler.step(script.optimizer)
                    scaler.update()
                    script.optimizer.zero_grad()
        assert loop.session.local_steps == len(script.rates)
    assert scaler.get_scale() == 2**14
    assert not events("not_finite")


def test_a_break_waits_for_the_final_weights(run: SyncerRun) -> None:
    script = Script()
    with script.join(run) as loop:
        for _ in loop:
            script.train()
            break
    assert loop.session is not None
    assert loop.session.finished
    assert script.weights.tolist() == global_weights(run)


def test_a_break_at_the_step_limit_leaves_the_final_weights_for_the_last_validation(run: SyncerRun) -> None:
    script = Script()
    limit = STEPS + 10
    validated = []
    with script.join(run, max_steps=limit) as loop:
        for _ in loop:
            for rows in script.loader:
                script.train_batch(rows)
                if len(script.rates) >= limit:
                    break
            validated.append(script.weights.tolist())
    assert len(script.rates) == limit
    assert len(validated) == 2
    assert validated[-1] == global_weights(run)


def test_an_exception_surfaces_without_waiting_for_the_run(run: SyncerRun, events: Events) -> None:
    script = Script()
    with pytest.raises(ZeroDivisionError), script.join(run, epochs=1) as loop:  # noqa: PT012
        for _ in loop:
            script.train(lambda: 1 / (5 - len(script.rates)))
    assert not events("waiting_for_final_model")
    assert events("left")[0]["reason"] == "failed"
    assert loop.session is not None
    assert loop.session.local_steps == 4, "reporting the fifth step could wait for other ranks"


@pytest.mark.parametrize("undoes_it", [False, True])
def test_a_write_between_epochs_is_reported_unless_the_script_undoes_it(
    run: SyncerRun, events: Events, undoes_it: bool
) -> None:
    script = Script()
    with script.join(run) as loop:
        best = copy.deepcopy(script.model.state_dict())
        for _ in loop:
            script.train()
            current = copy.deepcopy(script.model.state_dict())
            script.model.load_state_dict(best)
            if undoes_it:
                script.model.load_state_dict(current)
    assert bool(events("weights_replaced")) != undoes_it


def load_after_joining(script: Script, loop: EpochLoop) -> None:
    script.model.load_state_dict(Script().model.state_dict())
    next(iter(loop))


def accumulate(script: Script, loop: EpochLoop) -> None:
    for _ in loop:
        script.train(accumulation=2)


def accumulate_from_zero(script: Script, loop: EpochLoop) -> None:
    for _ in loop:
        for index, rows in enumerate(script.loader):
            script.train_batch(rows, steps=index % 2 == 0)


def train_on_another_loader(script: Script, loop: EpochLoop) -> None:
    script.loader = Script().loader
    for _ in loop:
        script.train()


def update_by_hand(script: Script, loop: EpochLoop) -> None:
    for _ in loop:
        for _ in script.loader:
            next(script.model.parameters()).data += 1


@pytest.mark.parametrize(
    ("mistake", "cause"),
    [
        (load_after_joining, "load a checkpoint, or initialize the model, before join_epochs"),
        (accumulate, "every 2 batches, but join_epochs.. has accumulation=1"),
        (accumulate_from_zero, "every 2 batches, but join_epochs.. has accumulation=1"),
        (train_on_another_loader, "stepped outside the epoch's pass"),
        (update_by_hand, "no torch optimizer stepped"),
    ],
)
def test_an_unsupported_loop_fails_in_its_first_steps(
    run: SyncerRun, mistake: Callable[[Script, EpochLoop], None], cause: str
) -> None:
    script = Script()
    with pytest.raises(SettingError, match=cause), script.join(run) as loop:
        mistake(script, loop)
    assert len(script.rates) <= 9


def test_a_restored_schedule_needs_its_start_epoch(run: SyncerRun) -> None:
    script = Script()
    scheduler = lr_scheduler.LinearLR(script.optimizer, 1.0, 0.0, EPOCHS * STEPS)
    script.train(scheduler.step)
    with pytest.raises(SettingError, match="start_epoch"), script.join(run, scheduler, epochs=range(1, 3)) as loop:  # noqa: PT012
        for _ in loop:
            script.train(scheduler.step)


def test_a_script_that_takes_exactly_the_loaders_length_keeps_its_rows(run: SyncerRun) -> None:
    script = Script()
    with script.join(run) as loop:
        assert loop.session is not None
        for _ in loop:
            for rows in islice(script.loader, len(script.loader)):
                script.train_batch(rows)
            validated = script.weights.tolist()
    assert loop.session.local_steps == EPOCHS * STEPS
    assert Counter(script.rows) == dict.fromkeys(range(ROWS), EPOCHS)
    assert validated == global_weights(run)


def test_an_evaluation_in_mid_epoch_can_use_the_global_weights(run: SyncerRun) -> None:
    script = Script()
    with script.join(run, epochs=1) as loop:
        initial = script.weights
        for _ in loop:
            for rows in script.loader:
                script.train_batch(rows)
                local = script.weights
                with loop.global_weights():
                    assert len(script.rates) > 1 or torch.equal(script.weights, initial)
                assert torch.equal(script.weights, local)
            with loop.global_weights():
                assert script.weights.tolist() == global_weights(run)


def test_batches_that_a_resuming_script_skips_are_trained_on_later(run: SyncerRun) -> None:
    script = Script()
    with script.join(run) as loop:
        for epoch in loop:
            for index, rows in enumerate(script.loader):
                if epoch > 0 or index >= STEPS // 2:
                    script.train_batch(rows)
    visits = Counter(script.rows)
    assert visits.total() == EPOCHS * ROWS
    assert sum(count != EPOCHS for count in visits.values()) <= 2 * BATCH, "only the first step is misattributed"


def test_a_stream_is_refused_before_joining() -> None:
    script = Script()
    script.loader = iter(script.loader)
    with pytest.raises(SettingError, match=r"session\.steps"):
        script.join(None, address="tcp://127.0.0.1:9")


def test_the_plan_says_if_the_micro_batches_are_too_small(run: SyncerRun) -> None:
    script = Script(batch=8, layer=nn.BatchNorm1d)
    with script.join(run, accumulation=2, epochs=1) as loop:
        for _ in loop:
            script.train(accumulation=2)
    progress = run.rounds.division.progress
    assert progress is not None
    assert "micro-batches are too small" in progress.job.describe(2)
    assert progress.job.global_steps(2) == 3

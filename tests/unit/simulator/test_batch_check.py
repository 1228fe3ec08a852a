"""How a run finds out that a script needs whole batches, and whether dividing them saves time (--divide auto)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from decoupled_diloco import Job
from decoupled_diloco.learner.checks import loss_graph
from diloco_lab.simulator.network import VirtualStorage
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.tape_reader import read_tape
from logged import logged
from scripted_run import Learner, Run
from torch import Tensor
from torch.nn.functional import cross_entropy, log_softmax
from torch.utils.data import DataLoader, IterableDataset

BATCH = 16
STEPS = 400
Loss = Callable[[Tensor, Tensor], Tensor | None]
"""Maps the features of a batch, of shape (rows, 128), and its row numbers to a loss. None skips the batch."""


def plain(features: Tensor, rows: Tensor) -> Tensor:
    return cross_entropy(features[:, :BATCH], rows % BATCH)


def weighted(features: Tensor, rows: Tensor, weights: tuple[float, ...] = (1, 30), **options: Any) -> Tensor:
    return cross_entropy(features[:, : len(weights)], rows % 2, weight=torch.tensor(weights).float(), **options)


def two_towers(features: Tensor, rows: Tensor) -> Tensor:
    return cross_entropy(features @ features.T, torch.arange(len(rows)))


def two_views(features: Tensor, rows: Tensor) -> Tensor:
    views = torch.cat([features, features])
    others = (views @ views.T)[~torch.eye(len(views), dtype=torch.bool)].view(len(views), -1)
    return cross_entropy(others, torch.zeros(2 * len(rows), dtype=torch.long))


def with_memory_bank(features: Tensor, rows: Tensor) -> Tensor:
    return cross_entropy(features @ torch.cat([features, torch.ones(100, 128)]).T, torch.arange(len(rows)))


def question_answering(features: Tensor, rows: Tensor) -> Tensor:
    """The classes are the padded length, which is that of the batch's longest row."""
    lengths = 32 + rows * 37 % 96
    return cross_entropy(features[:, : int(lengths.max())], rows % 7)


def proportional_padding(features: Tensor, rows: Tensor) -> Tensor:
    """The worst case of question answering: the padded length happens to be proportional to the rows."""
    return cross_entropy(features[:, : 4 * len(rows)], rows % 7)


def skipping(features: Tensor, rows: Tensor) -> Tensor | None:
    return plain(features, rows) if len(rows) == BATCH else None


FINDINGS: dict[str, tuple[Loss, str]] = {
    "class weights": (weighted, "class_weights"),
    "class weights and smoothing": (partial(weighted, label_smoothing=0.1), "class_weights"),
    "two towers": (two_towers, "in_batch_classes"),
    "two views": (two_views, "in_batch_classes"),
    "memory bank": (with_memory_bank, "in_batch_classes"),
    "beside a plain loss": (lambda *batch: plain(*batch) + two_towers(*batch), "in_batch_classes"),
    "logsumexp": (lambda features, _: (features @ features.T).logsumexp(1).mean(), "in_batch_classes"),
    "soft targets": (lambda features, _: -log_softmax(features @ features.T, -1).diag().mean(), "in_batch_classes"),
    "skipping": (skipping, "skipped_batches"),
}
ORDINARY: dict[str, Loss] = {
    "as many classes as rows": plain,
    "regression": lambda features, _: features.square().mean(),
    "class weights and a plain mean": lambda *batch: weighted(*batch, reduction="none").mean(),
    "weights that only mask a class": partial(weighted, weights=(1, 1, 0)),
    "nearly equal weights": partial(weighted, weights=(1, 1.1)),
    "a single row": lambda features, rows: cross_entropy(features[0], rows[0] % 2),
    "question answering": question_answering,
    "proportional padding": proportional_padding,
}


class Stream(IterableDataset[int]):
    def __iter__(self) -> Any:
        return iter(range(STEPS * BATCH))


class Script:
    """A loop over steps() with a real optimizer. It records the rows of each optimizer step."""

    def __init__(self, learners: int, loss: Loss, steps: int = STEPS, **options: Any) -> None:
        self.run = Run(learners, limit_seconds=2000, **options)
        self.loss = loss
        self.job = Job(epochs=1, dataset_size=steps * BATCH, batch_size=BATCH)
        self.dataset: Any = range(steps * BATCH)
        self.sizes: defaultdict[str, list[int]] = defaultdict(list)
        self.seconds_of: Callable[[int], float] = lambda rows: 0.01 * rows
        self.compiles = False
        """Whether the first step of each batch size takes 2 s longer."""
        self.overflows = 0
        """The number of first batches after which a gradient scaler skips the step."""
        self.highest_rate_at_half = 0.0

    def train(self, me: Learner) -> None:
        session = me.session
        jitter = Random(session.name)
        optimizer = me.optimizer
        for index, (rows,) in enumerate(session.steps(DataLoader(self.dataset, BATCH))):
            loss = self.loss(next(me.model.parameters()) + torch.ones(len(rows), 1), rows)
            if loss is None:
                continue
            compile_seconds = 0 if len(rows) in self.sizes[session.name] else 2
            me.spend(self.seconds_of(len(rows)) * jitter.uniform(0.9, 1.1) + compile_seconds * self.compiles)
            loss.backward()  # type: ignore[no-untyped-call]
            if index >= self.overflows:
                optimizer.step()
                self.sizes[session.name].append(len(rows))
            optimizer.zero_grad()
            rate = session.learning_rate(lambda fraction: 1 - fraction)
            if session.progress.fraction >= 0.5:
                self.highest_rate_at_half = max(self.highest_rate_at_half, rate)
            session.step(len(rows))

    def add(self, name: str, at: float = 0.0) -> Learner:
        return self.run.add(name, self.job, self.train, at, optimizer=partial(torch.optim.SGD, lr=1e-3))

    def finish(self, names: str = "ab") -> str:
        """Add these learners, run to the end, and return the reason for the job's row limit."""
        self.run.finish(*map(self.add, names))
        shared = self.run.network.rounds.shared
        assert shared is not None
        return shared.job.row_limit.reason


@pytest.mark.parametrize("name", FINDINGS)
def test_a_script_that_smaller_batches_change_gets_whole_ones_and_a_later_decay(name: str, tmp_path: Path) -> None:
    loss, finding = FINDINGS[name]
    script = Script(2, loss, tape=tmp_path / "tape")
    with logged(tmp_path) as events:
        assert script.finish() == finding
    for sizes in script.sizes.values():
        assert sum(rows < BATCH for rows in sizes) <= 5
        assert len(sizes) == pytest.approx(STEPS / 2, rel=0.05)
    assert script.highest_rate_at_half > 0.9
    remedies = {
        "class_weights": 'reduction="none"',
        "skipped_batches": "drop_last",
        "in_batch_classes": "fewer learners",
    }
    assert [remedies[finding] in event["message"] for event in events("fewer_steps")] == [True, True]
    assert replay_decisions(read_tape(tmp_path / "tape")).complete


@pytest.mark.parametrize("name", ORDINARY)
def test_an_ordinary_loss_is_divided(name: str, tmp_path: Path) -> None:
    if ORDINARY[name] is proportional_padding and not hasattr(torch._C._autograd.SavedTensor, "data"):
        pytest.skip("only the targets tell this from in-batch negatives, and this PyTorch cannot show them safely")
    script = Script(2, ORDINARY[name])
    with logged(tmp_path) as events:
        assert script.finish() == "rows"
    assert not events("loss_not_checked")
    assert set(script.sizes["a"][10:-2]) == {BATCH // 2}
    assert script.highest_rate_at_half == pytest.approx(0.5, abs=0.02)


@pytest.mark.parametrize(("loss", "reason"), [(plain, "rows"), (two_towers, "in_batch_classes")])
@pytest.mark.parametrize("overflows", [1, 20])
def test_first_steps_that_a_gradient_scaler_skips_do_not_change_the_result(
    loss: Loss, reason: str, overflows: int
) -> None:
    original = torch.autograd.backward
    script = Script(2, loss, 120)
    script.overflows = overflows
    wrapped = []
    script.run.network.at(6, lambda: wrapped.append(torch.autograd.backward is not original))
    assert script.finish() == reason
    assert wrapped == [False]


def test_whole_batches_that_a_gradient_scaler_skips_are_not_repeated_in_the_next_epoch() -> None:
    taken = {}
    for divide in ("auto", "batch"):
        script = Script(2, plain, 100, divide=divide)
        script.job = replace(script.job, epochs=5)
        script.overflows = 11
        script.finish()
        taken[divide] = len(script.sizes["a"])
    assert taken["auto"] >= 0.98 * taken["batch"] > 450


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # of the compiler, about an input that is not a leaf
def test_a_compiled_loss_is_reported_as_unchecked(tmp_path: Path) -> None:
    script = Script(2, torch.compile(two_towers, backend="aot_eager"), 40)
    with logged(tmp_path) as events:
        assert script.finish() == "rows"
    assert len(events("loss_is_compiled")) == 2


@pytest.mark.parametrize("learners", ["ab", "abcdef"])
@pytest.mark.parametrize("steps", [40, 120, 400])
def test_the_check_costs_at_most_one_step_or_2_percent(steps: int, learners: str) -> None:
    taken = {}
    for divide in ("auto", "batch"):
        script = Script(len(learners), plain, steps, divide=divide)
        script.finish(learners)
        taken[divide] = sum(map(len, script.sizes.values())) / len(learners)
        assert (script.sizes["a"][0] == BATCH) == (divide == "auto")
    assert taken["batch"] - taken["auto"] <= max(1, 0.02 * steps)


@pytest.mark.parametrize("name", ["class weights", "two towers", "skipping"])
def test_a_short_job_of_many_learners_is_checked_too(name: str) -> None:
    loss, finding = FINDINGS[name]
    script = Script(4, loss, 60)
    assert script.finish("abcd") == finding
    assert all(sizes[-2] == BATCH for sizes in script.sizes.values())


@pytest.mark.parametrize("name", ["two towers", "skipping"])
def test_a_stream_is_checked_too(name: str) -> None:
    loss, finding = FINDINGS[name]
    script = Script(2, loss)
    script.dataset = Stream()
    assert script.finish() == finding
    assert set(script.sizes["a"][15:]) == {BATCH}


def test_class_weights_are_found_in_any_backward_pass_and_when_offloaded() -> None:
    def loss(features: Tensor, rows: Tensor) -> Tensor:
        with torch.autograd.graph.save_on_cpu():
            weighted(features, rows).backward(retain_graph=True)  # type: ignore[no-untyped-call]
        return plain(features, rows)

    assert Script(2, loss).finish() == "class_weights"


def test_a_late_learner_gets_an_equal_share_after_its_whole_batches() -> None:
    script = Script(1, plain)
    script.add("late", at=20)
    assert script.finish("a") == "rows"
    assert set(script.sizes["late"][40:-2]) == {BATCH // 2}


def test_a_short_job_in_steps_keeps_them_on_whole_batches() -> None:
    script = Script(2, two_towers)
    script.job = Job(steps=200, dataset_size=STEPS * BATCH, batch_size=BATCH)
    assert script.finish() == "in_batch_classes"
    assert len(script.sizes["a"]) == pytest.approx(200, rel=0.05)


@pytest.mark.parametrize("name", ["two towers", "skipping"])
def test_the_check_ends_when_a_second_learner_joins_late(name: str) -> None:
    loss, finding = FINDINGS[name]
    script = Script(1, loss)
    script.add("late", at=20)
    assert script.finish("a") == finding
    assert sum(rows < BATCH for rows in script.sizes["a"]) <= 5


def test_a_finding_holds_for_a_restarted_syncer_and_a_late_learner() -> None:
    script = Script(2, weighted, storage=VirtualStorage(0.01))
    script.run.network.at(8, partial(script.run.network.kill_syncer, 1))
    script.add("late", at=15)
    assert script.finish() == "class_weights"
    assert set(script.sizes["late"]) == set(script.sizes["a"][15:]) == {BATCH}


def test_divide_batch_skips_the_check() -> None:
    script = Script(2, weighted, divide="batch")
    assert script.finish() == "rows"
    assert BATCH not in script.sizes["a"]


def test_a_graph_that_cannot_be_read_only_causes_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(loss_graph, "MEAN_REDUCTION")  # fails where a renamed attribute of torch would
    script = Script(2, weighted)
    with logged(tmp_path) as events:
        assert script.finish() == "rows"
    assert len(events("loss_not_checked")) == 2


@pytest.mark.parametrize("learners", ["a", "ab"])
def test_backward_is_restored_after_the_first_steps(learners: str) -> None:
    original = torch.autograd.backward
    script = Script(len(learners), plain)
    is_restored = []
    for seconds in (0.1, 10):
        script.run.network.at(seconds, lambda: is_restored.append(torch.autograd.backward is original))
    script.finish(learners)
    assert is_restored == [False, True]


@pytest.mark.parametrize(("fails_at", "names_option"), [(0, True), (20, False)])
def test_running_out_of_memory_on_a_whole_batch_names_the_option(
    fails_at: int, names_option: bool, tmp_path: Path
) -> None:
    def loss(features: Tensor, rows: Tensor) -> Tensor:
        if len(script.sizes["a"]) >= fails_at:
            raise torch.OutOfMemoryError("out of memory")
        return plain(features, rows)

    script = Script(2, loss)
    with pytest.raises(torch.OutOfMemoryError) as raised, logged(tmp_path) as events:
        script.finish()
    notes = str(getattr(raised.value, "__notes__", events("possible_cause")))
    assert ("--divide batch" in notes) == names_option
    assert "--divide steps" not in notes


@pytest.mark.parametrize("compiles", [False, True])
@pytest.mark.parametrize(("fixed_seconds", "row_seconds"), [(0.16, 0), (0.128, 0.002), (0.08, 0.005), (0, 0.01)])
def test_the_run_says_whether_dividing_saves_time(
    fixed_seconds: float, row_seconds: float, compiles: bool, tmp_path: Path
) -> None:
    script = Script(2, plain)
    script.seconds_of = lambda rows: fixed_seconds + row_seconds * rows
    script.compiles = compiles
    with logged(tmp_path) as events:
        script.finish()
    messages = [event["message"] for event in events("dividing_saves_no_time")]
    assert len(messages) == (2 if fixed_seconds > 0.1 else 0)
    assert all("--divide steps" in message for message in messages)
    alone_seconds = script.run.network.syncer.status.run_metrics(script.run.rounds, "finished").alone_seconds
    assert alone_seconds == pytest.approx(STEPS * 0.16 + 2 * compiles, rel=0.1)

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.tensors.fragmentation import balanced_plan, default_fragments
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.recipes.task import EVALUATED_TOKENS, WARM_UP_STEPS, schedule
from decoupled_diloco.recipes.text_task import TextTask
from decoupled_diloco.recipes.transformer import Transformer, sample

SMALL = TaskSettings(layers=2, width=32, sequence_length=16, batch_sequences=8)


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """Models this small are many times slower with several threads on a busy machine."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def randomised(model: Transformer) -> Transformer:
    """The model as if after training: no branch is silent any more."""
    torch.manual_seed(1)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter) * 0.1)
    return model


def test_the_parameters_are_a_function_of_the_seed_whatever_was_drawn_before() -> None:
    one = Transformer(SMALL, seed=5)
    torch.rand(7)
    two, other = Transformer(SMALL, seed=5), Transformer(SMALL, seed=6)
    pairs = list(zip(one.parameters(), two.parameters(), other.parameters(), strict=True))
    assert all(torch.equal(a, b) for a, b, _ in pairs)
    assert not all(torch.equal(a, c) for a, _, c in pairs)


def test_the_first_guess_is_uniform() -> None:
    model = Transformer(SMALL, seed=0)
    tokens = torch.randint(0, 256, (4, 16))
    assert TextTask(SMALL).loss(model, (tokens, tokens)).item() == pytest.approx(5.545177, abs=1e-5)


def test_the_default_model_has_about_a_million_parameters_in_fragments_of_like_size() -> None:
    task = TaskSettings()
    layout = layout_of(Transformer(task, seed=0))
    assert 0.7e6 < layout.parameters < 1.3e6
    assert layout.static_bytes == 0
    assert default_fragments(layout, RunSettings()) == 4
    for fragments in (4, 24):
        plan = balanced_plan(layout, fragments)
        assert max(f.parameters for f in plan.fragments) < 2 * plan.parameters / fragments


def test_the_embeddings_are_merged_by_the_mean_and_all_else_by_direction() -> None:
    kinds = {t.name: t.merge for t in layout_of(Transformer(SMALL, seed=0)).tensors}
    averaged = {name for name, merge in kinds.items() if merge == "mean"}
    assert averaged == {name for name in kinds if name.startswith("embeddings.")}


def test_no_position_sees_a_later_byte() -> None:
    model = randomised(Transformer(SMALL, seed=0))
    tokens = torch.randint(0, 256, (1, 16))
    changed = tokens.clone()
    changed[0, 9:] = (changed[0, 9:] + 1) % 256
    before, after = model(tokens), model(changed)
    assert torch.equal(before[0, :9], after[0, :9])
    assert not torch.equal(before[0, 9:], after[0, 9:])


def test_every_parameter_gets_a_gradient_and_is_stepped() -> None:
    model = randomised(Transformer(SMALL, seed=0))
    task = TextTask(SMALL)
    before = [p.detach().clone() for p in model.parameters()]
    tokens = torch.randint(0, 256, (4, 16))
    task.inner_step(model, task.optimizers(model), (tokens, tokens), fraction=0.0, local_step=0)
    unmoved = [n for (n, p), old in zip(model.named_parameters(), before, strict=True) if torch.equal(p, old)]
    assert unmoved == []


def test_a_few_steps_on_a_simple_text_bring_the_loss_far_below_uniform(tmp_path: Path) -> None:
    (tmp_path / "text").write_bytes(b"the quick brown fox jumps over the lazy dog. " * 200)
    task = TextTask(replace(SMALL, inner_lr=1e-2), tmp_path / "text")
    model = Transformer(SMALL, seed=0)
    optimizers, stream = task.optimizers(model), task.batches(0, "a", 1)
    for _ in range(60):
        task.inner_step(model, optimizers, next(stream), fraction=0.0, local_step=WARM_UP_STEPS)
    assert task.evaluate(model, "B", "small", seed=0) < 1.5
    assert sample(model, b"the quick brown ", 10, temperature=0) == b"fox jumps "


def test_an_evaluation_is_the_mean_over_the_fixed_windows_and_changes_nothing(tmp_path: Path) -> None:
    (tmp_path / "text").write_bytes(bytes(torch.randint(0, 256, (20_000,)).tolist()))
    task, examples = TextTask(SMALL, tmp_path / "text"), EVALUATED_TOKENS["small"] // SMALL.sequence_length
    model = randomised(Transformer(SMALL, seed=0))
    before = [p.detach().clone() for p in model.parameters()]
    judged, again = task.held_out("A", examples, 3), task.held_out("A", examples, 3)
    assert torch.equal(judged[0], again[0])
    with torch.no_grad():
        whole = float(task.loss(model, judged))
    assert task.evaluate(model, "A", "small", seed=3) == pytest.approx(whole, abs=1e-5)
    assert all(torch.equal(p, old) for p, old in zip(model.parameters(), before, strict=True))


def test_validation_windows_differ_between_seeds_and_parts(tmp_path: Path) -> None:
    (tmp_path / "text").write_bytes(bytes(torch.randint(0, 256, (40_000,)).tolist()))
    task = TextTask(SMALL, tmp_path / "text")
    one, two, other = task.held_out("A", 9, 0)[0], task.held_out("A", 9, 1)[0], task.held_out("B", 9, 0)[0]
    assert not torch.equal(one, two)
    assert not torch.equal(one, other)


def test_what_the_model_writes_is_a_function_of_the_seed() -> None:
    model = randomised(Transformer(SMALL, seed=0))
    one = sample(model, b"def ", 40, seed=1)
    assert len(one) == 40
    assert sample(model, b"def ", 40, seed=1) == one
    assert sample(model, b"def ", 40, seed=2) != one
    assert sample(model, b"", 3, temperature=0) == sample(model, b"", 3, temperature=0, seed=9)


def test_the_learning_rate_rises_over_a_learners_first_steps_and_falls_with_the_run() -> None:
    assert 0 < schedule(0.0, 0) < schedule(0.0, WARM_UP_STEPS // 2) < schedule(0.0, WARM_UP_STEPS) == 1
    assert schedule(0.5, 0) < schedule(0.5, WARM_UP_STEPS) == 0.5
    assert schedule(1.0, 1000) == 0

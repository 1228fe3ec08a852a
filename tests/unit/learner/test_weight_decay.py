"""A learner reports the weight decay in each delta. With zero gradients, the delta shows what the true share is."""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest
import torch
from decoupled_diloco.common.net.messages import MAX_DECAY_SHARES
from decoupled_diloco.common.tensors.flat_vectors import views
from decoupled_diloco.learner.state.mailbox import Arrival, Capture, PublicFragment
from lone_session import Lone, backward
from torch import nn
from torch._dynamo.testing import CompileCounter
from torch.optim import SGD, AdamW, Optimizer


def two_tensors(dtype: torch.dtype = torch.float32) -> nn.ParameterList:
    return nn.ParameterList([torch.ones(8, dtype=dtype), torch.ones(8, dtype=dtype)])


def train(lone: Lone, optimizers: Sequence[Optimizer], steps: int = 1) -> None:
    for _ in range(steps):
        backward(lone.local_model.model, 0.0)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        lone.session.step(tokens=1)


def capture(lone: Lone, step: Callable[[], object]) -> Capture:
    """Take a step, and return the capture that follows it."""
    lone.request(lone.session.local_steps)
    step()
    (answer,) = lone.answers()
    return answer


def assert_true_shares(lone: Lone, answer: Capture) -> None:
    pairs = zip(views(lone.fragment, answer.anchor), views(lone.fragment, answer.theta), strict=True)
    shares = [1 - float(theta[0] / anchor[0]) for anchor, theta in pairs]
    assert any(shares)
    assert list(answer.decay_shares) == pytest.approx(shares, rel=0.01)


class Wrapper(Optimizer):
    """Shares the groups of another optimizer, as Lookahead does. PyTorch reports the steps of both."""

    def __init__(self, parameters: Any, inner: Callable[..., Optimizer] = AdamW, **options: Any) -> None:
        self.inner = inner(parameters, **options)
        super().__init__(self.inner.param_groups, {})

    def step(self) -> None:  # type: ignore[override]
        self.inner.step()


@pytest.mark.parametrize("make", [AdamW, partial(AdamW, fused=True), torch.optim.Adafactor, Wrapper])
@pytest.mark.parametrize("as_rate", [float, torch.tensor])
def test_the_shares_follow_a_schedule(make: Callable[..., Optimizer], as_rate: Callable[[float], Any]) -> None:
    model = two_tensors()
    optimizer = make(model.parameters(), lr=1.0, weight_decay=0.1)
    lone = Lone(model, optimizer)
    for step in range(30):
        optimizer.param_groups[0]["lr"] = as_rate(0.002 * step)
        train(lone, [optimizer])
    assert_true_shares(lone, capture(lone, lambda: train(lone, [optimizer])))


@pytest.mark.parametrize("several", ["groups", "optimizers"])
def test_each_tensor_has_the_share_of_its_own_group(several: str) -> None:
    model = two_tensors()
    groups = [{"params": [model[0]], "weight_decay": 0.2}, {"params": [model[1]], "lr": 0.03, "weight_decay": 0.1}]
    optimizers = [AdamW(groups)] if several == "groups" else [AdamW([group]) for group in groups]
    lone = Lone(model, optimizers)
    train(lone, optimizers, 5)
    assert_true_shares(lone, capture(lone, lambda: train(lone, optimizers)))


@pytest.mark.parametrize("used_steps", [0, 2])
def test_a_tensor_is_decayed_only_in_the_steps_in_which_it_has_a_gradient(used_steps: int) -> None:
    model = two_tensors()
    optimizer = AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    lone = Lone(model, optimizer)
    train(lone, [optimizer], used_steps)
    model[1].requires_grad_(False)
    train(lone, [optimizer], 5)
    assert_true_shares(lone, capture(lone, lambda: train(lone, [optimizer])))


@pytest.mark.parametrize("fused", [False, True])
def test_steps_that_a_gradient_scaler_skips_add_no_decay(*, fused: bool) -> None:
    model = two_tensors()
    optimizer = AdamW(model.parameters(), lr=0.01, weight_decay=0.1, fused=fused)
    scaler = torch.amp.GradScaler("cpu")
    lone = Lone(model, optimizer)
    for gradient in (0.0, math.inf, math.inf, 0.0):
        backward(model, gradient)
        scaler.scale(torch.ones(()))
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        lone.session.step(tokens=1)
    assert_true_shares(lone, capture(lone, lambda: train(lone, [optimizer])))


def test_an_optimizer_that_is_created_after_the_join_has_shares() -> None:
    model = two_tensors()
    lone = Lone(model, AdamW(model.parameters()))
    later = AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    train(lone, [later], 3)
    assert_true_shares(lone, capture(lone, lambda: train(lone, [later])))


def test_master_weights_have_shares() -> None:
    model = two_tensors(torch.bfloat16)
    masters = {name: parameter.detach().float() for name, parameter in model.named_parameters()}
    optimizer = AdamW(masters.values(), lr=0.01, weight_decay=0.1)
    lone = Lone(model, optimizer, masters)

    def step() -> None:
        for master in masters.values():
            master.grad = torch.zeros_like(master)
        optimizer.step()
        lone.session.step(tokens=1)

    assert_true_shares(lone, capture(lone, step))


@pytest.mark.parametrize(("dtype", "weight_decay"), [(torch.float32, 0.0), (torch.bfloat16, 0.1)])
def test_weights_that_do_not_decay_have_no_shares(dtype: torch.dtype, weight_decay: float) -> None:
    model = two_tensors(dtype)
    optimizer = AdamW(model.parameters(), lr=0.01, weight_decay=weight_decay)
    lone = Lone(model, optimizer)
    answer = capture(lone, lambda: train(lone, [optimizer]))
    assert model[0][0] == 1
    assert answer.decay_shares == ()


@pytest.mark.parametrize(("is_merged", "steps"), [(True, 4), (False, 1)], ids=["rebased", "overwritten"])
def test_the_next_delta_has_the_decay_of_the_steps_that_an_adoption_keeps(steps: int, *, is_merged: bool) -> None:
    model = two_tensors()
    optimizer = AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    lone = Lone(model, optimizer)
    train(lone, [optimizer], 10)
    first = capture(lone, lambda: train(lone, [optimizer]))
    train(lone, [optimizer], 2)
    lone.version += 1
    public = PublicFragment(lone.version, first.theta, "")
    lone.mailbox.deliver([Arrival(0, 1, public, first.until if is_merged else None)])
    train(lone, [optimizer])
    second = capture(lone, lambda: train(lone, [optimizer]))
    assert second.until.steps - second.since.steps == steps
    assert_true_shares(lone, second)


def test_a_reset_discards_the_decay_so_far() -> None:
    model = two_tensors()
    optimizer = AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    lone = Lone(model, optimizer)
    train(lone, [optimizer], 10)
    first = capture(lone, lambda: train(lone, [optimizer]))
    lone.mailbox.drop()
    lone.mailbox.deliver([Arrival(0, 1, PublicFragment(lone.version, first.anchor, ""), first.until)], reset=True)
    train(lone, [optimizer], 3)
    assert_true_shares(lone, capture(lone, lambda: train(lone, [optimizer])))


def test_a_delta_that_replaces_an_unmerged_one_includes_its_decay() -> None:
    model = two_tensors()
    optimizer = AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    lone = Lone(model, optimizer)
    for _ in range(3):
        assert_true_shares(lone, capture(lone, lambda: train(lone, [optimizer])))


def test_a_last_delta_has_shares() -> None:
    model = two_tensors()
    optimizer = AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    lone = Lone(model, optimizer)
    train(lone, [optimizer], 3)
    lone.session.close()
    work = lone.mailbox.unmerged
    assert work is not None
    assert_true_shares(lone, work.read_model(work.requests[0]))


class OnlyDecay(Optimizer):
    """Decays the weights by 0.1% per step, whatever its groups say."""

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        for parameter in self.param_groups[0]["params"]:
            parameter.mul_(0.999)


@pytest.mark.parametrize(
    "make",
    [
        partial(torch.optim.Adadelta, lr=1.0, weight_decay=0.01),
        partial(OnlyDecay, defaults={"lr": 0.1, "weight_decay": 0.1, "scale_parameter": True}),
    ],
    ids=["Adadelta", "the groups of Adafactor"],
)
def test_an_optimizer_that_rescales_its_rate_has_no_shares(make: Callable[..., Optimizer]) -> None:
    model = two_tensors()
    optimizer = make(model.parameters())
    lone = Lone(model, optimizer)
    answer = capture(lone, lambda: train(lone, [optimizer]))
    assert 0.995 < model[0][0] < 1, "lr * weight_decay would give 0.99"
    assert answer.decay_shares == ()


class Renamed(torch.optim.RMSprop):
    pass


@pytest.mark.parametrize(
    "make", [SGD, torch.optim.Adam, torch.optim.Adagrad, torch.optim.RAdam, Renamed, partial(Wrapper, inner=SGD)]
)
def test_an_l2_penalty_has_no_shares(make: Callable[..., Optimizer]) -> None:
    model = two_tensors()
    optimizer = make(model.parameters(), lr=0.01, weight_decay=0.1)
    lone = Lone(model, optimizer)
    answer = capture(lone, lambda: train(lone, [optimizer]))
    assert model[0][0] < 1
    assert answer.decay_shares == ()


def test_the_shares_include_a_warm_up_that_is_hidden_from_the_groups() -> None:
    model = two_tensors()
    optimizer = AdamW(model.parameters(), weight_decay=0.1)
    lone = Lone(model, optimizer, t=50)
    (group,) = optimizer.param_groups
    # As in join_epochs(). PyTorch runs an optimizer's own hooks before the global ones.
    optimizer.register_step_pre_hook(lambda *_: group.update(lr=0.01 * lone.session.adapter.ramp))
    optimizer.register_step_post_hook(lambda *_: group.update(lr=0.01))
    assert lone.session.adapter.ramp < 0.1
    train(lone, [optimizer], 24)
    assert_true_shares(lone, capture(lone, lambda: train(lone, [optimizer])))


@pytest.mark.parametrize(
    "group",
    [{"lr": None}, {"lr": math.nan}, {"lr": -0.1}, {"lr": 20.0}, {"lr": torch.ones(2)}, {"weight_decay": None}],
    ids=str,
)
def test_a_step_with_unusable_hyperparameters_adds_no_decay(group: dict[str, Any]) -> None:
    model = two_tensors()
    optimizer = OnlyDecay(model.parameters(), {"lr": 0.01, "weight_decay": 0.1})
    lone = Lone(model, optimizer)
    train(lone, [optimizer], 8)
    optimizer.param_groups[0] |= group
    answer = capture(lone, lambda: train(lone, [optimizer]))
    assert answer.decay_shares == pytest.approx((0.008, 0.008), rel=0.01)


def test_a_fragment_with_too_many_tensors_for_a_message_has_no_shares() -> None:
    model = nn.ParameterList([torch.ones(1) for _ in range(MAX_DECAY_SHARES + 1)])
    optimizer = AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    lone = Lone(model, optimizer)

    def step() -> None:
        model[0].grad = torch.zeros(1)
        optimizer.step()
        lone.session.step(tokens=1)

    assert capture(lone, step).decay_shares == ()


@pytest.fixture
def compilations() -> CompileCounter:
    """A compiler backend that counts its calls."""
    gc.collect()  # the hooks of earlier tests' sessions are traced too, so their later removal would recompile
    return CompileCounter()


def test_the_order_in_which_optimizers_step_causes_no_recompilation(compilations: CompileCounter) -> None:
    model = nn.ParameterList([torch.ones(8) for _ in range(3)])
    optimizers = [OnlyDecay([parameter], {"lr": torch.tensor(0.01), "weight_decay": 0.1}) for parameter in model]
    lone = Lone(model, optimizers)
    step_optimizer = torch.compile(lambda optimizer: optimizer.step(), backend=compilations)
    backward(model, 0.0)
    counts = []
    for order in ([0, 1, 2], [0, 1, 2], [1, 2], [2], [0, 2], [0, 0, 1, 1, 2, 2]):
        for index in order:
            step_optimizer(optimizers[index])
        lone.session.step(tokens=1)
        counts.append(compilations.frame_count)
    assert counts[-1] == counts[1] > 0


@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # of an import in the compiler
def test_a_compiled_optimizer_is_not_recompiled_as_its_decay_adds_up(compilations: CompileCounter) -> None:
    model = two_tensors()
    rate = torch.tensor(0.01)
    optimizer = AdamW(model.parameters(), lr=rate, weight_decay=0.1)
    lone = Lone(model, optimizer)

    @torch.compile(backend=compilations)
    def step_optimizer() -> None:
        optimizer.step()

    def step() -> None:
        rate.mul_(0.9)
        backward(model, 0.0)
        step_optimizer()
        lone.session.step(tokens=1)

    for _ in range(3):
        step()
    warm = compilations.frame_count
    for _ in range(5):
        step()
    answer = capture(lone, step)
    assert compilations.frame_count == warm
    if torch.__version__ >= "2.13":  # some older versions of torch.compile remove the optimizer's hooks
        assert_true_shares(lone, answer)

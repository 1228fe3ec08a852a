"""Learners of one run may differ in batch size, accumulation and precision: merges weight them by their tokens."""

from __future__ import annotations

import torch
from own_learners import OwnLearner, run_of
from session_mailbox import mailbox_of
from torch import Tensor, nn

ROWS = 4


def regression() -> nn.Linear:
    """8 weights, which are few enough to be merged by the plain mean."""
    torch.manual_seed(0)
    return nn.Linear(8, 1, bias=False)


class Regression(OwnLearner):
    """Its step is on `micro_batches` batches of `rows` examples; a bf16 model has an f32 master."""

    def __init__(self, seed: int, rows: int, micro_batches: int = 1, dtype: torch.dtype = torch.float32) -> None:
        model = regression().to(dtype)
        self.stepped: Tensor = model.weight if dtype == torch.float32 else model.weight.detach().float()
        masters = None if self.stepped is model.weight else {"weight": self.stepped}
        super().__init__(model, torch.optim.SGD([self.stepped], lr=0.1), masters)
        self.rows, self.micro_batches, self.random = rows, micro_batches, torch.Generator().manual_seed(seed)
        self.history: list[Tensor] = []
        """The weights after each step, before anything is adopted."""
        self.first_merge: tuple[Tensor, int] | None = None
        """The adopted weights, and the learner's steps that are in them."""

    def train(self) -> int:
        self.model.zero_grad()
        for _ in range(self.micro_batches):
            x = torch.randn(self.rows, 8, generator=self.random)
            output = self.model(x.to(self.model.weight.dtype)).float()  # type: ignore[arg-type]
            torch.autograd.backward(nn.functional.mse_loss(output, x.sum(1, keepdim=True)) / self.micro_batches)
        self.stepped.grad = self.model.get_parameter("weight").grad.float()  # type: ignore[union-attr]
        self.optimizer.step()
        self.model.get_parameter("weight").data.copy_(self.stepped)
        self.history.append(self.stepped.detach().clone())
        return self.rows * self.micro_batches

    def end_step(self) -> bool:
        goes_on = super().end_step()
        (public,) = mailbox_of(self.session).public
        if self.first_merge is None and public.contributors:
            merged = public.part_of((self.session.name, self.session.adapter.incarnation))
            assert merged is not None
            self.first_merge = self.stepped.detach().clone(), merged.steps
        return goes_on


def test_a_merge_of_three_batch_sizes_is_their_mean_weighted_by_tokens() -> None:
    learners = {
        "a": Regression(1, ROWS),
        "b": Regression(2, ROWS, micro_batches=2),
        "c": Regression(3, 4 * ROWS, dtype=torch.bfloat16),
    }
    run_of(learners, regression(), steps=12, sync_every=12, codec_up="f32", codec_down="f32", adopt="overwrite").run()
    weighted, total = torch.zeros(1, 8), 0.0
    for learner, tokens_per_step in zip(learners.values(), (4, 8, 16), strict=True):
        assert learner.first_merge is not None
        steps = learner.first_merge[1]
        weight = steps * tokens_per_step
        weighted, total = weighted + weight * learner.history[steps - 1], total + weight
    for learner in learners.values():
        assert learner.first_merge is not None
        torch.testing.assert_close(learner.first_merge[0], weighted / total)
        assert learner.session.finished
        assert torch.equal(learner.stepped, learners["a"].stepped)

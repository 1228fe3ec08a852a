"""join(optional=True) without a run."""

from __future__ import annotations

import pytest
import torch
from decoupled_diloco import Job, PeerLost, Session, SettingError, join
from deployment import join_deployed
from torch import nn


@pytest.fixture(autouse=True)
def _no_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DILOCO_BROKER", raising=False)


def test_the_script_trains_exactly_as_it_would_without_a_session() -> None:
    def train(*, joins: bool) -> torch.Tensor:
        torch.manual_seed(0)
        model = nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters())
        session = join(model, optimizer, optional=True, job=Job(steps=10, epochs=2)) if joins else None
        for batch in range(100 if session else 20):
            model(torch.randn(4)).square().sum().backward()
            if batch % 2:  # two micro-batches for each step
                rate = session.learning_rate(lambda done: 0.1 * (1 - done)) if session else 0.1 * (1 - batch // 2 / 10)
                optimizer.param_groups[0]["lr"] = rate
                optimizer.step()
                optimizer.zero_grad()
            if session and not session.step(tokens=1):
                assert (session.finished, session.local_steps, session.progress.tokens) == (True, 10, 20)
                session.close()
                break
        return model.weight.detach()

    assert torch.equal(train(joins=True), train(joins=False))


def test_it_has_the_interface_of_a_session(capsys: pytest.CaptureFixture[str]) -> None:
    with join(nn.Linear(4, 1), None, optional=True) as session:
        assert {name for name in dir(Session) if not name.startswith("_")} <= set(dir(session))
        assert sorted(session.sampler(range(7))) == list(range(7))
        assert not session.load_state_dict(session.state_dict())
    assert capsys.readouterr().err.count("training_alone") == 1


def test_a_broker_is_required_by_default() -> None:
    with pytest.raises(SettingError, match="no broker address"):
        join(nn.Linear(4, 1), None)


def test_a_named_broker_must_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DILOCO_BROKER", "tcp://127.0.0.1:9")
    with pytest.raises(PeerLost):
        join_deployed(nn.Linear(4, 1), None, optional=True, join_timeout_seconds=0.3)


def test_a_step_keeps_its_micro_batches_if_the_loader_refills_one_buffer() -> None:
    buffer = torch.zeros(1)
    loader = ({"x": buffer.fill_(row)} for row in range(8))
    with join(nn.Linear(1, 1), None, optional=True, job=Job(steps=2, accumulation=4)) as session:
        rows = []
        for micro_batches in session.steps(loader):
            rows += [batch["x"].item() for batch in micro_batches]
            session.step(tokens=4)
    assert rows == list(range(8))

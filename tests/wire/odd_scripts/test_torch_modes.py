"""A session under modes of torch: default device and dtype, inference mode, deterministic algorithms."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.net.messages import Goodbye
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.flat_vectors import cast_through
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.observer import Observer
from decoupled_diloco.learner.session import Session
from logged import logged
from manual_syncer import ManualSyncer
from odd_scripts import member, model_of, move, syncer_at, trained_of
from session_mailbox import wait_for_request, wait_for_update
from torch import nn


@contextmanager
def default_device(device: str) -> Iterator[None]:
    torch.set_default_device(device)
    try:
        yield
    finally:
        torch.set_default_device(None)


@contextmanager
def default_dtype(dtype: torch.dtype) -> Iterator[None]:
    torch.set_default_dtype(dtype)
    try:
        yield
    finally:
        torch.set_default_dtype(torch.float32)


@contextmanager
def deterministic() -> Iterator[None]:
    torch.use_deterministic_algorithms(True)  # new memory is filled with NaN as well
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(False)


@contextmanager
def flushed_denormals() -> Iterator[None]:
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)


Mode = Callable[[], AbstractContextManager[object]]


MODES: dict[str, Mode] = {
    "none": contextlib.nullcontext,
    "a default device": lambda: default_device("meta"),
    "a device context": lambda: torch.device("meta"),
    "float64": lambda: default_dtype(torch.float64),
    "bfloat16": lambda: default_dtype(torch.bfloat16),
    "inference mode": torch.inference_mode,
    "no grad": torch.no_grad,
    "autocast": lambda: torch.autocast("cpu", dtype=torch.bfloat16),
    "deterministic": deterministic,
    "anomaly detection": lambda: torch.autograd.set_detect_anomaly(True),
    "flushed denormals": flushed_denormals,
}


def one_round(syncer: ManualSyncer, session: Session, model: nn.Module, mode: Mode) -> None:
    """A step, an answer, a merge, its adoption, and a look at the global weights, all inside `mode`."""
    fragment, local_model = syncer.plan.fragments[0], LocalModel(model, syncer.plan)
    anchor = cast_through(fragment, syncer.public[0])
    loss = torch.full((), 1.0, dtype=torch.float32, device="cpu")
    wait_for_request(session, syncer.request())
    move(model, -0.25)
    wanted = CODECS["int8"].decode_delta(anchor, CODECS["int8"].encode_delta(anchor, local_model.vector(fragment)))
    with mode():
        assert session.step(tokens=1, loss=loss)
    assert torch.equal(syncer.delta().outer_gradient, wanted)
    syncer.merge()
    wait_for_update(session, 0, syncer.versions[0])
    with mode():
        assert session.step(tokens=1)
    adopted = local_model.vector(fragment)
    move(model, 1.0)
    with mode(), session.global_weights():
        assert torch.equal(local_model.vector(fragment), adopted)
    assert torch.equal(adopted, cast_through(fragment, syncer.public[0]))
    assert session.adapter.versions == syncer.versions


def test_no_mode_of_torch_changes_a_bit_of_what_a_session_sends_and_adopts(broker: str, tmp_path: Path) -> None:
    with syncer_at(broker) as syncer, logged(tmp_path) as events:
        model = model_of(-1.0)
        session = member(broker, model)
        memory = [p.data_ptr() for p in model.parameters()]
        for name, mode in MODES.items():
            one_round(syncer, session, model, mode)
            assert not any(p.is_inference() for p in model.parameters()), name
            assert [p.data_ptr() for p in model.parameters()] == memory, name
        assert not events("rejected")
        sum(p.float().square().sum() for p in trained_of(model)).backward()  # type: ignore[union-attr]
        with torch.inference_mode(), torch.device("meta"):
            session.abort()
        assert syncer.wait_for(Goodbye)


@pytest.mark.parametrize("name", ["a device context", "float64", "bfloat16", "inference mode", "flushed denormals"])
def test_a_join_inside_a_mode_of_torch_is_like_any_other(broker: str, name: str, tmp_path: Path) -> None:
    with syncer_at(broker) as syncer, logged(tmp_path) as events:
        model = model_of(-1.0)
        with MODES[name]():
            session = member(broker, model)
        assert not any(t.is_inference() for t in [*model.parameters(), *model.buffers()])
        assert model.get_parameter("wide").eq(5).all()
        assert model.get_buffer("mask").eq(5).all()
        one_round(syncer, session, model, contextlib.nullcontext)
        assert model.get_parameter("tiny").ne(0).all()
        assert not events("rejected")
        session.abort()


@pytest.mark.parametrize("where", ["inside", "outside"])
def test_a_model_that_was_made_in_inference_mode_can_be_written(broker: str, where: str) -> None:
    with syncer_at(broker) as syncer, torch.inference_mode():
        model = model_of(-1.0)
        with torch.inference_mode(mode=where == "inside"), Observer(broker, model, run="r") as seen:
            assert seen.load() == syncer.versions
        session = member(broker, model)
        with torch.inference_mode(mode=where == "inside"):
            assert session.step(tokens=1)
        session.abort()
        assert model.get_parameter("wide").eq(5).all()
        assert model.get_buffer("mask").eq(5).all()

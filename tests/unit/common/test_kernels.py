"""The compiled kernels are optional: whatever keeps them from loading, torch does their work."""

from __future__ import annotations

import sys

import pytest
import torch
from decoupled_diloco.common.tensors import kernels
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragments import ALIGN
from facts import assert_mentions


def test_kernels_that_cannot_be_loaded_are_a_warning_and_no_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(kernels, "int4", None)
    monkeypatch.delattr("decoupled_diloco.common.tensors.int4_kernels", raising=False)
    monkeypatch.setitem(sys.modules, "decoupled_diloco.common.tensors.int4_kernels", None)
    kernels.load_kernels(kernels.FROM_PARAMETERS)
    assert kernels.int4 is None
    assert_mentions(capsys.readouterr().err, "WARNING", "kernels_unavailable", "ModuleNotFoundError")


def test_a_small_model_does_not_load_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "int4", None)
    kernels.load_kernels(kernels.FROM_PARAMETERS - 1)
    assert kernels.int4 is None


def test_the_kernels_never_see_vectors_whose_lengths_do_not_fit() -> None:
    kernels.load_kernels(kernels.FROM_PARAMETERS)
    codec, vector = CODECS["int4"], torch.zeros(4 * ALIGN)
    with pytest.raises(ValueError, match="100 bytes"):
        codec.encode(vector, vector, torch.empty(100, dtype=torch.uint8))
    payload = codec.encode_delta(vector, vector)
    with pytest.raises(ValueError, match="vectors of 128 and 512"):
        codec.decode(payload, torch.zeros(ALIGN), torch.empty(4 * ALIGN))

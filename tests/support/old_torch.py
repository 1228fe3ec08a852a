"""Marks for tests of features that the oldest supported PyTorch lacks."""

from __future__ import annotations

import pytest
import torch

needs_muon = pytest.mark.skipif(torch.__version__ < "2.9", reason="Muon needs PyTorch 2.9")
needs_fsdp_on_cpus = pytest.mark.skipif(torch.__version__ < "2.8", reason="this PyTorch lacks FSDP2 or HSDP on CPUs")

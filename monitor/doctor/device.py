"""Checks a learner's data path on one device: capture, encoding and adoption must match a CPU reference bit for bit.

The model is small, but the code, the threads and the streams are those of a learner.
"""

from __future__ import annotations

import os
import platform
import shlex
import subprocess
from collections.abc import Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from itertools import product

import torch
from torch import Tensor, nn

from ...common.config import ADOPT_NAMES, RunSettings
from ...common.errors import Malformed, SettingError
from ...common.net.frames import split
from ...common.net.messages import DeltaRequest, Update
from ...common.process.run_module import module_command
from ...common.tensors.codec import CODECS, BlockQuantized
from ...common.tensors.device import describe_backend, device_name, is_asynchronous, select_device
from ...common.tensors.digests import digest, version_digest
from ...common.tensors.flat_vectors import bytes_of, cast_through, holes, rows_of, views
from ...common.tensors.fragmentation import balanced_plan
from ...common.tensors.fragments import Fragment
from ...common.tensors.kernels import FROM_PARAMETERS, load_kernels
from ...common.version import __version__
from ...learner.exchange import ModelExchange
from ...learner.model.layout import layout_of
from ...learner.model.local_model import LocalModel
from ...learner.protocol.outbox import encode_answer
from ...learner.protocol.public_model import PublicModel
from ...learner.state.counters import Counters
from ...learner.state.identity import Identity
from ...learner.state.mailbox import Arrival, Joined, Mailbox
from .checks import Check

SESSION_SECONDS = 120
TERM = 1
FRAGMENTS = 3
"""The simulated run's leader term (TERM) and fragment count (FRAGMENTS). Three force the reuse of a staging buffer."""


def check_device(name: str) -> Iterator[Check]:
    """Check the device that --device names, with the compiled kernels if they are installed."""
    yield describe_system()
    try:
        device = select_device(name)
    except SettingError as error:
        yield Check("device", "fail", str(error), exit_code=error.exit_code)
        return
    load_kernels(FROM_PARAMETERS)
    yield check_data_path(device)
    yield check_session(device)


def describe_system() -> Check:
    """Return the software versions and the platform, for bug reports. Host names and addresses are not included."""
    facts = {
        "decoupled-diloco": __version__,
        "Python": platform.python_version(),
        "PyTorch": str(torch.__version__),
        "platform": platform.platform(),
        **describe_backend(),
    }
    return Check("system", "ok", ", ".join(f"{name} {value}" for name, value in facts.items()), {"system": facts})


def check_session(device: torch.device) -> Check:
    """Train a small model on `device` from join() to the final weights, in a process of its own."""
    command = [*module_command(f"{__package__}.trial_run"), str(device)]
    # The trial has its own broker, so it must not use this machine's key, name or run.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DILOCO_")}
    try:
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=SESSION_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        problem = f"it did not finish within {SESSION_SECONDS} s"
    else:
        if not done.returncode:
            return Check("session", "ok", f"a small model on {device} joined a local run, was merged, and learned")
        last_line = done.stderr.strip().rpartition("\n")[2]
        problem = f"{last_line} (exit code {done.returncode})"
    remedy = f"please report this with the lines above, and the output of: {shlex.join(command)}"
    return Check("session", "fail", f"a short run on {device} failed: {problem}; {remedy}")


def check_data_path(device: torch.device) -> Check:
    """Check that encoding deltas and applying updates give the same bits on `device` as on the CPU.

    Every codec is tried with every value of --adopt.
    """
    name = device_name(device)
    about = f"{name} ({'asynchronous' if is_asynchronous(device) else 'blocking'} copies)"
    metrics = {"device": name}
    for codec, adopt in product(CODECS, ADOPT_NAMES):
        try:
            with ThreadPoolExecutor(1) as network:
                learner = _Learner(RunSettings(codec_up=codec, codec_down=codec, adopt=adopt), device)
                problem = learner.run_cycle(network)
        except (RuntimeError, Malformed) as error:  # torch reports all device errors as RuntimeError
            problem = f"{type(error).__name__}: {error}".splitlines()[0]
        if problem:
            case = f"codec {codec}, --adopt {adopt}"
            remedy = "do not train on this device; try a different driver or PyTorch build"
            return Check("device", "fail", f"{about}: {problem} ({case}); {remedy}", metrics)
    return Check("device", "ok", f"{about}: capture, encoding and adoption match the CPU reference", metrics)


class _Learner:
    """A learner without a network. It encodes deltas and applies updates on `device`, for comparison with the CPU."""

    def __init__(self, settings: RunSettings, device: torch.device) -> None:
        # Mixed dtypes, and sizes that leave holes between the tensors of a fragment.
        layers = [nn.Linear(97, 101, dtype=dtype) for dtype in 2 * (torch.float32, torch.bfloat16, torch.float16)]
        self.model = nn.Sequential(*layers).to(device)
        self.device = device
        self.settings = settings
        self.plan = balanced_plan(layout_of(self.model), FRAGMENTS)
        self.me = Identity(run=settings.run, name="doctor", incarnation=1, layout=self.plan.layout)
        self.mailbox = Mailbox()
        self.counters = Counters(self.me.who, self.plan.P)
        self.public = PublicModel(self.plan, settings.codec_down, TERM)
        self.local = LocalModel(self.model, self.plan)
        codec = CODECS[settings.codec_up]
        self.reference = BlockQuantized(codec.name, codec.levels) if isinstance(codec, BlockQuantized) else codec
        """The codec that computes the expected results. It never uses the compiled kernels."""
        self.generator = torch.Generator().manual_seed(0)

    def run_cycle(self, network: Executor) -> str:
        """Join, and exchange every fragment once. Returns the first difference from the reference, or ''."""
        initial = [self._random(fragment) for fragment in self.plan.fragments]
        for index, vector in enumerate(initial):
            content = bytes_of(vector.clone())
            network.submit(self.public.take_content, index, 0, content, digest(content), 0.0).result()
        joined = Joined(self.plan, self.settings, None, TERM, 0, tuple(self.public.fragments()), b"")
        exchange = ModelExchange(self.mailbox, joined, self.local, self.counters)
        exchange.begin(joined)
        for fragment, anchor in zip(self.plan.fragments, initial, strict=True):
            if not self._holds(fragment, anchor):
                return "the adopted initial model differs from the CPU reference"
            if stage := self._round(exchange, network, fragment, anchor):
                return f"the {stage} differs from the CPU reference"
        return ""

    def _round(self, exchange: ModelExchange, network: Executor, fragment: Fragment, anchor: Tensor) -> str:
        """Train `fragment` from the weights `anchor`, encode its delta, and apply a simulated update from the syncer.

        Returns the name of the first result that differs from the CPU reference, or '' if all match.
        """
        index = fragment.index
        run = self.settings.run
        theta, later = (cast_through(fragment, anchor + 0.01 * self._random(fragment)) for _ in range(2))
        first_step, second_step = theta.to(self.device), later.to(self.device)
        self._step(fragment, first_step)
        exchange.answer([DeltaRequest(run=run, term=TERM, round_id=index, t=0, fragment=index, version=0, attempt=1)])
        self._step(fragment, second_step)  # training continues while the capture is in flight
        (capture,) = self.mailbox.take_captures()
        deltas = network.submit(encode_answer, self.me, fragment, self.settings.codec_up, capture).result()
        if not torch.equal(capture.theta.cpu(), theta):
            return "captured fragment"
        expected = self.reference.encode_delta(cast_through(fragment, anchor), theta)
        if b"".join(delta.payload for delta in deltas) != bytes_of(expected):
            return "encoded delta"

        payload, merged = self.reference.encode_step(anchor, theta)
        (chunk,) = split(bytes_of(payload))
        update = Update(
            run=run,
            term=TERM,
            round_id=index,
            t=0,
            fragment=index,
            version=1,
            base_version=0,
            codec=self.settings.codec_down,
            digest=version_digest(1, exchange.anchors[index].digest, bytes_of(payload), merged),
            **chunk,
        )
        public = network.submit(self.public.take_update, update, 0.0).result()
        if public is None or not torch.equal(public.vector.cpu(), merged):
            return "decoded update"
        exchange.adopt([Arrival(index, TERM, public, own=capture.until)], reset=False)
        adopted = later - theta + merged if self.settings.rebases else merged
        return "" if self._holds(fragment, adopted) else "adopted fragment"

    def _random(self, fragment: Fragment) -> Tensor:
        vector = torch.randn(fragment.length, generator=self.generator, dtype=torch.float32, device="cpu")
        for hole in holes(fragment, vector):
            hole.zero_()
        return vector

    def _parameters(self, fragment: Fragment) -> list[Tensor]:
        return [rows_of(span, self.model.get_parameter(span.tensor.name).detach()) for span in fragment.spans]

    def _step(self, fragment: Fragment, values: Tensor) -> None:
        """Queue an inner step that sets the fragment to `values`."""
        if is_asynchronous(self.device):  # keep the device busy, so that a missing synchronization shows
            torch.ones(2048, 2048, dtype=torch.float32, device=self.device).matrix_power(4)
        for parameter, view in zip(self._parameters(fragment), views(fragment, values), strict=True):
            parameter.copy_(view)
        self.counters.count(1)

    def _holds(self, fragment: Fragment, expected: Tensor) -> bool:
        pairs = zip(self._parameters(fragment), views(fragment, expected), strict=True)
        return all(torch.equal(parameter.cpu(), view.to(parameter.dtype)) for parameter, view in pairs)

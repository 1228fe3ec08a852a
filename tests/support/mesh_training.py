"""One process of a learner that may be a mesh: `python mesh_training.py FOLDER SCENARIO ...`, started by torchrun.

Each process writes what a scenario returns to FOLDER/SCENARIO-RANK.pt. Rank 0 also runs the broker and a manual
syncer, so that all processes train through the same rounds.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any
from unittest.mock import patch

import decoupled_diloco
import torch
import torch.distributed as dist
from decoupled_diloco.common.config import LEARNER_TIMEOUTS, variable
from decoupled_diloco.common.errors import DilocoError
from decoupled_diloco.common.net.messages import Goodbye, SyncerHeartbeat
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.common.tensors.fragments import Plan
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.protocol import join as join_protocol
from deployment import join_deployed
from lockstep import Lockstep
from logged import logged
from manual_syncer import ManualSyncer, settings
from mesh_models import SIZE, Model, OddModel, made_on_meta, sharded
from safetensors.torch import load_file
from session_mailbox import wait_for_request, wait_for_update
from silence import ORPHAN_SECONDS, quick_silence
from syncer_run import syncer_run
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor, Partial
from torch.nn.parallel import DistributedDataParallel
from transport import running_broker
from waiting import wait_for

RANK = int(os.environ.get("RANK", "0"))
DEVICE = os.environ.get("MESH_DEVICE", "cpu")
STEPS, ROWS = 16, 8
SEPARATES_DECAY: dict[str, Any] = {"weighting": "clipped"}
NOWHERE = "tcp://127.0.0.1:9"
"""No broker is there: a join that gets so far fails for another reason than the expected one."""


def batches(rank: int = RANK, size: int = SIZE) -> Iterator[Tensor]:
    """This process's part of each batch."""
    made = torch.Generator().manual_seed(1)
    while True:
        yield torch.randint(0, 33, (ROWS, 9), generator=made).chunk(size)[rank].to(DEVICE)


def state_of(model: nn.Module) -> dict[str, Tensor]:
    """All values of a model, in every process."""
    return whole(model.state_dict())


def whole(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {
        name.removeprefix("module."): (value.full_tensor() if isinstance(value, DTensor) else value).cpu().clone()
        for name, value in state.items()
    }


@contextmanager
def run(**more: Any) -> Iterator[tuple[str, ManualSyncer | None]]:
    """The run's address, and its syncer in rank 0."""
    place: list[Any] = [None]
    if dist.is_initialized() and dist.get_rank():
        dist.broadcast_object_list(place)
        yield place[0], None
        return
    with running_broker() as address, ManualSyncer(address, settings(outer_lr=0.5, **more)) as syncer:
        if dist.is_initialized():
            dist.broadcast_object_list([address])
        yield address, syncer


class Exactness:
    """Compares what the syncer gets and publishes with the whole model, bit for bit."""

    def __init__(self, rounds: Lockstep, syncer: ManualSyncer, plain: nn.Module) -> None:
        self._rounds, self.syncer, self._plain = rounds, syncer, plain
        self.captures: list[bool] = []
        self.adoptions: list[bool] = []
        self._expected = Tensor()

    def before_step(self) -> None:
        if self._rounds.steps % 2 == 0 and self._rounds.steps:  # this round's answer has been merged
            self.captures.append(torch.equal(self.syncer.merged[-1].outer_gradient, self._expected))

    def after_step(self, state: dict[str, Tensor]) -> None:
        model = self._plain
        model.load_state_dict(state)
        fragment = self.syncer.plan.fragments[(self._rounds.steps - 1) // 2 % 2]
        vector, public = LocalModel(model, self.syncer.plan).vector(fragment), self.syncer.public[fragment.index]
        if self._rounds.steps % 2:
            self._expected = public.double() - vector.double()  # as the syncer decodes it
        else:
            self.adoptions.append(torch.equal(vector, public))


def train(how: str, steps: int = STEPS, **changes: Any) -> dict[str, Any]:
    """Train through rounds with a manual syncer."""
    model = made_on_meta() if how == "meta" else sharded(Model().to(DEVICE), how)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-3)
    return train_model(model, optimizer, steps, Model(), state_of, **changes)


def train_model(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    steps: int,
    plain: nn.Module,
    gather: Callable[[nn.Module], dict[str, Tensor]],
    **changes: Any,
) -> dict[str, Any]:
    """plain: the same model without shards."""
    found: dict[str, Any] = {"progress": []}
    with run(**changes) as (address, syncer):
        rounds = Lockstep(syncer, steps) if syncer else None
        exact = Exactness(rounds, syncer, plain) if rounds and syncer else None
        with decoupled_diloco.join(model, optimizer, address=address, name="me") as session:
            for rows in batches(session.data_rank, session.data_world_size):
                if rounds and exact:
                    rounds.before(session)
                    exact.before_step()
                step_on(model, optimizer, rows)
                if not session.step(tokens=rows.numel()):
                    break
                found["progress"].append(session.progress.exact)
                state = gather(model)
                if exact:
                    exact.after_step(state)
        found |= {"steps": session.local_steps, "tokens": session.adapter.tokens, "versions": session.adapter.versions}
        found["data"] = (session.data_seed, session.data_rank, session.data_world_size)
        found |= {"model": gather(model), "exact": exact and (exact.captures, exact.adoptions)}
        found["decay_shares"] = syncer and [delta.decay_shares for delta in syncer.merged]
    return found


def step_on(model: nn.Module, optimizer: torch.optim.Optimizer, rows: Tensor) -> Tensor:
    loss = nn.functional.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())
    loss.backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    optimizer.zero_grad()
    return loss


def logged_metrics(folder: Path) -> list[tuple[str, float]]:
    """What the syncer records if every rank logs its own number, and one rank logs a second time."""
    with nullcontext() if RANK else syncer_run(folder / "metrics") as real:
        address = [real.address if real else ""]
        dist.broadcast_object_list(address)
        with decoupled_diloco.join(sharded(Model(), "fsdp"), None, address=address[0], name="me") as session:
            session.log(rank=RANK)
            if RANK:
                session.log(rank=RANK)
        rows = wait_for(RunFolder(folder / "metrics").logged, "the syncer has recorded the value")
    return [(row["name"], row["value"]) for row in rows]


def counted_rows(layout: str) -> list[int]:
    """How often rank 0 has counted each row, if every data-parallel rank trains on five rows of its own."""
    model = sharded(Model(), layout)
    with run() as (address, _), decoupled_diloco.join(model, None, address=address, name="me") as session:
        session.step(5, batch=torch.arange(5) + 5 * session.data_rank)
        session.step(0)
        return [count for _, count in session._link.mailbox.row_tally.counts]


def train_odd(how: str) -> dict[str, Any]:
    """A model with everything that is unusual, by the run's usual codecs; and what global_weights() shows."""
    model = sharded(OddModel(how), how)
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    before = state_of(model)
    with run(codec_up="int4", codec_down="int4") as (address, syncer):
        rounds = Lockstep(syncer, 4) if syncer else None
        with decoupled_diloco.join(model, optimizer, address=address, name="me") as session:
            for rows in batches():
                if rounds:
                    rounds.before(session)
                step_on(model, optimizer, rows)
                if not session.step(tokens=rows.numel()):
                    break
                own = state_of(model)
                with session.global_weights():
                    shown = state_of(model)
                same = all(map(torch.equal, own.values(), state_of(model).values()))
        names = sorted(spec.name for spec in syncer.plan.layout.tensors) if syncer else []
        public = syncer and syncer.public
    return {"before": before, "after": state_of(model), "shown": shown, "same": same, "names": names, "public": public}


# --- what is refused -------------------------------------------------------------------------------------------------
def error_of(call: Callable[[], Any]) -> str:
    """The message with which it fails."""
    try:
        call()
    except DilocoError as error:
        return f"{type(error).__name__}: {error}"
    return "no error"


def refused(
    model: nn.Module | None = None, trained: nn.Module | None = None, address: str = NOWHERE, **more: Any
) -> str:
    model = model or Model()
    optimizer = torch.optim.SGD([p for p in (trained or model).parameters() if p.requires_grad])
    more.setdefault("run", "r")
    more.setdefault("join_timeout_seconds", 20.0)
    timeouts = {variable(name): str(more.pop(name)) for name in LEARNER_TIMEOUTS if name in more}
    with patch.dict(os.environ, timeouts):
        return error_of(lambda: decoupled_diloco.join(model, optimizer, address=address, **more))


class Reordered(Model):
    """The same parameters in another order."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = self._modules.pop("embedding")  # type: ignore[assignment]


def missing(rank: int) -> str:
    return "" if rank == RANK else refused(join_timeout_seconds=0.5)


def without_values() -> str:
    with torch.device("meta"):
        model = Model()
    return refused(sharded(model, "fsdp"))


def partial_sums() -> str:
    model = Model()
    mesh = init_device_mesh("cpu", (SIZE,))
    bias = nn.Parameter(DTensor.from_local(torch.zeros(37), mesh, [Partial()]))
    model.block[0].bias = bias
    return refused(model)


def in_a_session(work: Callable[[decoupled_diloco.Session], Any]) -> str:
    """How a step fails, once joined."""
    model = DistributedDataParallel(Model())
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad])
    with run() as (address, _):
        session = decoupled_diloco.join(model, optimizer, address=address, name="me")
        found = error_of(lambda: work(session))
        session.abort()
    return found


def step_in_another_thread(session: decoupled_diloco.Session) -> None:
    if RANK == 0:
        session.step(1)
        return
    found: list[str] = []
    thread = threading.Thread(target=lambda: found.append(error_of(lambda: session.step(1))))
    thread.start()
    thread.join()
    raise DilocoError(found[0].partition(": ")[2])


def interrupted(session: decoupled_diloco.Session) -> None:
    """Ctrl-C reaches one process while the other waits for it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs ignore it
    with suppress(KeyboardInterrupt), session:
        if RANK:
            signal.raise_signal(signal.SIGINT)
        session.step(1)


@contextmanager
def several_hosts(first: str) -> Iterator[None]:
    """These processes take this host for several. first: address of rank 0's."""
    before = os.environ.copy()
    os.environ |= {"LOCAL_WORLD_SIZE": "1", "MASTER_ADDR": first}
    try:
        yield
    finally:
        os.environ |= before


def on_several_hosts() -> str:
    with several_hosts("127.0.0.2"):
        return in_a_session(lambda session: session.step(1))


def unreachable() -> str:
    with several_hosts("255.255.255.255"):
        return refused(join_timeout_seconds=4.0)  # rank 1 must have tried by then, also on a busy machine


def nonfinite(session: decoupled_diloco.Session) -> None:
    with TemporaryDirectory() as folder, logged(Path(folder)) as events:
        session.step(1, loss=float("nan") if RANK else 1.0)
        raise DilocoError(f"resetting: {bool(events('not_finite'))}")


def another_epoch() -> list[bool]:
    """A new syncer agrees on fragment 0 only. Returns, in rank 0, whether that one is kept and the other replaced."""
    model, gathered = sharded(Model(), "fsdp"), Model()
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    with run() as (address, syncer):
        with decoupled_diloco.join(model, optimizer, address=[address], name="me") as session:
            step_on(model, optimizer, next(batches()))
            session.step(1)
            if syncer:
                syncer.restart(with_another_fragment(syncer.plan))
                wait_for_request(session, syncer.request())
                wait_for_update(session, 1, 0)
            session.step(1)
        gathered.load_state_dict(state_of(model))
        if not syncer:
            return []
        kept, replaced = map(LocalModel(gathered, syncer.plan).vector, syncer.plan.fragments)
        delta = syncer.delta()
        return [
            delta.steps_from == 0 and bool(delta.outer_gradient.any()),
            torch.equal(delta.outer_gradient, syncer.public[0].double() - kept.double()),
            torch.equal(replaced, syncer.public[1]),
        ]


def with_another_fragment(plan: Plan) -> Model:
    """The usual model, except that fragment 1 is doubled."""
    model = Model()
    local_model = LocalModel(model, plan)
    local_model.overwrite(plan.fragments[1], 2 * local_model.vector(plan.fragments[1]))
    return model


def preempted() -> tuple[bool, list[bool]]:
    """Only rank 1 gets SIGTERM. Returns whether the loop ends and, in rank 0, whether each last delta is exact."""
    model, gathered, exact = sharded(Model(), "fsdp"), Model(), []
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    with run() as (address, syncer):
        with decoupled_diloco.join(model, optimizer, address=address, name="me", leave_on_sigterm=True) as session:
            step_on(model, optimizer, next(batches()))
            if RANK:
                signal.raise_signal(signal.SIGTERM)
            ends = not session.step(1)
        gathered.load_state_dict(state_of(model))
        if syncer:
            before = syncer.public
            syncer.wait_for(Goodbye)
            syncer.finish()
            for delta in syncer.merged:
                theta = LocalModel(gathered, syncer.plan).vector(syncer.plan.fragments[delta.fragment])
                exact.append(torch.equal(delta.outer_gradient, before[delta.fragment].double() - theta.double()))
    return ends, exact


def uneven_inputs(short: int) -> dict[str, Any]:
    """Rank `short` has one step of data per epoch, and the other three. Each step accumulates two backward passes."""
    inner, gathered, data = Model(), Model(), batches()
    model = DistributedDataParallel(inner)
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    found: dict[str, Any] = {}
    with (
        run(sync_every=2) as (address, syncer),
        logged(Path(mkdtemp(dir=sys.argv[1]))) as events,
        decoupled_diloco.join(model if short else inner, optimizer, address=address, name="me") as session,
    ):
        rounds = Lockstep(syncer, 2) if syncer else None
        for epoch in range(4):
            with model.join():
                for step in range(1 if short == RANK else 3):
                    model(next(data)).mean().backward()
                    step_on(model, optimizer, next(data))
                    if not session.step(10):
                        break
                    if step == 0 and epoch == 1:
                        gathered.load_state_dict(state_of(model))
                    if step == 0 and rounds:  # a request, a merge and the final model arrive while a rank has no data
                        rounds.before(session)
            found[f"epoch {epoch}"] = (
                session.local_steps,
                session.adapter.tokens,
                session.adapter.versions,
                session.finished,
            )
        if syncer:
            before, after = (LocalModel(m, syncer.plan).vector(syncer.plan.fragments[0]) for m in (Model(), gathered))
            found["exact"] = torch.equal(syncer.merged[0].outer_gradient, before.double() - after.double())
    warnings = [line["message"] for line in events("uneven_inputs")]
    return found | {"model": state_of(model), "warnings": warnings}


def finished_run() -> tuple[bool, dict[str, Tensor]]:
    """A mesh joins a run that is over: whether its first step ends the training, and the model that it then holds."""
    with run() as (address, syncer):
        first = Model()
        first.embedding.weight.data *= 2
        decoupled_diloco.join(sharded(first, "fsdp"), None, address=address, name="me").close()
        if syncer:
            syncer.finish()
        model = sharded(Model(), "fsdp")
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad])
        with decoupled_diloco.join(model, optimizer, address=address, name="me") as session:
            ends = not session.step(1)
    return ends, state_of(model)


def with_base(scale: float = 1.0, dtype: torch.dtype = torch.float32) -> Model:
    """A model with a large frozen layer. `scale` changes only the last row, which rank 0 does not hold if sharded."""
    model = Model()
    model.frozen = nn.Linear(600, 601).requires_grad_(requires_grad=False).to(dtype)
    model.frozen.weight[-1] *= scale
    return model


def frozen_base(folder: str) -> list[str]:
    """The outcomes of joining one real run with differently sharded, rounded and changed copies of a base."""
    with ExitStack() as stack:
        place = [None if RANK else stack.enter_context(syncer_run(Path(folder) / "base", run="r")).address]
        dist.broadcast_object_list(place)

        def outcome(model: nn.Module) -> str:
            return error_of(lambda: decoupled_diloco.join(model, None, address=str(place[0]), run="r").close())

        rounded = sharded(with_base(dtype=torch.bfloat16), "fsdp")
        before = state_of(rounded)
        models = sharded(with_base(), "fsdp"), with_base(), rounded, sharded(with_base(2), "fsdp"), with_base(1 + RANK)
        outcomes = [outcome(model) for model in models]
        torch.testing.assert_close(state_of(rounded), before, rtol=0, atol=0)
        return outcomes


def orphaned(folder: str) -> tuple[str, dict[str, Tensor]]:
    """The syncer falls silent while the model changes: the error, and the global model."""
    model = sharded(Model(), "fsdp")
    with run() as (address, syncer):
        session = join_deployed(
            model, None, address=address, name="me", directory=Path(folder), orphan_timeout_seconds=ORPHAN_SECONDS
        )
        published = state_of(model)
        if syncer:
            syncer.drops = lambda message: isinstance(message, SyncerHeartbeat)
        with torch.no_grad():
            next(p for p in model.parameters() if p.requires_grad).add_(1)

        def step_on() -> None:
            while session.step(1):
                pass

        with quick_silence():
            found = error_of(step_on)
        session.abort()
    return found, published


def orphaned_and_saved(folder: str) -> tuple[str, bool]:
    """The error, and whether the file holds the global model."""
    found, published = orphaned(folder)
    saved = load_file(f"{folder}/r-me-orphan.safetensors")
    return found, bool(saved) and all(torch.equal(values, published[name]) for name, values in saved.items())


def restored_state(folder: str) -> list[dict[str, Any]]:
    """The state of a sharded learner that saves it, and of two with different layouts that load it."""
    found: list[dict[str, Any]] = []
    for how in ("fsdp", "fsdp", "ddp"):
        model = sharded(Model(), how)
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad])
        with run() as (address, _):
            session = decoupled_diloco.join(model, optimizer, address=address, name="me")
            if found:
                load({"session": session}, checkpoint_id=f"{folder}/state")
            else:
                torch.manual_seed(RANK)
                step_on(model, optimizer, next(batches()))
                session.step(1)
                save({"session": session}, checkpoint_id=f"{folder}/state")
            moments = [whole(optimizer.state[p]) for p in optimizer.param_groups[0]["params"]]
            found.append({"moments": moments, "random": torch.rand(4), "steps": session.adapter.total_steps})
            step_on(model, optimizer, next(batches()))
            session.abort()
    return found


SCENARIOS: dict[str, Callable[[], Any]] = {
    "ddp-rebase": lambda: train("ddp", 6, adopt="rebase"),
    "fsdp-rebase": lambda: train("fsdp", 6, adopt="rebase"),
    "decay": lambda: train("fsdp", 4, **SEPARATES_DECAY),
    "another-epoch": another_epoch,
    "frozen-base": lambda: frozen_base(sys.argv[1]),
    "restored-state": lambda: restored_state(sys.argv[1]),
    "preempted": preempted,
    "logged-metrics": lambda: logged_metrics(Path(sys.argv[1])),
    "counted-rows": lambda: [counted_rows("ddp"), counted_rows("tp")],
    "finished-run": finished_run,
    "orphaned": lambda: orphaned_and_saved(sys.argv[1]),
    "orphaned-without-disk": lambda: orphaned("/dev/null")[0],
    "ddp": lambda: train("ddp"),
    "fsdp": lambda: train("fsdp"),
    "hsdp": lambda: train("hsdp"),
    "tp": lambda: train("tp", 4),
    "rank-0-exhausted": lambda: uneven_inputs(0),
    "rank-1-exhausted": lambda: uneven_inputs(1),
    "meta": lambda: train("meta", 6),
    "odd-ddp": lambda: train_odd("ddp"),
    "odd-fsdp": lambda: train_odd("fsdp"),
    "rank-1-missing": lambda: missing(1),
    "rank-0-missing": lambda: missing(0),
    "another-address": lambda: refused(address=NOWHERE if RANK else "tcp://127.0.0.1:19"),
    "another-run": lambda: refused(run=f"r{RANK}"),
    "another-order": lambda: refused(Reordered() if RANK else Model()),
    "another-optimizer": lambda: refused(trained=Model() if RANK else None),
    "another-option": lambda: refused(orphan_timeout_seconds=-1 if RANK else 1),
    "partial-sums": partial_sums,
    "without-values": without_values,
    "bad-tokens": lambda: in_a_session(lambda session: session.step(-1 if RANK else 1)),
    "another-thread": lambda: in_a_session(step_in_another_thread),
    "several-hosts": on_several_hosts,
    "unreachable": unreachable,
    "fsdp1": lambda: refused(FullyShardedDataParallel(Model(), device_id=torch.device("cpu"), use_orig_params=True)),
    "interrupted": lambda: in_a_session(interrupted),
    "nonfinite": lambda: in_a_session(nonfinite),
    "finishes-alone": lambda: in_a_session(lambda session: session.finish() if RANK else session.step(1)),
    "left": lambda: in_a_session(lambda session: session.close() if RANK else session.step(1)),
}


if __name__ == "__main__":
    folder, *wanted = sys.argv[1:]
    torch.set_num_threads(1)
    join_protocol.HELLO_SECONDS = 0.05  # each of the dozens of joins waits for a repeated Hello
    torch.compiler.set_stance("force_eager")
    dist.init_process_group("gloo")
    for scenario in wanted or SCENARIOS:
        torch.save(SCENARIOS[scenario](), Path(folder) / f"{scenario}-{RANK}.pt")
        dist.barrier()
    dist.destroy_process_group()

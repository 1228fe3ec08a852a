"""The examples of docs/train/training-loop.md and step-loop.md: one run of learners whose loops differ."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from threading import Thread
from types import ModuleType
from typing import Any

import pytest
import torch
from decoupled_diloco.syncer.protocol import end_of_run
from logged import logged
from syncer_run import SyncerRun, syncer_run
from waiting import wait_for

GUIDES = Path(__file__).parents[2] / "docs" / "train"
PAGES = "".join((GUIDES / name).read_text("utf-8") for name in ("training-loop.md", "step-loop.md"))
EXAMPLES = Path(__file__).parents[2] / "examples"
SCRIPTS = set(re.findall(r"examples/(\w+)\.py", PAGES))
VARIANTS = {"variants --scheduler", "variants --f16", "variants --two-optimizers"}
NEED_THEIR_OWN_RUN = {"quickstart", "accelerate_loop", "resume"}


def with_small_batches(script: Path) -> str:
    """Return a script's source, with 16 rows in each batch.

    Loading a row releases the GIL several times. With thousands of rows per step, six learners in one process spend
    most of their time handing it over, which takes minutes on a busy machine.
    """
    return re.sub(r"(batch_size=(?:\d+ \* )?)\d+", r"\g<1>16", script.read_text("utf-8"))


def execute(name: str, run: SyncerRun, into: dict[str, dict[str, Any]]) -> None:
    """Run a script; its variables are in `into` afterwards."""
    variables: dict[str, Any] = {"__name__": "__main__"}
    stem, *options = name.split()
    script = EXAMPLES / f"{stem}.py"
    source = with_small_batches(script).replace("parse_args()", f"parse_args({options})")  # threads share sys.argv
    try:
        exec(compile(source, script, "exec"), variables)  # noqa: S102 runpy is not thread-safe
        if "loop" in variables:
            variables["session"] = variables["loop"].session
        into[name] = variables
    except BaseException as failure:  # noqa: BLE001 raised at the end of the run
        run.failure.append(failure)


def learners(place: Path, monkeypatch: pytest.MonkeyPatch, *names: str) -> dict[str, dict[str, Any]]:
    """The variables of these scripts after a run that waits for all of them."""
    monkeypatch.setattr(end_of_run, "LINGER_SECONDS", 0.2)
    project = ModuleType("project")
    exec(with_small_batches(EXAMPLES / "project.py"), vars(project))  # noqa: S102
    monkeypatch.setitem(sys.modules, "project", project)
    monkeypatch.chdir(place)
    found: dict[str, dict[str, Any]] = {}
    # The gradient scaler of --f16 skips its first steps, and the others must not finish the run in that time.
    settings: dict[str, Any] = {"steps": 96, "sync_every": 12, "fragments": 0, "grace_seconds": 10}
    with logged(place) as events, syncer_run(place, quorum=len(names), **settings) as run:
        monkeypatch.setenv("DILOCO_BROKER", run.address)
        for name in names:
            Thread(target=execute, args=(name, run, found), daemon=True).start()
        wait_for(lambda: len(found) == len(names) or run.failure, f"{names} have ended", 120)
        assert not events("calls_without_step"), "the page shows what the library warns of"
    return found


def test_learners_with_six_kinds_of_loop_end_with_the_same_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = sorted((SCRIPTS - NEED_THEIR_OWN_RUN - {"variants"}) | VARIANTS)
    found = learners(tmp_path, monkeypatch, *names)
    assert len(found) == 6
    sessions = [variables["session"] for variables in found.values()]
    assert len({session.data_seed for session in sessions}) == 6
    final = found["variants --scheduler"]["model"].state_dict()
    for name, variables in found.items():
        session, model = variables["session"], variables["model"]
        assert session.finished, name
        assert session.local_steps > 0, name
        for key, tensor in model.state_dict().items():
            assert torch.equal(tensor, final[key].to(tensor.dtype)), (name, key)


@pytest.mark.tools
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch, when its compiler is imported
def test_a_compiled_model_trains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    session = learners(tmp_path, monkeypatch, "variants --compile")["variants --compile"]["session"]
    assert session.finished
    assert session.local_steps > 0

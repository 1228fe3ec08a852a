from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import LearnerConfig, TaskSettings
from decoupled_diloco.common.errors import PeerLost, SettingError
from decoupled_diloco.common.net.messages import Goodbye, Hello, LearnerHeartbeat
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.recipes.evaluator import main as evaluate_run
from decoupled_diloco.recipes.main import main
from decoupled_diloco.recipes.text_task import load_corpus
from decoupled_diloco.recipes.transformer import Transformer
from diloco_lab.simulator.settings import batch_tokens
from facts import raises_with
from manual_syncer import ManualSyncer, settings
from safetensors.torch import load_file
from transport import free_port, running_broker
from waiting import wait_for

pytestmark = pytest.mark.slow

TASK = TaskSettings(layers=1, width=32, sequence_length=32, batch_sequences=2)
SETTINGS = settings(run="text", steps=10**6, sync_every=4, checkpoint_every=2)
OTHER_TEXT = {"data_hash": "ab" * 32}


@pytest.fixture
def changes() -> dict[str, Any]:
    """Changes to the syncer's configuration. A test sets them by parametrizing this name."""
    return {}


@pytest.fixture
def run(changes: dict[str, Any]) -> Iterator[ManualSyncer]:
    """A run that trains the built-in model on any text."""
    with running_broker() as address, ManualSyncer(address, SETTINGS, **({"task": TASK} | changes)) as syncer:
        yield syncer


@pytest.fixture(autouse=True)
def threads_as_before() -> Iterator[None]:
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def book(tmp_path: Path) -> Path:
    path = tmp_path / "book.txt"
    path.write_bytes(b"All work and no play makes a dull model. " * 100)
    return path


def config(run: ManualSyncer) -> LearnerConfig:
    return LearnerConfig(broker=run.address, name="a", join_timeout_seconds=20)


def started(command: str, address: str, *arguments: str) -> subprocess.Popen[str]:
    line = [sys.executable, "-m", "decoupled_diloco.cli", command, "--broker", address, *arguments]
    return subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def ended(process: subprocess.Popen[str]) -> int:
    out, err = process.communicate(timeout=60)
    assert process.returncode in {0, 143}, out + err
    return process.returncode


def test_a_learner_without_enough_text_reports_it_and_never_introduces_itself(
    run: ManualSyncer, tmp_path: Path
) -> None:
    (tmp_path / "short.txt").write_bytes(b"x" * 32)
    with pytest.raises(SettingError, match=r"short\.txt has 32 bytes, .* needs 33;"):
        main(config(run), data=tmp_path / "short.txt")
    assert run.all_of(Hello) == []


@pytest.mark.parametrize("changes", [{"task": None}])
def test_a_run_of_somebodys_own_model_is_no_place_for_the_built_in_learner(run: ManualSyncer, book: Path) -> None:
    with raises_with(SettingError, "run text", "decoupled_diloco.join()"):
        main(config(run), data=book)


@pytest.mark.parametrize(("device", "remedy"), [("warp", "cuda:N"), ("cuda:99", "--device cpu")])
def test_a_device_that_is_not_here_is_named(device: str, remedy: str) -> None:
    with raises_with(SettingError, f"--device {device}", remedy):
        main(LearnerConfig(broker="tcp://127.0.0.1:1", name="a"), device=device)


def test_where_no_run_is_heard_the_learner_gives_up_after_its_time_out() -> None:
    address = f"tcp://127.0.0.1:{free_port()}"
    with pytest.raises(PeerLost, match=address):
        main(LearnerConfig(broker=address, name="a", join_timeout_seconds=0.5))


def test_a_learner_trains_from_the_first_seed_to_the_end_of_the_run(run: ManualSyncer, book: Path) -> None:
    process = started("learner", run.address, "--name", "a", "--data", str(book), "--threads", "1")
    wait_for(
        lambda: any(heartbeat.local_steps > 3 for heartbeat in run.all_of(LearnerHeartbeat, name="a")),
        "inner steps",
        60,
    )
    (hello, *_) = run.all_of(Hello)
    assert hello.data_hash == load_corpus(book, TASK.sequence_length).sha256
    assert run.plan.layout.fingerprint == layout_of(Transformer(TASK, seed=0)).fingerprint
    run.request()
    delta = run.delta()
    assert delta.tokens_to - delta.tokens_from == (delta.steps_to - delta.steps_from) * batch_tokens(TASK)
    assert delta.norm > 0
    run.finish()
    assert ended(process) == 0
    (*_, goodbye) = run.wait_for(Goodbye)
    assert goodbye.reason == "finished"


def test_a_stopped_learner_says_goodbye_and_saves_the_final_model_after_a_restart(
    run: ManualSyncer, book: Path
) -> None:
    process = started("learner", run.address, "--data", str(book), "--threads", "1")
    wait_for(lambda: any(heartbeat.local_steps > 3 for heartbeat in run.all_of(LearnerHeartbeat)), "inner steps", 60)
    run.request()
    run.merge()
    process.send_signal(signal.SIGTERM)
    assert ended(process) == 143
    assert run.wait_for(Goodbye)[-1].reason == "left"

    def finish() -> None:
        wait_for(
            lambda: any(heartbeat.local_steps for heartbeat in run.all_of(LearnerHeartbeat, name="a")),
            "inner steps",
            60,
        )
        run.finish()

    with ThreadPoolExecutor() as pool:
        pool.submit(finish)
        assert main(config(run), data=book) == 0
    Transformer(TASK, seed=0).load_state_dict(load_file("text-model/model.safetensors"))


@pytest.mark.parametrize(
    ("changes", "facts"),
    [({"needs_data": True}, ["run text", "--data"]), ({"task": TaskSettings(model="gpt2")}, ["--model", "trl sft"])],
    ids=["the owner's text", "a fine-tune of 0.8.0"],
)
def test_a_learner_does_not_train_the_default_task_in_place_of_the_runs(run: ManualSyncer, facts: list[str]) -> None:
    with raises_with(SettingError, *facts):
        main(config(run))
    assert run.all_of(Hello) == []


@pytest.mark.usefixtures("default_sighup")
@pytest.mark.parametrize("changes", [OTHER_TEXT])
def test_a_learner_with_a_text_of_its_own_warns_and_trains(run: ManualSyncer, book: Path) -> None:
    process = started("learner", run.address, "--name", "a", "--data", str(book), "--threads", "1")
    wait_for(
        lambda: any(heartbeat.local_steps > 0 for heartbeat in run.all_of(LearnerHeartbeat, name="a")),
        "inner steps",
        60,
    )
    process.send_signal(signal.SIGHUP)
    told = process.communicate(timeout=60)[1]
    assert process.returncode == 129, told
    assert "warning: this learner's text differs" in told
    assert [goodbye.reason for goodbye in run.wait_for(Goodbye)][-1] == "left", "its terminal was closed"


def test_a_learner_that_still_waits_for_a_run_stops_at_once() -> None:
    process = started("learner", f"tcp://127.0.0.1:{free_port()}", "--join-timeout", "500")
    assert process.stderr is not None
    wait_for(lambda: process.stderr is not None and "waiting" in process.stderr.readline(), "a learner that waits", 60)
    process.send_signal(signal.SIGTERM)
    assert ended(process) == 143


def test_the_evaluator_judges_version_zero_and_the_final_model_and_ends(book: Path) -> None:
    model, data_hash = Transformer(TASK, seed=0), load_corpus(book, TASK.sequence_length).sha256
    with running_broker() as address, ManualSyncer(address, SETTINGS, model, task=TASK, data_hash=data_hash) as run:
        place = ["--data", str(book), "--dir", str(book.parent)]
        process = started("evaluator", address, *place, "--eval-every", "0.1")
        # The evaluator lowers its priority before it imports torch, so it starts slowly on a busy machine.
        wait_for(lambda: len(RunFolder(book.parent).evaluations()) >= 2, "evaluations", 300)
        run.finish()
        assert ended(process) == 0
        assert run.all_of(Goodbye) == []
    rows = [(e["part"], e["size"]) for e in RunFolder(book.parent).evaluations()]
    assert rows[:2] == [("B", "small"), ("B", "full")]
    assert rows[-2:] == [("A", "full"), ("B", "full")]
    assert json.loads((book.parent / "text.json").read_text())["sha256"] == data_hash


@pytest.mark.parametrize("changes", [OTHER_TEXT])
def test_an_evaluator_with_another_text_than_the_run_is_notified(run: ManualSyncer, book: Path) -> None:
    with raises_with(SettingError, "run text", "dataset", "book.txt", "--data"):
        evaluate_run(config(run), book, 1.0)
    assert run.all_of(Hello) == []

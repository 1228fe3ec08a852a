"""Run metrics, and how they are displayed."""

from __future__ import annotations

import fcntl
import io
import json
import os
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import RunFolder, Setup, find_run
from decoupled_diloco.common.run.metrics import LearnerMetrics, RunMetrics
from decoupled_diloco.common.units import size
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.launcher.final_report import show_summary
from decoupled_diloco.monitor.console_without_markup import PlainConsole
from decoupled_diloco.monitor.dashboard.view import status_view
from decoupled_diloco.monitor.read_status import HUNG, NOT_BEGUN, STALE, RunSource, RunStatus, find_source, validation
from decoupled_diloco.monitor.stop_run import locate
from decoupled_diloco.monitor.watch import line, open_display, progress_panel, stopwatch_time, table
from facts import assert_mentions, raises_with
from registry_and_redis import write_status
from rich.console import RenderableType


def learner(name: str, **more: Any) -> LearnerMetrics:
    row: dict[str, Any] = {
        "name": name,
        "local_steps": 50,
        "tokens_reported": 500,
        "tokens_merged": 400,
        "inner_seconds": 90.0,
        "session_seconds": 1.0,
        "since_first_step_seconds": 100.0,
        "bytes_up": 10,
        "bytes_down": 20,
        **more,
    }
    return LearnerMetrics(**row)


def status(metrics: dict[str, Any] | None = None, **more: Any) -> RunStatus:
    """A run at step 5 of 10."""
    row: dict[str, Any] = {"run": "it", "state": "running", "step": 5, "steps_total": 10, **(metrics or {})}
    return RunStatus(metrics=RunMetrics(**row), **more)


def test_goodput_counts_only_the_learners_that_were_asked_for() -> None:
    learners = [learner("learner-1"), learner("guest")]
    now = status({"seconds": 100.0, "bytes_up": 20}, learners=learners, requested=["learner-1", "learner-2"], faults=1)
    told = now.results()
    assert told["goodput"] == 0.45, "one of two worked for 90 of 100 seconds"
    assert told["bytes_up"] == 20
    assert told["faults"] == 1


def test_a_learner_that_joined_on_its_own_counts_for_goodput_only_while_it_was_there() -> None:
    brief = learner("brief", inner_seconds=9.0, since_first_step_seconds=10.0)
    assert status({"seconds": 100.0}, learners=[learner("a"), brief]).results()["goodput"] == 0.9


def test_a_learner_that_is_down_is_an_alert_for_a_while_or_for_good_if_up_started_it() -> None:
    rows = [learner(name, state="lost") for name in ("own", "recent", "spot")]
    silent = {"own": 5000.0, "recent": 42.0, "spot": 5000.0}
    (alert,) = status(learners=rows, silent_seconds=silent, requested=["own"]).alerts
    assert alert.kind == "lost"
    assert_mentions(alert.message, "own", "recent", "42 s")
    assert "spot" not in alert.message


def test_the_stall_share_is_of_each_learner_and_of_all() -> None:
    told = status(learners=[learner("a"), learner("b", session_seconds=3.0)]).results()
    unmeasured = dict.fromkeys(("merged_share", "weight_share", "outlier_reason", "rtt_ms", "uplink_mbit"))
    assert told["learners"] == [
        {
            "name": "a",
            "local_steps": 50,
            "tokens_reported": 500,
            "tokens_merged": 400,
            "stall_share": 0.01,
            **unmeasured,
        },
        {
            "name": "b",
            "local_steps": 50,
            "tokens_reported": 500,
            "tokens_merged": 400,
            "stall_share": 0.03,
            **unmeasured,
        },
    ]
    assert told["stall_share"] == 0.02


def test_what_is_not_known_is_none_and_never_a_division_by_zero() -> None:
    told = RunStatus(metrics=RunMetrics(run="it", state="starting")).results()
    assert told["goodput"] is None
    assert told["stall_share"] is None
    assert told["bytes_up"] is None
    assert told["val_loss_first"] is None
    assert told["learners"] == []


def evaluation(t: int, size: str, loss: float, part: str = "B") -> dict[str, Any]:
    return {"t": t, "size": size, "val_loss": loss, "part": part, "seconds": 1.0}


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ([], (None, None)),
        ([evaluation(0, "full", 5.5)], (5.5, 5.5)),
        ([evaluation(0, "full", 5.5), evaluation(9, "small", 3.0)], (5.5, 3.0)),
        ([evaluation(0, "full", 5.5), evaluation(9, "full", 2.0), evaluation(9, "full", 1.9, "A")], (5.5, 2.0)),
        ([evaluation(9, "small", 3.0)], (None, 3.0)),
    ],
)
def test_validation_loss_is_the_full_one_on_the_reported_part_as_soon_as_there_is_one(
    rows: list[dict[str, Any]], expected: tuple[float | None, float | None]
) -> None:
    assert validation(rows) == expected


def test_a_run_that_starts_and_one_that_trains_fit_on_a_line() -> None:
    assert line(RunStatus(metrics=RunMetrics(run="it", state="starting"))) == "it is starting"
    now = status(
        {"bytes_up": 1_500_000, "bytes_down": 0},
        tokens_per_second=1234.5,
        seconds_left=75,
        learners=[learner("a", state="live")],
        evaluations=[evaluation(3, "small", 2.5)],
    )
    assert_mentions(line(now), "running", "5/10", "2.500 nats/byte", "1,234 tokens/s", "1 live", "1:15")
    assert "\n" not in line(now)
    assert_mentions(line(status({}, evaluations=[evaluation(0, "full", 5.5)])), "5/10", "5.500", "step 0")


@pytest.mark.parametrize("state", ["finished", "stopped"])
def test_a_run_that_is_over_has_no_time_left(state: str) -> None:
    assert "left" not in line(status({"state": state}, seconds_left=75))


@pytest.mark.parametrize("terminal", [True, False])
def test_a_display_shows_the_run_and_what_happens_to_it(*, terminal: bool) -> None:
    console = PlainConsole(file=io.StringIO(), force_terminal=terminal, width=120, color_system=None)
    display = open_display(console)
    display.update(status(learners=[learner("a", state="live", loss=2.5)]))
    display.note("learner-9 died")
    display.close()
    assert isinstance(console.file, io.StringIO)
    shown = console.file.getvalue()
    assert "it" in shown
    assert "5/10" in shown
    assert "learner-9 died" in shown


def drawn(what: RenderableType) -> list[str]:
    console = PlainConsole(file=io.StringIO(), width=80, color_system=None)
    console.print(what)
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue().splitlines()


def test_the_picture_fits_into_eighty_columns() -> None:
    rows = [learner(f"learner-{n}", state="live", loss=2.5, step_seconds=0.5, tokens_merged=10**8) for n in range(3)]
    metrics = {
        "run": "run-20260131-120000",
        "step": 50_000,
        "steps_total": 100_000,
        "merges": 123_456,
        "bytes_up": 10**9,
    }
    now = status(
        metrics,
        learners=rows,
        faults=12,
        tokens_per_second=123_456.0,
        seconds_left=40_000,
        evaluations=[evaluation(3, "small", 2.5)],
    )
    shown = drawn(progress_panel(now))
    assert len(shown) == 7, "bar, metrics, heading, three learners and their sum"
    row = ["validation loss 2.500 at step 3", "tokens/s 123,456", "merges 123,456", "faults 12"]
    assert shown[1].rstrip() == "   ".join(row)
    assert shown[-1].split() == ["all", "1.0", "GB", "-"]


def test_the_progress_bar_shrinks_for_a_default_run_name() -> None:
    metrics = {"run": "run-20270104-050417", "step": 165, "steps_total": 1160, "passes": 2.85, "passes_total": 20.0}
    first = drawn(progress_panel(status(metrics, seconds_left=33)))[0]
    assert "step 165/1160 (pass 2.85 of 20.00) running 0:33 left" in first


@pytest.mark.parametrize(
    ("saved", "facts"),
    [
        ({"saved_at": -90, "save_error": "OSError: No space left"}, ["90 s", "OSError"]),
        ({"saved_at": None, "save_error": "OSError: No space left"}, ["checkpoint", "OSError"]),
        ({"saved_at": None, "save_error": "\x1b[2J"}, ["checkpoint", r"\x1b[2J"]),
    ],
)
def test_checkpoints_that_fail_are_said_wherever_a_run_is_shown(saved: dict[str, Any], facts: list[str]) -> None:
    if saved["saved_at"] is not None:
        saved = {**saved, "saved_at": time.time() + saved["saved_at"]}
    now = status(saved)
    assert_mentions(line(now), *facts)
    assert_mentions(" ".join(drawn(progress_panel(now))), *facts)
    assert sum(facts[-1] in row for row in drawn(table(now))) == 1
    assert now.to_json()["saved_at"] == saved["saved_at"]
    assert now.to_json()["save_error"] == saved["save_error"]


def test_checkpoints_that_succeed_are_a_row_of_the_status_and_no_trouble() -> None:
    now = status({"saved_at": time.time() - 7, "save_error": ""})
    assert "checkpoint" not in line(now)
    assert not any("checkpoint" in row for row in drawn(progress_panel(now)))
    assert [row.split() for row in drawn(table(now)) if "checkpoint" in row] == [
        ["saved", "last", "checkpoint", "7", "s", "ago"]
    ]


def test_metrics_that_are_not_known_are_left_out() -> None:
    console = PlainConsole(file=io.StringIO(), width=80)
    show_summary(RunStatus(metrics=RunMetrics(run="it", state="stopped", step=3)), console)
    assert isinstance(console.file, io.StringIO)
    assert [line.split() for line in console.file.getvalue().splitlines()] == [["run", "it"], ["steps", "3"]]


def test_sizes_and_durations_are_short() -> None:
    assert [size(n) for n in (None, 0, 999, 1000, 2.5e9)] == ["-", "0 B", "999 B", "1.0 kB", "2.5 GB"]
    assert [stopwatch_time(s) for s in (None, 0, 61, 3661)] == ["-:--", "0:00", "1:01", "1:01:01"]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    monkeypatch.chdir(tmp_path)
    return RunFolder.create(Path("runs/it"), Setup(settings=RunSettings(run="it"), task=TaskSettings(), data_hash="x"))


def test_a_folder_gives_back_what_was_put_into_it(folder: RunFolder) -> None:
    assert find_run("it").setup() == folder.setup() == find_run("runs/it").setup()
    assert folder.setup().settings == RunSettings(run="it")
    assert folder.evaluations() == []
    assert folder.name == "runs/it"
    with pytest.raises(SettingError, match="there are it"):
        find_run("other")


def test_half_a_line_of_evaluations_is_not_read(folder: RunFolder) -> None:
    whole = json.dumps(evaluation(0, "full", 5.5))
    (folder.path / "evaluations.jsonl").write_text(f"{whole}\n{whole[:20]}")
    assert folder.evaluations() == [evaluation(0, "full", 5.5)]


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"run": {"steps": "many"}, "data_hash": ""}', "\x00"])
def test_settings_that_somebody_spoilt_are_an_error_that_names_the_file(folder: RunFolder, content: str) -> None:
    (folder.path / "settings.json").write_text(content)
    with pytest.raises(SettingError, match=r"settings\.json"):
        folder.setup()


def test_a_run_that_is_over_is_read_from_its_folder(folder: RunFolder) -> None:
    folder.write_setup(folder.setup().with_length(RunSettings(steps=10)))
    (folder.path / "summary.json").write_text(
        json.dumps({"state": "finished", "step": 10, "steps_total": 10, "learners": [learner("a").lasting()]})
    )
    now = RunSource("it", "redis://127.0.0.1:1/0", folder).read()
    assert (now.metrics.state, now.metrics.step, now.metrics.steps_total) == ("finished", 10, 10)
    assert now.to_json()["learners"][0]["name"] == "a"


def test_up_reports_a_finished_run_as_finished_while_its_syncer_still_runs(folder: RunFolder) -> None:
    steps = folder.setup().settings.steps
    (folder.path / "global").mkdir()
    with (folder.path / "global" / "lock").open("w") as lock:
        print(os.getpid(), file=lock, flush=True)
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert folder.is_served()
        for t, state in ((steps, "finished"), (steps - 1, "running")):  # the second run is being extended
            (folder.path / "summary.json").write_text(json.dumps({"state": "finished", "step": t, "steps_total": t}))
            now = RunSource.of_summary(folder).read()
            assert (now.metrics.state, bool(now.trouble)) == (state, state == "running")


def save_at_step(folder: RunFolder, t: int) -> None:
    """A checkpoint, as far as displays read it."""
    (folder.path / "global" / "checkpoint-000000000003").mkdir(parents=True)
    state = {"bookkeeping": {"rounds": {"clock": {"step": t}}}}
    (folder.path / "global" / "checkpoint-000000000003" / "state.json").write_text(json.dumps(state))


def test_a_run_that_ended_without_a_last_word_is_where_its_checkpoint_is(folder: RunFolder) -> None:
    before = RunSource("it", "", folder).read()
    assert before.metrics.step == 0
    assert before.trouble == NOT_BEGUN.format(folder.how_to_continue)
    save_at_step(folder, 70)
    (folder.path / "global" / "checkpoint-000000000004").mkdir()
    now = RunSource("it", "", folder).read()
    assert (now.metrics.state, now.metrics.step) == ("stopped", 70)
    assert "diloco up --resume runs/it" in now.trouble
    assert "merges" not in " ".join(" ".join(drawn(progress_panel(now))).split())


def test_a_summary_counts_only_until_the_run_has_a_later_checkpoint(folder: RunFolder) -> None:
    save_at_step(folder, 70)
    (folder.path / "summary.json").write_text(json.dumps({"state": "stopped", "step": 70}))
    now = RunSource("it", "", folder).read()
    assert (now.trouble, now.saving[:15]) == ("", "last checkpoint")
    (folder.path / "summary.json").write_text(json.dumps({"state": "finished", "step": 50}))  # extended, then killed
    now = RunSource("it", "", folder).read()
    assert (now.metrics.state, now.metrics.step) == ("stopped", 70)
    assert "--resume" in now.trouble


def test_deleted_evaluations_are_forgotten(folder: RunFolder) -> None:
    source = RunSource("it", "", folder)
    folder.evaluations_file.write_text(json.dumps(evaluation(0, "full", 5.5)) + "\n")
    assert source.read().val_loss == source.read().val_loss == 5.5
    folder.evaluations_file.unlink()
    assert source.read().val_loss is None


def test_a_run_of_its_learners_own_model_is_continued_by_its_syncer(folder: RunFolder) -> None:
    folder.write_setup(Setup(settings=RunSettings(run="it"), task=None))
    save_at_step(folder, 70)
    trouble = RunSource("it", "", folder).read().trouble
    assert_mentions(trouble, "diloco syncer")
    assert "--resume" not in trouble


def test_an_extended_run_that_crashed_before_a_checkpoint_is_not_finished(folder: RunFolder) -> None:
    save_at_step(folder, 50)
    (folder.path / "summary.json").write_text(json.dumps({"state": "finished", "step": 50, "steps_total": 50}))
    for steps, state in ((50, "finished"), (5000, "stopped")):
        folder.write_setup(Setup(settings=RunSettings(run="it", steps=steps), task=None))
        assert RunSource("it", "", folder).read().metrics.state == state


def test_a_run_whose_syncer_was_started_by_itself_is_not_called_stopped(folder: RunFolder) -> None:
    save_at_step(folder, 70)
    (folder.path / "summary.json").write_text(json.dumps({"state": "stopped", "step": 50, "merges": 3}))
    with (folder.path / "global" / "lock").open("w") as lock:
        lock.write(f"{os.getpid()}\n")
        lock.flush()
        assert RunSource("it", "", folder).read().metrics.state == "stopped", "the process is one, but it holds nothing"
        fcntl.flock(lock, fcntl.LOCK_EX)
        now = RunSource("it", "", folder).read()
    assert (now.metrics.state, now.metrics.step) == ("running", 70)
    assert "--redis" in now.trouble


def test_the_pace_after_a_resume_is_not_a_leap_from_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rows: list[dict[str, Any]] = [{"state": "waiting", "step": 0, "steps_total": 1000}]
    for n in range(3):
        whole = {"tokens_reported": 1000 * (500 + n), "seconds": 1000.0 + 2 * n}
        rows.append({"state": "running", "step": 500 + n, "steps_total": 1000, **whole})
    rows[-1] |= {"max_time_seconds": 1200, "time_used_seconds": 1004}  # the limit comes before the last step
    clock = SimpleNamespace(monotonic=iter([0.0, 2.0, 4.0]).__next__)
    monkeypatch.setattr("decoupled_diloco.syncer.status.estimates.time", clock)
    seconds_left = []
    with EmbeddedRedis(tmp_path) as store, redis.Redis.from_url(store.url) as client:
        source = RunSource("it", store.url)
        for row in rows:
            write_status(client, at=time.time(), **row)
            seconds_left.append(source.read().seconds_left)
    assert seconds_left == [None, 1000.0, 998.0, 196.0]


def test_a_run_whose_store_is_away_is_shown_as_it_was(folder: RunFolder) -> None:
    lock = folder.lock()
    assert lock is not None
    with lock:
        now = RunSource("it", "redis://127.0.0.1:1/0", folder).read()
    assert now.metrics.state == "starting"
    assert "127.0.0.1:1" in now.trouble
    assert now.to_json()["trouble"] == now.trouble
    assert "127.0.0.1:1" in line(now)
    assert "127.0.0.1:1" in "".join(drawn(progress_panel(now)))


def test_status_and_stop_find_a_hub_on_another_machine_through_the_shared_folder(folder: RunFolder) -> None:
    folder.write_run_map({"host": "node7", "broker": "tcp://127.0.0.1:5550", "redis": "redis://127.0.0.1:1/0"})
    folder.address_file.write_text("tcp://node7:5550\n")
    with folder.lock() or pytest.fail("nobody holds it"):
        now = find_source(str(folder.path), None).read()
        broker, *_ = locate(str(folder.path), None, None)
    assert (now.metrics.state, now.metrics.step) == ("running", 0)
    assert_mentions(now.trouble, "node7")
    assert broker == "tcp://node7:5550"


def test_without_evaluations_the_live_learners_training_loss_is_shown() -> None:
    reports = {"a": ("live", 1.0), "b": ("live", 2.0), "c": ("left", 9.0)}
    learners = [LearnerMetrics(name=name, state=state, loss=loss) for name, (state, loss) in reports.items()]
    now = RunStatus(metrics=RunMetrics(run="it", state="running", step=1, steps_total=2), learners=learners)
    assert "training loss 1.5," in line(now)
    assert "training loss 1.5 " in " ".join(drawn(progress_panel(now)))


def test_a_finished_run_keeps_its_lost_learners_and_ignores_the_loss_of_early_leavers(folder: RunFolder) -> None:
    reports = {"a": ("left", 1.0, 1000), "b": ("left", 2.0, 996), "killed": ("lost", 7.0, 400), "x": ("left", 30.0, 20)}
    rows = [
        learner(name, state=state, loss=loss, loss_step=step).lasting() for name, (state, loss, step) in reports.items()
    ]
    (folder.path / "summary.json").write_text(json.dumps({"state": "finished", "step": 1000, "learners": rows}))
    now = RunSource("it", "", folder).read()
    assert [row.state for row in now.learners] == ["left", "left", "lost", "left"]
    assert now.training_loss == 1.5
    assert line(now).endswith("training loss 1.5, 1 lost")


@pytest.mark.parametrize("prefix", ["remote-vm", "remote-gpu-node-017"])
def test_names_that_differ_at_the_end_are_shown_in_full(prefix: str) -> None:
    numbers = {"state": "live", "bytes_up": 433_700, "bytes_down": 168_800, "loss": 27.9}
    shown = drawn(progress_panel(status(learners=[learner(f"{prefix}-{end}", **numbers) for end in ("1c5c", "34fa")])))
    assert [row.split()[:2] for row in shown[3:]] == [[f"{prefix}-1c5c", "live"], [f"{prefix}-34fa", "live"]]


def test_values_that_no_syncer_refreshes_are_marked_as_outdated(tmp_path: Path) -> None:
    store = EmbeddedRedis(tmp_path)
    store.start()
    try:
        with redis.Redis.from_url(store.url) as client:
            write_status(client, at=time.time() - 3600, step=5, steps_total=10, seconds=9)
            source = find_source("it", store.url)
            for now in (source.read(), source.read()):
                assert (now.metrics.state, now.metrics.step, now.seconds_left, now.faults) == ("unknown", 5, None, None)
                assert_mentions(line(now), "unknown", "--redis")

            client.hset("dd:it:metrics", "updated_at", int(time.time() - 3598))  # alive, but its clock is an hour slow
            now = source.read()
            assert (now.metrics.state, now.trouble) == ("running", "")

            write_status(client, at=time.time() - 3598, state="finished")
            now = find_source("it", store.url).read()
            assert (now.metrics.state, now.trouble) == ("finished", "")
    finally:
        store.stop()


def test_a_dead_or_hung_syncer_is_never_shown_as_running(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    with EmbeddedRedis(folder.path) as store, redis.Redis.from_url(store.url) as client:

        def write(at: float, heard_at: float) -> None:
            write_status(
                client, LearnerMetrics(name="a", state="live", heard_at=heard_at), at=at, step=5, steps_total=10
            )

        def read(source: RunSource, at: float) -> tuple[str, str]:
            with monkeypatch.context() as patch:
                patch.setattr(
                    "decoupled_diloco.monitor.read_status.time",
                    SimpleNamespace(time=lambda: at, monotonic=time.monotonic),
                )
                now = source.read()
            return now.metrics.state, now.trouble

        source = find_source(str(folder.path), store.url)
        assert_mentions(read(source, 900)[1], "'it'", "--redis")
        write(1000, 1000)
        assert read(source, 1000) == ("running", "")
        write(2000, 2000)  # the last write, while no page is open
        assert read(source, 5600) == ("unknown", STALE.format("60 min"))
        write(6000, 5900)
        assert read(source, 6000) == ("unknown", HUNG.format("100 s"))

        write(7000, 7000)
        is_behind = find_source("it", store.url)  # this machine's clock
        assert [read(is_behind, at)[0] for at in (100, 120)] == ["running", "unknown"]

        assert read(source, 7000) == ("running", "")
        client.flushall()
        assert [read(source, at)[0] for at in (7001, 7020)] == ["running", "unknown"]
        (folder.path / "summary.json").write_text(json.dumps({"state": "finished", "t": folder.setup().settings.steps}))
        assert read(source, 7021) == ("finished", "")


def test_a_single_reading_has_the_current_pace_and_not_the_average_of_the_run(tmp_path: Path) -> None:
    with EmbeddedRedis(tmp_path) as store, redis.Redis.from_url(store.url) as client:
        run = {"step": 100, "steps_total": 200, "seconds": 1000, "tokens_reported": 5000, "typical_step_seconds": 2}
        row = learner("a", state="live", local_steps=100, tokens_reported=5000, step_seconds=2, heard_at=time.time())
        write_status(client, row, at=time.time(), **run)
        now = find_source("it", store.url).read()
    assert (now.tokens_per_second, now.seconds_left) == (25, 200)


def test_the_speed_of_a_run_is_the_sum_of_its_rows_even_if_the_token_count_jumps(tmp_path: Path) -> None:
    with EmbeddedRedis(tmp_path) as store, redis.Redis.from_url(store.url) as client:
        states = {"a": "live", "b": "live", "idle": "live", "left": "left", "stalled": "stalled"}
        work = {"local_steps": 10, "tokens_reported": 5000, "step_seconds": 20, "heard_at": time.time()}
        rows = [learner(name, state=state, idle=name == "idle", **work) for name, state in states.items()]
        source = RunSource("it", store.url)
        for step in (10, 11):  # a slow step ends between two readings
            write_status(client, *rows, at=time.time(), step=step, tokens_reported=1000 * step)
            view = status_view(source.read(), [])
    assert [row["tokens_per_second"] for row in view["learners"]] == [25, 25, None, None, None]
    assert view["run"]["tokens_per_second"] == 50


def test_the_step_of_a_run_with_storage_is_read_from_a_folder_and_otherwise_unknown(folder: RunFolder) -> None:
    save_at_step(folder, 70)
    shared = (folder.path / "global").rename(folder.path.parent / "shared")
    for storage, position in {str(shared): "step 70/100", "s3://bucket/it": "step -/100"}.items():
        folder.write_setup(Setup(settings=RunSettings(run="it", steps=100), task=None, storage=storage))
        assert position in line(RunSource("it", "", folder).read())


@pytest.mark.usefixtures("folder")
def test_the_error_for_an_unknown_run_says_how_to_see_a_remote_one() -> None:
    with raises_with(SettingError, "far", "--redis"):
        find_source("far", None)


def test_logged_metrics_are_shown_wherever_a_run_is_with_losses_first(folder: RunFolder) -> None:
    logged = {name: {"step": 7, "value": 0.25} for name in ("a", "b", "c", "eval_loss")}
    odd = {"nan": {"step": 7, "value": None}}
    (folder.path / "summary.json").write_text(json.dumps({"state": "finished", "step": 7, "logged": logged | odd}))
    now, output = RunSource("it", "", folder).read(), io.StringIO()
    show_summary(now, PlainConsole(file=output, width=80))
    assert "eval_loss 0.25, a 0.25, b 0.25" in line(now)
    assert drawn(progress_panel(now))[2].rstrip() == "eval_loss 0.25   a 0.25   b 0.25"
    for rows in (drawn(table(now)), output.getvalue().splitlines()):
        assert ["eval_loss", "0.25", "(step", "7)"] in [row.split() for row in rows]
    assert now.results()["logged"] == logged | odd


@pytest.mark.parametrize("value", [{"step": 7, "value": 10**400}, {"step": 10**400, "value": 1}, {"value": 1}, []])
def test_an_invalid_logged_value_is_an_error_that_names_the_file(folder: RunFolder, value: object) -> None:
    (folder.path / "summary.json").write_text(json.dumps({"state": "finished", "step": 7, "logged": {"x": value}}))
    with raises_with(SettingError, "summary.json", "logged"):
        RunSource("it", "", folder).read()


@pytest.mark.parametrize("follows_newer_syncer", [False, True])
def test_the_status_of_an_older_syncer_is_explained_and_not_shown(tmp_path: Path, follows_newer_syncer: bool) -> None:
    with EmbeddedRedis(tmp_path) as store, redis.Redis.from_url(store.url) as client:
        source = RunSource("it", store.url)
        if follows_newer_syncer:
            write_status(client, at=time.time(), state="finished", step=10, steps_total=10, started_at=1.5)
            assert source.read().metrics.state == "finished"
        row = {"state": "running", "step": "15", "steps_total": "20", "started_at": "2.5"}
        client.hset("dd:it:metrics", mapping=row)
        for now in (source.read(), find_source("", store.url).read()):
            assert now.metrics.state == "unknown"
            assert_mentions(line(now), "no current status", "0.10.0", "HGETALL dd:it:run")

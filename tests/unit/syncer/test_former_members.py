"""Which former learners the syncer forgets, and what remains of them in the status and the summary."""

from __future__ import annotations

import io
import json
from dataclasses import replace
from pathlib import Path

import pytest
from decoupled_diloco.common.config import SyncerConfig
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.common.run.metrics import Status
from decoupled_diloco.common.run.stored import encode
from decoupled_diloco.launcher.final_report import show_summary
from decoupled_diloco.monitor.console_without_markup import PlainConsole
from decoupled_diloco.monitor.learner_rows import SHOWN_FORMER, shown_learners
from decoupled_diloco.monitor.read_status import RunStatus, read_summary
from decoupled_diloco.monitor.watch import table
from decoupled_diloco.syncer.rounds.former_members import COMEBACK_SECONDS, KEPT, MAX_FORMER
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.status.tracker import StatusTracker, SyncerState
from records import reread
from rounds_driver import SIZES, TOKENS, Worker, driven

DAY_SECONDS = 86_400.0


class Fleet:
    """A run in which w0 stays, while others take two steps each and depart."""

    def __init__(self) -> None:
        self.driver = driven(1)
        config = SyncerConfig(settings=self.rounds.settings, task=None, broker="tcp://a:1", directory=Path())
        self.tracker = StatusTracker(config, 1, self.driver.now)

    @property
    def rounds(self) -> Rounds:
        return self.driver.rounds

    @property
    def listed(self) -> set[str]:
        return self.rounds.members.by_name.keys() - {"w0"}

    def arrive(self, count: int) -> list[Worker]:
        first = len(self.driver.workers)
        workers = [self.driver.join(f"spot-{number}", number) for number in range(first, first + count)]
        for worker in workers:
            worker.steps = 2
            times = {"inner_seconds": 2.0, "session_seconds": worker.incarnation / 100, "since_first_step_seconds": 4.0}
            self.rounds.heartbeat(replace(worker.heartbeat(), **times), self.driver.now)  # type: ignore[arg-type]
        self.driver.tick()
        return workers

    def leave(self, workers: list[Worker]) -> None:
        for worker in workers:
            self.rounds.left(worker.who, worker.steps, worker.steps * TOKENS)

    def wait(self, seconds: float) -> None:
        """Let time pass in which only w0 is heard."""
        self.driver.now += seconds
        self.driver.hear(self.driver.workers["w0"])
        self.driver.tick()
        for member in self.rounds.forget_oldest(self.driver.now):
            self.tracker.on_forgotten(member.name)

    def churn(self, count: int, seconds_apart: float, *, crash: bool = False) -> None:
        for _ in range(count):
            workers = self.arrive(1)
            self.leave([] if crash else workers)
            self.wait(seconds_apart)

    def restart_syncer(self) -> None:
        state = reread(self.rounds.to_record())
        self.driver.rounds = Rounds(self.rounds.settings, SIZES, self.rounds.term + 1)
        self.rounds.resume(state, self.driver.now)
        self.rounds.join("w0", 1, self.driver.now)

    def status(self) -> RunStatus:
        self.tracker.update(SyncerState("running", steps=100), self.rounds, self.driver.now, self.driver.now)
        assert self.tracker.latest is not None
        status = Status.from_json(json.loads(self.tracker.latest.encode()))
        assert status == self.tracker.latest
        return RunStatus(metrics=status.run, learners=status.learners)

    def summary(self, place: Path) -> RunStatus:
        folder = RunFolder.create(place / "run", Setup(settings=self.rounds.settings, task=None))
        (folder.path / "summary.json").write_text(json.dumps(self.tracker.summary(self.rounds, "finished", "")))
        return read_summary(folder)


@pytest.mark.parametrize("crash", [False, True])
def test_departures_neither_grow_the_log_entry_nor_change_a_total(*, crash: bool) -> None:
    fleet = Fleet()
    fleet.churn(30, 60, crash=crash)
    early_bytes = len(encode(fleet.rounds.to_record()))
    fleet.restart_syncer()
    fleet.churn(100, 60, crash=crash)
    assert len(encode(fleet.rounds.to_record())) <= 1.2 * early_bytes
    assert fleet.rounds.accounts.ledger.total().reported == 131 * 2 * TOKENS
    assert fleet.rounds.members.counters.total()["local_steps"] == 131 * 2
    assert fleet.rounds.members.counters.forgotten + len(fleet.listed) == 130
    assert len([*fleet.rounds.accounts.ledger.names()]) == len(fleet.listed) + 2, "w0 and the sum of the forgotten"


@pytest.mark.parametrize("restarts", [False, True])
def test_a_large_fleet_that_is_lost_at_once_keeps_its_accounts(*, restarts: bool) -> None:
    fleet = Fleet()
    workers = fleet.arrive(MAX_FORMER + 20)
    before = [fleet.rounds.accounts.ledger.account(worker.name) for worker in workers]
    if restarts:
        fleet.restart_syncer()
    fleet.wait(DAY_SECONDS)
    fleet.churn(2 * KEPT, 60)
    assert all(fleet.rounds.members.current(worker.who) for worker in workers)
    assert [fleet.rounds.accounts.ledger.account(worker.name) for worker in workers] == before


def test_crashes_during_a_partition_do_not_displace_the_learners_that_are_cut_off() -> None:
    fleet = Fleet()
    cut_off = {worker.name for worker in fleet.arrive(20)}
    fleet.churn(50, COMEBACK_SECONDS / 50, crash=True)
    assert cut_off <= fleet.listed


def test_learners_that_leave_at_the_end_stay_listed() -> None:
    fleet = Fleet()
    workers = fleet.arrive(20)
    fleet.rounds.end_early("stopped", fleet.driver.now)
    fleet.leave(workers)
    fleet.wait(DAY_SECONDS)
    assert len(fleet.listed) == 20


def test_the_learners_of_a_paused_run_have_minutes_to_return() -> None:
    fleet = Fleet()
    fleet.leave(fleet.arrive(20))
    fleet.rounds.stop()
    fleet.wait(DAY_SECONDS)
    fleet.restart_syncer()
    fleet.wait(COMEBACK_SECONDS - 1)
    assert len(fleet.listed) == 20
    fleet.wait(2)
    assert len(fleet.listed) == KEPT


def test_a_learner_stays_listed_until_its_delta_is_merged() -> None:
    fleet = Fleet()
    (sender,) = fleet.arrive(1)
    fragment = fleet.driver.open_one()
    others = fleet.arrive(KEPT)
    assert fleet.driver.answer(sender, fragment) == ""
    fleet.leave([sender, *others])
    assert fleet.rounds.forget_oldest(fleet.driver.now + DAY_SECONDS) == []
    fleet.wait(DAY_SECONDS)
    fleet.wait(DAY_SECONDS)
    assert sender.name not in fleet.listed
    assert fleet.status().metrics.forgotten_tokens_merged


def test_a_flood_of_names_is_limited_at_any_age() -> None:
    fleet = Fleet()
    for _ in range(30):
        fleet.leave(fleet.arrive(10))
    fleet.wait(0)
    assert len(fleet.listed) == MAX_FORMER


def test_the_status_and_the_summary_are_short_and_add_up(tmp_path: Path) -> None:
    fleet = Fleet()
    fleet.churn(100, 1)
    for status in (fleet.status(), fleet.summary(tmp_path)):
        *named, rest = shown_learners(status)
        assert len(named) <= SHOWN_FORMER + 1
        assert rest.name == f"{101 - len(named)} more"
        assert sum(row.local_steps or 0 for row in (*named, rest)) == 202
        results = status.results()
        assert sum(row["tokens_reported"] for row in results["learners"]) == results["tokens_reported"] == 202 * TOKENS
        assert results["stall_share"] == pytest.approx(50.5 / 400, abs=1e-4)
        assert results["goodput"] == 0.5
        assert replace(status, requested=["w0", "spot-1"]).goodput is None

        output = io.StringIO()
        console = PlainConsole(file=output, width=80)
        console.print(table(status))
        show_summary(status, console)
        assert output.getvalue().count(rest.name) == 2
        assert len(output.getvalue().splitlines()) <= 45


def test_the_warning_about_an_outlier_outlasts_its_row(tmp_path: Path) -> None:
    fleet = Fleet()
    fleet.tracker.outliers.record_divergence("spot-1")
    fleet.churn(20, 60)
    assert "spot-1" not in fleet.listed
    for status in (fleet.status(), fleet.summary(tmp_path)):
        assert any("spot-1 " in alert.message for alert in status.alerts)

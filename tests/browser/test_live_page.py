"""The dashboard of a real `diloco up`, with injected faults. The tests share one run, and the last one ends it."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.launcher.ports import is_taken, port_of
from decoupled_diloco.monitor.plan.request import Machine
from diloco_lab.benchmarks.wan import shaped_link
from run import TEXT, Process, Run, wait_until_ended
from transport import free_port
from waiting import wait_for

pytestmark = pytest.mark.browser
Open = Callable[..., Any]
UNSHARE = ("unshare", "--map-root-user", "--mount", "sh", "-c")


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    """A run that stores its state on a small file system of its own, if this machine allows that."""
    place = tmp_path_factory.mktemp("live")
    (place / "disk").mkdir()
    mount = f"mount -t tmpfs -o size=64m,nr_inodes=0 none {place}/disk"
    can_mount = shutil.which("unshare") and subprocess.run([*UNSHARE, mount], check=False).returncode == 0
    around = (*UNSHARE, f'{mount} && exec "$@"', "sh") if can_mount else ()
    with Run(place, "--storage", f"{place}/disk/it", dashboard=True, around=around) as started:
        yield started.wait_until_training()


@pytest.fixture
def url(run: Run) -> str:
    (printed,) = re.findall(r"dashboard: +(http\S+)", run.output)
    wait_for(lambda: is_taken(port_of(printed)), "the dashboard listens", 120)
    return str(printed)


def see(page: Any, selector: str, text: str = "") -> None:
    """Wait until an element that matches `text` is entirely on the first screen."""
    element = page.locator(selector, has_text=re.compile(text)).first
    wait_for(lambda: (box := element.bounding_box()) and box["y"] + box["height"] <= 720, f"{text} is at the top", 120)


def advances(page: Any) -> None:
    page.locator("#position").filter(has_not_text=page.inner_text("#position")).wait_for()


def test_the_page_answers_the_four_questions_and_updates(url: str, open_page: Open) -> None:
    page = open_page(url)
    see(page, "#answer-loss.ok", r"training loss.*Down from \d")
    see(page, "#answer-learners.ok", "2 of 2")
    see(page, "#answer-work", r"\d%")
    see(page, "#answer-safety.ok", "Saved")
    see(page, "#pace", "tokens/s.* left")
    data = f"Data{Path(TEXT).name}Distinct rowsunknown"
    see(page, "#about", rf"byte-level transformer, .* parameters{data}Batch.*\d tokens.*rate\d")
    see(page, "#loss-chart canvas")
    page.wait_for_selector("#norm-chart canvas")
    advances(page)


def test_the_page_survives_a_restart_of_the_syncer_and_keeps_its_history(run: Run, url: str, open_page: Open) -> None:
    page = open_page(url)
    run.kill("syncer")
    page.wait_for_selector("#facts :text('term 2')")
    page.wait_for_selector(".lane .fault[title^='Syncer restarted']")
    page.wait_for_selector("#event-rows :text('learner-1 joined')")
    see(page, "#answer-learners.ok", "2 of 2")
    advances(page)


def test_a_dead_learner_is_diagnosed_on_the_first_screen(run: Run, url: str, open_page: Open) -> None:
    page = open_page(url)
    with run.frozen("learner-2") as pid:  # so that `diloco up` does not replace it at once
        see(page, ".alert", r"learner-2 is lost.*No heartbeat from learner-2 for \d+ s; check")
        see(page, "#answer-learners.warning", "1 of 2.*learner-2 lost")
        page.wait_for_selector("[data-learner=learner-2] .lane [title^=Lost]")
        os.kill(pid, signal.SIGKILL)
    page.wait_for_selector("#work :text('Learner lost')")
    page.wait_for_selector("#loss-chart .join-mark.line")
    colored = page.locator("[data-learner] .dot, #learner-legend .key:not(.join)")
    fills = colored.evaluate_all(
        "(all) => all.map((e) => [(e.textContent || e.parentNode.textContent), e.style.cssText])"
    )
    assert (len(fills), len(set(map(tuple, fills))), len({fill for _, fill in fills})) == (4, 2, 2)
    see(page, "#answer-learners.ok", "2 of 2")


def test_a_full_disk_is_diagnosed_on_the_first_screen(run: Run, url: str, open_page: Open) -> None:
    disk = Path(f"/proc/{run.pid}/root{run.place}/disk")
    if not (disk / "it").exists() or (run.place / "disk" / "it").exists():
        pytest.skip("this machine does not allow a private mount")
    page = open_page(url)

    def is_blocked() -> bool:  # a checkpoint that is in flight may free some space
        with (disk / "filler").open("ab", buffering=0) as file, pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
            [file.write(bytes(2**20)) for _ in range(100)]
        return "No space" in run.redis_hash("dd:it:metrics").get("blocked", "")

    wait_for(is_blocked, "the run is blocked", 120, pause_seconds=0.2)
    see(page, ".alert.critical", "The storage fails.*No space left.*merging resumes once")
    see(page, "#answer-safety.critical", "Not saving")
    (disk / "filler").unlink()
    see(page, "#answer-safety.ok", "Saved")
    advances(page)


def test_a_far_learner_whose_work_is_lost_is_diagnosed_on_the_first_screen(run: Run, url: str, open_page: Open) -> None:
    port = free_port()
    link = shaped_link(port, port_of(run.broker), Machine(rtt_ms=1500))
    threading.Thread(target=asyncio.run, args=(link,), daemon=True).start()
    options = ("--broker", f"tcp://127.0.0.1:{port}", "--name", "far", "--data", TEXT, "--threads", "1")
    with Process(run.place / "far", "learner", *options):
        page = open_page(url)
        see(page, ".alert", r"Work from far is lost.*round trip.* \d+ steps.*--sync-every \d+")
        see(page, "#answer-learners.warning", "far losing work")
        see(page, "#answer-work.warning")
        see(page, "#work .share", "Late deltas")


def test_redis_alone_serves_the_same_history(run: Run, open_page: Open) -> None:
    options = ("--redis", run.store_url, "--port", str(free_port()))
    token = {"DILOCO_DASHBOARD_TOKEN": "x" * 16}
    with Process(run.place / "remote", "dashboard", *options, environment=token) as server:
        server.wait_for_output("http://")
        assert "x" * 16 not in server.output
        page = open_page(re.findall(r"http\S+", server.output)[0] + "?token=" + "x" * 16)
        see(page, "#loss-chart canvas")
        page.wait_for_selector("#event-rows :text('learner-1 joined')")
        assert "token" not in page.url
        page.close()


def dashboard_pids(run: Run) -> list[int]:
    pids = []
    for pid in Path(f"/proc/{run.pid}/task/{run.pid}/children").read_text().split():
        with suppress(OSError):
            pids += [int(pid)] * (b"\0dashboard\0" in Path(f"/proc/{pid}/cmdline").read_bytes())
    return pids


def test_a_failing_dashboard_does_not_affect_training(run: Run, url: str, open_page: Open) -> None:
    page, faults = open_page(url, may_disconnect=True), run.run_map["faults"]
    (pid,) = dashboard_pids(run)
    os.kill(pid, signal.SIGSTOP)
    run.wait_for_versions(1, "training continues")
    os.kill(run.pid, signal.SIGSTOP)  # otherwise `diloco up` can restart the dashboard between two polls of the page
    try:
        os.kill(pid, signal.SIGKILL)
        see(page, ".alert", "Not connected")
        run.wait_for_versions(1, "training continues")
    finally:
        os.kill(run.pid, signal.SIGCONT)
    see(page, "#state", "Running")
    assert run.run_map["faults"] == faults


def test_up_leaves_a_report_and_no_dashboard(run: Run, open_page: Open) -> None:
    pids = dashboard_pids(run)
    with Process(run.place, "stop", "it") as stop:
        assert stop.wait(120) == 0, stop.output
    assert run.wait(180) == 0, run.output
    wait_until_ended(pids)
    page = open_page((run.folder.path / "report.html").as_uri())
    see(page, "#state", "Finished")
    assert page.is_hidden("#worth"), "the learners shared this machine's CPU"
    see(page, "#answer-safety.ok", "final model")
    page.wait_for_selector("#loss-chart canvas")  # below up to three alerts, depending on when the far learner died
    summary = run.folder.summary()
    assert sum(count for name, count in summary.items() if name.startswith("tokens_lost_")) == summary["tokens_lost"]

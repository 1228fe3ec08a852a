"""Screenshots of the dashboard during a real run, for docs/train/dashboard.md.

    python lab/benchmarks/scripts/screenshots.py [--to docs/images] [--steps 480]

Four learners train a small language model on this machine, three of them through shaped links. One learner is killed
and restarted on the way. Also prints the CPU time that the open dashboard takes.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import threading
import time
from pathlib import Path
from typing import Any

from decoupled_diloco.launcher.ports import free_port, is_taken
from decoupled_diloco.monitor.plan.request import Machine
from diloco_lab.benchmarks.processes import Processes
from diloco_lab.benchmarks.scripts.chromium import chromium
from diloco_lab.benchmarks.timing import cpu_seconds
from diloco_lab.benchmarks.wan import shaped_link

SETTINGS = "--layers 2 --sequence-length 64 --batch-sequences 32 --sync-every 32 --eval-every 12"
LINKS = {
    "on-premises": Machine(),
    "cloud-east": Machine(rtt_ms=20, up_mbit=500),
    "cloud-west": Machine(rtt_ms=80, up_mbit=200),
    "spot-instance": Machine(rtt_ms=40, up_mbit=100),
}
VICTIM = "spot-instance"
DESKTOP, PHONE = {"width": 1280, "height": 800}, {"width": 390, "height": 844}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--to", type=Path, default=Path(__file__).parents[3] / "docs" / "images")
    parser.add_argument("--steps", type=int, default=480)
    options = parser.parse_args()
    with Processes() as run:
        broker, dashboard, folder = free_port(), free_port(), run.folder / "tiny-gpt"
        hub = f"--run tiny-gpt --learners 0 --task text --no-dashboard --steps {options.steps} --broker-port {broker}"
        run.start_diloco("up", "up", *hub.split(), *SETTINGS.split(), "--dir", folder)
        run.wait((folder / "text.json").exists)  # the evaluator is ready
        ports = {name: free_port() for name in LINKS}

        def start_learner(name: str) -> None:
            address = f"tcp://127.0.0.1:{ports[name]}"
            run.start_diloco(name, "learner", "--broker", address, "--name", name, "--threads", 1)

        for name, machine in LINKS.items():
            threading.Thread(target=asyncio.run, args=(shaped_link(ports[name], broker, machine),), daemon=True).start()
            start_learner(name)
        server = run.start_diloco("dashboard", "dashboard", folder, "--port", dashboard)
        run.wait(lambda: is_taken(dashboard))
        with chromium() as browser:
            page = browser.new_page(viewport=DESKTOP, device_scale_factor=2, locale="en-US")
            page.set_default_timeout(0)
            page.goto(f"http://127.0.0.1:{dashboard}/")
            wait_for_progress(page, 22)
            began_at, cpu_before = time.monotonic(), cpu_seconds(server)
            print(f"killing {VICTIM}", flush=True)
            run.stop(VICTIM, seconds=0)
            page.wait_for_selector(f"[data-learner={VICTIM}] [title^=Lost]")
            wait_for_progress(page, 26)
            page.emulate_media(color_scheme="dark")
            save(page, options.to / "dashboard-alert.png")
            page.emulate_media(color_scheme="light")
            start_learner(VICTIM)
            wait_for_progress(page, 80)
            page.wait_for_selector("#answer-learners.ok, #progress[aria-valuenow^='9']")
            share = (cpu_seconds(server) - cpu_before) / (time.monotonic() - began_at)
            save(page, options.to / "dashboard.png")
            page.set_viewport_size(PHONE)
            page.wait_for_timeout(2500)
            page.screenshot(path=options.to / "dashboard-phone.png")
        print(f"the dashboard process took {share:.2%} of a core, at a load average of {os.getloadavg()[0]:.1f}")


def wait_for_progress(page: Any, percent: int) -> None:
    page.wait_for_selector(", ".join(f"#progress[aria-valuenow='{each}']" for each in range(percent, 101)))


def save(page: Any, path: Path) -> None:
    """Save the page down to the end of the learners' timelines."""
    box = page.locator("#learners").bounding_box()
    clip = {"x": 0, "y": 0, "width": DESKTOP["width"], "height": box["y"] + box["height"] + 13}
    page.screenshot(path=path, clip=clip, full_page=True)
    print(path, flush=True)


if __name__ == "__main__":
    main()

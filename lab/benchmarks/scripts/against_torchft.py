"""Time a synchronization of two learners in this project and in torchft, over loopback and over limited links.

    python lab/benchmarks/scripts/against_torchft.py torchft/bin/python

Prints one JSON row for each link and system. `torchft_diloco.py --help` shows how to install torchft. This script needs
Linux with user namespaces, and unshare, nsenter, ip and tc on the PATH. It does not touch the machine's own network.
docs/method/performance.md describes the method.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from diloco_lab.benchmarks.link import Link, limited_link
from diloco_lab.benchmarks.live_run import bench_sync
from diloco_lab.benchmarks.settings import LiveBench


def measure(plan: LiveBench, link: Link | None, torchft_python: str) -> Iterator[dict[str, Any]]:
    """Yield a row for this project with flattening, one without, and one for torchft."""
    for each in (plan, replace(plan, flatten_gain=0.0)):
        metrics = bench_sync(each, link).metrics
        names = ("flatten_gain", "seconds_per_sync", "blocked_seconds", "min_contributors")
        yield {"system": "decoupled-diloco"} | {name: metrics[name] for name in names}
    script = Path(__file__).with_name("torchft_diloco.py")
    command = [torchft_python, str(script), "sync", "--million", str(plan.million)]
    if link is not None:
        command += ["--link", json.dumps(asdict(link))]
    seconds = json.loads(subprocess.check_output(command).splitlines()[-1])["sync_seconds"]
    yield {"system": "torchft", "seconds_per_sync": seconds, "blocked_seconds": seconds}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("torchft_python", help="the Python of an environment with torchft")
    parser.add_argument(
        "--megabit", type=int, nargs="+", default=[0, 1000, 100], help="link rates; 0 = loopback (default %(default)s)"
    )
    parser.add_argument("--million", type=int, default=10, help="parameters, in millions (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=8.0, help="of each `bench sync` (default %(default)s)")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.isolated:
        command = ["unshare", "--map-root-user", "--net", sys.executable, *sys.argv, "--isolated"]
        os.execvp(command[0], command)  # noqa: S606
    subprocess.run(["ip", "link", "set", "dev", "lo", "up"], check=True)
    plan = LiveBench(million=given.million, seconds=given.seconds)
    for megabit in given.megabit:
        setup = {"link": f"{megabit} Mbit/s" if megabit else "loopback", "million": plan.million}
        with limited_link(megabit) if megabit else nullcontext() as link:
            for row in measure(plan, link, given.torchft_python):
                print(json.dumps(setup | row), flush=True)


if __name__ == "__main__":
    main()

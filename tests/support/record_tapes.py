"""Records the kept tapes again (`make tapes`), after an intended change to the decisions of the rounds."""

from __future__ import annotations

import json
import shlex
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from diloco_lab.cli.commands import run_command
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.tape_reader import read_tape
from run import MODEL, Run

TAPES = Path(__file__).parents[1] / "tapes"
TRAINED = " ".join(MODEL)
VIRTUAL = {
    "cost-absent": "--cost-only --steps 72 --learners 5 --slowest 2 --absent 0.3 --quorum 2 --sync-every 12",
    "cost-failures": "--cost-only --steps 96 --learners 4 --chips 1200000",
    "cost-paper": "--cost-only --steps 60 --learners 4 --stragglers 1 --slowest 3 --max-lead 0 --grace-seconds 1",
    "cost-wan": "--cost-only --params 1e7 --steps 96 --learners 5 "
    "--machines '2:rtt_ms=3000 3:slowdown=6 4:up_mbit=1 5:life_steps=30'",
    "virtual-absent": f"{TRAINED} --steps 60 --learners 3 --quorum 2 --absent 0.25 --codec-up int8",
    "virtual-late": f"{TRAINED} --steps 72 --learners 3 --slowest 2 --late 1 --late-seconds 20",
    "virtual-overwrite": f"{TRAINED} --steps 48 --adopt overwrite --codec-up f32 --codec-down f32",
}


def record_real(place: Path) -> Path:
    """Two learners. One of them and then the broker are killed, and the run is stopped and resumed."""
    with Run(place, "--tape", steps=600) as run:
        run.wait_until_training()
        for victim in ("learner-2", "broker"):
            run.kill(victim)
            run.wait_for_versions(2, f"after the kill of {victim}")
        run.interrupt(60)
    with Run(place, "--tape", resumes=True) as resumed:
        assert resumed.wait(300) == 0, resumed.output
    return run.folder.path / "tape"


def main(scratch: Path) -> None:
    folders = {name: scratch / name for name in VIRTUAL}
    for name, options in VIRTUAL.items():
        assert run_command(["simulate", "run", *shlex.split(options), "--tape", str(folders[name])]) == 0
    expected: dict[str, dict[str, object]] = {}
    for name, folder in (folders | {"real-resumed": record_real(scratch)}).items():
        with tarfile.open(TAPES / f"{name}.tar.gz", "w:gz") as archive:
            for file in sorted(folder.glob("syncer-*.jsonl")):
                archive.add(file, file.name)
                verdict = replay_decisions(read_tape(file))
                expected.setdefault(name, {})[file.name] = verdict.decisions, verdict.merges, verdict.complete
    (TAPES / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        main(Path(temporary))

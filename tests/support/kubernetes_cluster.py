"""Helm releases in a test's own namespace, on the cluster whose kubectl context the test was given."""

from __future__ import annotations

import json
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from waiting import wait_for

ROOT = Path(__file__).parents[2]
CHART = ROOT / "deploy" / "helm"
PATIENCE_SECONDS = 300.0
POLL_SECONDS = 1.0
"""Each poll starts kubectl, which would otherwise starve the pods of a small cluster."""
_SMALL = {"resources": {"requests": {"cpu": "10m", "memory": "32Mi"}}}


def execute(*command: str, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[bytes]:
    done = subprocess.run(command, input=stdin.encode(), capture_output=True, timeout=PATIENCE_SECONDS, check=False)
    assert not (check and done.returncode), f"{shlex.join(command)}: {done.stderr.decode()[-3000:]}"
    return done


def until(predicate: Any, what: str) -> Any:
    return wait_for(predicate, what, PATIENCE_SECONDS, pause_seconds=POLL_SECONDS)


@dataclass(frozen=True)
class Namespace:
    context: str
    name: str
    image: str

    def kubectl(self, *words: str, stdin: str = "", check: bool = True) -> str:
        options = ("--context", self.context, "--namespace", self.name)
        return execute("kubectl", *options, *words, stdin=stdin, check=check).stdout.decode()

    def helm(self, *words: str, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[bytes]:
        return execute(
            "helm", "--kube-context", self.context, "--namespace", self.name, *words, stdin=stdin, check=check
        )

    def get(self, *words: str) -> Any:
        return json.loads(self.kubectl("get", *words, "--output=json"))

    def install(self, name: str, *, check: bool = True, **values: Any) -> Release:
        """Install the chart with `values`, and with requests that fit any node."""
        small = {part: _SMALL | values.get(part, {}) for part in ("learner", "syncer", "broker", "redis")}
        stdin = json.dumps({"image": self.image} | values | small)
        done = self.helm("install", name, str(CHART), "--values=-", stdin=stdin, check=check)
        return Release(self, name, (done.stdout + done.stderr).decode())

    def add_learners(self, name: str, address: str, secret: str, **learner: Any) -> Release:
        """Install a release without a hub."""
        hub = {"enabled": False, "address": address}
        return self.install(name, hub=hub, keys={"existingSecret": secret}, learner={"replicas": 1} | learner)

    def script(self, file: Path, *command: str) -> dict[str, Any]:
        """Put `file` into a ConfigMap, and return the learner's values that run `command` with it."""
        name = file.stem.replace("_", "-")
        self.kubectl("create", "configmap", name, f"--from-file={file}")
        return {
            "command": [*command, f"/scripts/{file.name}"],
            "volumes": [{"name": "scripts", "configMap": {"name": name}}],
            "volumeMounts": [{"name": "scripts", "mountPath": "/scripts"}],
        }


@dataclass(frozen=True)
class Release:
    namespace: Namespace
    name: str
    notes: str
    """The output of `helm install`."""

    def upgrade(self, *settings: str) -> None:
        self.namespace.helm("upgrade", self.name, str(CHART), "--reuse-values", *(f"--set={s}" for s in settings))

    def find(self, kind: str, component: str) -> list[Any]:
        """The objects of a component that are not being deleted."""
        selector = f"app.kubernetes.io/instance={self.name},app.kubernetes.io/component={component}"
        items = self.namespace.get(kind, f"--selector={selector}")["items"]
        return [item for item in items if "deletionTimestamp" not in item["metadata"]]

    def pods(self, component: str) -> list[str]:
        pods = self.find("pods", component)
        return [pod["metadata"]["name"] for pod in pods if pod["status"]["phase"] in ("Pending", "Running")]

    def terminations(self, component: str = "learner") -> list[tuple[int, str]]:
        """The exit code and termination message of each container that has exited."""
        statuses = (
            status for pod in self.find("pods", component) for status in pod["status"].get("containerStatuses", ())
        )
        ends = (status["state"]["terminated"] for status in statuses if "terminated" in status["state"])
        return [(end["exitCode"], end.get("message", "")) for end in ends]

    def wait_for_job(self) -> str:
        """Wait until the learners' Job has ended, and return "Complete" or the reason of its failure."""

        def end() -> str | None:
            (job,) = self.find("jobs", "learner")
            conditions = {each["type"]: each.get("reason") for each in job["status"].get("conditions", ())}
            return "Complete" if "Complete" in conditions else conditions.get("Failed")

        return str(until(end, f"the Job of {self.name} ends"))

    def diloco(self, *words: str) -> str:
        return self.namespace.kubectl("exec", f"deploy/{self.name}-syncer", "--", "diloco", *words)

    def redis(self, *words: str, check: bool = True) -> list[str]:
        command = ("exec", f"deploy/{self.name}-redis", "--", "redis-cli", *words)
        return self.namespace.kubectl(*command, check=check).splitlines()

    def state(self, *, check: bool = True) -> dict[str, str]:
        """The run's metrics, as redis-cli shows them."""
        rows = self.redis("HGETALL", f"dd:{self.name}:metrics", check=check)
        return dict(zip(rows[::2], rows[1::2], strict=False))

    def wait_for_learners(self, count: int) -> dict[str, str]:
        """Wait until exactly `count` learners are live and a full cycle has been merged since. Returns the state."""
        cycles: list[int] = []

        def has_merged() -> dict[str, str] | None:
            state = self.state(check=False)
            if state.get("state") == "running" and state["learners_live"] == str(count):
                cycles.append(int(float(state["cycles"])))
                return state if cycles[-1] > cycles[0] + 1 else None
            cycles.clear()
            return None

        return dict(until(has_merged, f"{count} learners of {self.name} train"))

    def follow_notes(self, containing: str, directory: Path) -> None:
        """Run the command of the chart's notes that has `containing` in it, as a user would."""
        (line,) = (line for line in self.notes.splitlines() if containing in line)
        line = line.replace("kubectl ", f"kubectl --context {shlex.quote(self.namespace.context)} ")
        execute("sh", "-c", f"cd {shlex.quote(str(directory))} && {line}")

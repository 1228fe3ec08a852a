"""The chart from `helm install` to `helm uninstall`, with good and bad input."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from decoupled_diloco.cli.kubernetes_secret import new_secret
from facts import assert_mentions
from kubernetes_cluster import CHART, ROOT, Namespace, until
from safetensors.torch import load_file

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(1200)]

TINY = {"layers": 1, "width": 32, "sequenceLength": 32, "batchSequences": 4, "syncEvery": 12, "fragments": 6}
TORCHRUN = ("torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")


def test_one_install_trains_to_the_end_and_the_model_outlives_the_release(namespace: Namespace, tmp_path: Path) -> None:
    run = namespace.install("text", settings=TINY | {"steps": 240})
    assert run.wait_for_job() == "Complete"
    run.follow_notes("--for=condition=Complete", tmp_path)
    assert run.terminations() == [(0, ""), (0, "")]
    assert (run.state()["state"], run.state()["step"]) == ("finished", "240")
    run.follow_notes("diloco export", tmp_path)
    model = load_file(tmp_path / "model.safetensors")
    assert all(tensor.isfinite().all() for tensor in model.values())

    run.upgrade("learner.replicas=2")
    for setting, reason in (("settings.syncEvery=50", "syncEvery cannot change"), ("settings.epochs=9", "instead of")):
        done = namespace.helm("upgrade", "text", str(CHART), "--reuse-values", f"--set={setting}", check=False)
        assert reason in done.stderr.decode()

    # A pod that starts long after the end gets the final model, and completes too.
    (syncer,) = run.pods("syncer")
    until(lambda: "already_finished" in namespace.kubectl("logs", syncer), "the results are saved")
    late = namespace.add_learners("late", "tcp://text-broker:5550", "text-keys")
    assert late.wait_for_job() == "Complete"
    assert run.find("pods", "syncer")[0]["status"]["containerStatuses"][0]["restartCount"] == 0

    keys = namespace.get("secret", "text-keys")["data"]
    namespace.helm("uninstall", "text", "--wait", "--cascade=foreground")
    run = namespace.install("text", learner={"replicas": 0})
    until(lambda: run.state(check=False).get("state") == "finished", "the new release serves the old run")
    run.follow_notes("diloco export", tmp_path)
    kept = load_file(tmp_path / "model.safetensors")
    assert kept.keys() == model.keys()
    assert all(kept[name].equal(model[name]) for name in model)

    run.upgrade("settings.steps=300", "learner.replicas=1")
    assert run.wait_for_job() == "Complete"
    assert run.state()["step"] == "300"
    run.upgrade("learner.replicas=3")  # a completed Job must not make later upgrades fail
    assert namespace.get("secret", "text-keys")["data"] == keys


def test_an_upgrade_shortens_a_run_and_the_old_value_does_not_undo_that(namespace: Namespace) -> None:
    run = namespace.install("short", settings=TINY | {"steps": 100_000}, learner={"replicas": 0})
    until(lambda: run.state(check=False).get("steps_total") == "100000", "the run exists")
    run.upgrade("settings.steps=240")
    until(lambda: run.state(check=False).get("steps_total") == "240", "the syncer has the new length")
    run.upgrade("settings.steps=100000", "learner.replicas=1")
    assert run.wait_for_job() == "Complete"
    assert run.state()["step"] == "240"


def test_early_stopping_ends_the_run_and_a_changed_script_is_refused(namespace: Namespace) -> None:
    run = namespace.install("early", learner=namespace.script(ROOT / "tests/support/stopping_learner.py", "python"))
    assert run.wait_for_job() == "Complete"
    assert run.terminations() == [(0, ""), (0, "")]
    logs = namespace.kubectl("logs", "--selector=app.kubernetes.io/component=learner")
    first, second = re.findall(r"weights=\S+", logs)
    assert first == second

    run.upgrade("learner.command={python,/scripts/stopping_learner.py,--lr=0.1}", "learner.replicas=1")
    assert run.wait_for_job() == "PodFailurePolicy"
    assert_mentions(dict(run.terminations())[2], "already finished", "/storage/early")


def test_an_upgrade_starts_a_new_run_from_a_checkpoint(namespace: Namespace) -> None:
    run = namespace.install("old", settings=TINY | {"steps": 240, "checkpointEvery": 50})
    assert run.wait_for_job() == "Complete"
    step = json.loads(run.diloco("status", "--json"))["checkpoints"][-2]["step"]
    run.upgrade("run=new", f"settings.init=old@{step}", "settings.innerLr=5e-4")
    assert run.wait_for_job() == "Complete"
    status = json.loads(run.diloco("status", "new", "--json"))
    assert (status["state"], status["steps"]) == ("finished", 240)
    assert 0 < status["merges"] <= (240 - step) / 2 + 12


def test_invalid_settings_fail_the_install_with_the_reason(namespace: Namespace) -> None:
    run = namespace.install("bad", settings={"width": 33}, check=False)
    assert "INSTALLATION FAILED" in run.notes
    reason = dict(run.terminations("setup"))[2]
    assert_mentions(reason, "--width", 32, 33)
    assert len(reason.splitlines()) == 1
    assert len(run.find("pods", "setup")) == 1
    assert namespace.get("deployments")["items"] == []


def test_a_script_under_torchrun_survives_its_syncer_and_only_shared_errors_fail_a_job(namespace: Namespace) -> None:
    run = namespace.install(
        "mesh",
        settings={"steps": 10_000_000, "syncEvery": 8, "fragments": 4},
        learner={"replicas": 1, **namespace.script(ROOT / "tests/support/drill_learner.py", *TORCHRUN)},
        syncer={"spare": True},
        storage={"accessMode": "ReadWriteMany"},
    )
    before = run.wait_for_learners(1)

    leader, pid = before["leader"].split(":")
    namespace.kubectl("exec", leader, "--", "sh", "-c", f"kill -STOP {pid}")
    until(lambda: not run.state()["leader"].startswith(leader), "the spare takes over")
    assert int(run.wait_for_learners(1)["durable_version"]) > int(before["durable_version"])
    namespace.kubectl("exec", leader, "--", "sh", "-c", f"kill -CONT {pid}")

    address, once = "tcp://mesh-broker:5550", {"backoffLimit": 0}
    namespace.kubectl("create", "--filename=-", stdin=json.dumps(new_secret("other-keys", "mesh")))
    impatient = [{"name": "DILOCO_JOIN_TIMEOUT_SECONDS", "value": "15"}]
    wrong_key = namespace.add_learners("wrong-key", address, "other-keys", env=impatient)
    fsdp = namespace.script(ROOT / "examples/fsdp.py", *TORCHRUN)
    wrong_model = namespace.add_learners("wrong-model", address, "mesh-keys", **fsdp)
    no_gpu = namespace.add_learners(
        "no-gpu", address, "mesh-keys", command=["diloco", "learner", "--device=cuda:99"], **once
    )
    for release, reason in ((wrong_key, "key"), (wrong_model, "your model differs from the run's")):
        assert release.wait_for_job() == "PodFailurePolicy"
        ((code, message),) = release.terminations()
        assert code == 2
        assert reason in message
        assert len(message.splitlines()) == 1
    assert no_gpu.wait_for_job() == "FailedIndexes"
    assert [code for code, _ in no_gpu.terminations()] == [8]

    until(lambda: "spare_waiting" in namespace.kubectl("logs", leader), "the former leader returns as the spare")
    run.diloco("stop", "mesh", "--timeout=60")
    assert run.wait_for_job() == "Complete"
    assert run.terminations() == [(0, "")]
    assert json.loads(run.diloco("status", "--json"))["state"] == "finished"

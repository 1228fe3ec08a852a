"""What the chart renders and rejects. These tests need Helm, but no cluster."""

from __future__ import annotations

import json
import re
from typing import Any

import click
import pytest
from decoupled_diloco.cli.commands import group
from decoupled_diloco.common.config import DERIVED, LAB_ONLY, RunSettings, TaskSettings
from kubernetes_cluster import CHART, execute

pytestmark = pytest.mark.helm

TEMPLATE = ("helm", "template", "demo", str(CHART), "--kube-version=1.31.0", "--set=image=diloco:test")
NO_HUB = ("hub.enabled=false", "hub.address=tcp://hub:5550", "keys.existingSecret=far")


def render(*settings: str, values: str = "{}") -> dict[str, Any]:
    """The rendered objects, by kind and component."""
    import yaml

    output = execute(*TEMPLATE, "--values=-", *(f"--set={each}" for each in settings), stdin=values).stdout
    objects = filter(None, yaml.safe_load_all(output))
    return {f"{each['kind']}/{each['metadata']['labels']['app.kubernetes.io/component']}": each for each in objects}


def pod(workload: Any) -> Any:
    return workload["spec"]["template"]["spec"]


def options(workload: Any) -> dict[str, Any]:
    """The options of a workload's last container, as the real command parses them."""
    name, *arguments = pod(workload)["containers"][-1]["args"]
    command: click.Command = group.commands[name]
    return command.make_context(name, arguments).params


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("learner.replica=3", "replica"),
        ("learners.replicas=3", "learners"),
        ("settings.setps=3", "setps"),
        ("settings.steps=many", "steps"),
        ("learner.resources.request.cpu=1", "request"),
        ("broker.service.type=Nodeport", "type"),
        ("image=", "set image to"),
        ("hub.enabled=false", "hub.address"),
        ("hub.address=tcp://hub:5550", "hub.enabled=false"),
        (",".join(NO_HUB[:2]), "keys.existingSecret"),
        (",".join((*NO_HUB, "settings.steps=5")), "the settings come from the run"),
        ("syncer.spare=true", "ReadWriteMany"),
        ("learner.gpus=2", "uses one GPU"),
    ],
)
def test_a_misspelled_or_contradictory_value_is_rejected(setting: str, message: str) -> None:
    done = execute(*TEMPLATE, f"--set={setting}", check=False)
    assert done.returncode
    assert message in done.stderr.decode()


def test_every_setting_of_a_run_reaches_the_syncer() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]["settings"]["properties"]
    names = {re.sub("[A-Z]", lambda match: f"_{match[0].lower()}", name): name for name in schema}
    assert names.keys() >= {*RunSettings.types(), *TaskSettings.types()} - {"run", *DERIVED, *LAB_ONLY}
    defaults = {option.name: option.default for option in group.commands["syncer"].params}
    given = {name: default for name in names if isinstance(default := defaults[name], int | float | str)}
    given |= {name: not value for name, value in given.items() if isinstance(value, bool)}
    given |= {"steps": 10_000_000, "inner_lr": 2e-7, "sync_every": 50}
    rendered = render(values=json.dumps({"settings": {names[name]: value for name, value in given.items()}}))
    for workload in ("Deployment/syncer", "Job/setup"):
        assert options(rendered[workload]).items() >= given.items()
    assert options(render("settings.innerLr=0.001")["Deployment/syncer"])["inner_lr"] == 0.001


def test_more_epochs_start_the_learners_again() -> None:
    short, long = render("settings.epochs=0.5"), render("settings.epochs=2")
    assert options(short["Deployment/syncer"])["epochs"] == 0.5
    assert short["Job/learner"]["metadata"]["name"] != long["Job/learner"]["metadata"]["name"]


def test_the_job_is_replaced_only_if_its_immutable_part_or_the_length_changes() -> None:
    def name(*settings: str) -> str:
        return str(render(*settings)["Job/learner"]["metadata"]["name"])

    assert name() == name("learner.replicas=5") == name("syncer.resources.limits.memory=8Gi")
    assert len({name(), name("image=diloco:next"), name("learner.backoffLimit=1"), name("settings.steps=900")}) == 4
    assert name("settings.maxTime=1h") != name("settings.maxTime=2h")


@pytest.mark.parametrize(("resource", "device"), [("amd.com/gpu", "cuda"), ("gpu.intel.com/xe", "xpu")])
def test_the_gpu_resource_is_a_value(resource: str, device: str) -> None:
    job = render(*NO_HUB, "learner.gpus=1", f"learner.gpuResource={resource}")["Job/learner"]
    assert (pod(job)["containers"][0]["resources"]["limits"], options(job)["device"]) == ({resource: 1}, device)


def test_a_release_without_a_hub_has_only_learners_and_they_see_only_their_key() -> None:
    rendered = render(*NO_HUB, "learner.gpus=1", "learner.terminationGracePeriodSeconds=120")
    assert list(rendered) == ["Job/learner"]
    job = rendered["Job/learner"]
    secrets = [volume["secret"] for volume in pod(job)["volumes"] if "secret" in volume]
    assert secrets == [{"secretName": "far", "items": [{"key": "learner.key", "path": "key"}]}]
    assert pod(job)["containers"][0]["resources"]["limits"] == {"nvidia.com/gpu": 1}
    assert (options(job)["device"], options(job)["notice_seconds"]) == ("cuda", 115)


def test_an_object_store_replaces_the_claim() -> None:
    rendered = render("storage.url=s3://bucket/demo", "syncer.spare=true")
    assert not [name for name in rendered if name.endswith("/storage")]
    syncer = rendered["Deployment/syncer"]
    variables = {each["name"]: each.get("value") for each in pod(syncer)["containers"][0]["env"]}
    assert variables["DILOCO_STORAGE"] == "s3://bucket/demo"
    assert syncer["spec"]["replicas"] == 2


def test_large_numbers_in_a_command_stay_integers() -> None:
    job = render(values="learner: {command: [python, train.py, --steps, 1000000]}")["Job/learner"]
    assert pod(job)["containers"][0]["args"][-2:] == ["--steps", "1000000"]
    assert options(job)["notice_seconds"] == 25


def test_each_run_of_a_release_has_its_own_keys() -> None:
    volumes = [pod(render(*settings)["Deployment/broker"])["volumes"][0] for settings in ((), ("run=second",))]
    assert [volume["secret"]["secretName"] for volume in volumes] == ["demo-keys", "demo-second-keys"]


def test_metrics_are_optional_and_served_on_the_port_that_is_scraped() -> None:
    plain, annotated = render(), render("metrics.enabled=true", "syncer.podAnnotations.own=kept")
    monitored = render("metrics.podMonitor=true", "metrics.podMonitorLabels.release=stack")
    monitor = monitored.pop("PodMonitor/metrics")
    assert monitor["metadata"]["labels"]["release"] == "stack"
    assert plain.keys() == annotated.keys() == monitored.keys()
    assert plain["Job/learner"] == annotated["Job/learner"], "the learners are not restarted"
    assert annotated["Deployment/syncer"]["spec"]["template"]["metadata"]["annotations"]["own"] == "kept"
    for name in ("Deployment/syncer", "Deployment/broker"):
        assert not options(plain[name])["metrics_address"]
        annotations = annotated[name]["spec"]["template"]["metadata"]["annotations"]
        assert options(annotated[name])["metrics_address"] == f"0.0.0.0:{annotations['prometheus.io/port']}"
        ports = {port["name"]: port["containerPort"] for port in pod(monitored[name])["containers"][0]["ports"]}
        port = ports[monitor["spec"]["podMetricsEndpoints"][0]["port"]]
        assert options(monitored[name])["metrics_address"] == f"0.0.0.0:{port}"
        labels = monitored[name]["spec"]["template"]["metadata"]["labels"]
        assert labels.items() >= monitor["spec"]["selector"]["matchLabels"].items()


def test_the_dashboard_reads_the_syncer_s_redis_and_leaves_loopback_only_with_a_token() -> None:
    def variables(workload: Any) -> dict[str, Any]:
        return {each["name"]: each for each in pod(workload)["containers"][0]["env"]}

    private = render("syncer.env[0].name=AWS_SECRET_ACCESS_KEY,syncer.env[0].value=x")
    dashboard = private["Deployment/dashboard"]
    assert "Service/dashboard" not in private
    assert (options(dashboard)["run"], options(dashboard)["dashboard_host"]) == ("demo", "127.0.0.1")
    assert list(variables(dashboard)) == ["REDISCLI_AUTH", "DILOCO_REDIS"]
    assert variables(dashboard)["DILOCO_REDIS"] == variables(private["Deployment/syncer"])["DILOCO_REDIS"]

    public = render("dashboard.tokenSecret=mine", "dashboard.hosts={runs.example.org}")
    dashboard = public["Deployment/dashboard"]
    assert public["Service/dashboard"]["spec"]["ports"][0]["port"] == options(dashboard)["dashboard_port"]
    assert "runs.example.org" in options(dashboard)["allow_host"]
    assert variables(dashboard)["DILOCO_DASHBOARD_TOKEN"]["valueFrom"]["secretKeyRef"]["name"] == "mine"

    assert "Deployment/dashboard" not in render("dashboard.enabled=false")

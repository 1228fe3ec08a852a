"""Invitations: their format, how a hub issues and revokes them, and the errors of invalid ones."""

from __future__ import annotations

import io
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.broker.broker import Broker
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.errors import PeerLost, Refused, SettingError
from decoupled_diloco.common.log import configure
from decoupled_diloco.common.net.auth_keys import Key
from decoupled_diloco.common.net.invitation import Invitation
from decoupled_diloco.launcher.config import UpConfig, parse_via
from decoupled_diloco.launcher.hub import invitation_for
from decoupled_diloco.launcher.preflight import Prepared, prepare
from decoupled_diloco.launcher.remote_access import RemoteAccess
from decoupled_diloco.learner.arguments import resolve_target
from decoupled_diloco.learner.net import discovery
from deployment import join_deployed
from facts import assert_mentions, raises_with
from run import Process, wait_until_ended
from torch import nn
from transport import free_port
from waiting import wait_for

INVITATION = Invitation(brokers="tcp://hub:1,tcp://[::1]:2", run="r", name="a", secret="1" * 40, broker_key="2" * 40)
TEXT = INVITATION.text()


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_WAIT_POLICY", "PASSIVE")  # `diloco learner` would set it for good
    yield
    configure("")


def hub(**given: Any) -> Prepared:
    """Create or resume a hub's folder, without starting its processes."""
    prepared = prepare(given if "resume" in given else {"run": "r", "learners": 0, "broker_port": free_port(), **given})
    with prepared.lock, closing(RemoteAccess(prepared.folder, prepared.config)) as access:
        access.open()
    prepared.folder.write_run_map({"broker": f"tcp://127.0.0.1:{prepared.config.broker_port}"})
    return prepared


@contextmanager
def broker_of(prepared: Prepared) -> Iterator[None]:
    running = Broker(BrokerConfig(port=prepared.config.broker_port, keys=prepared.folder.keys))
    running.start()
    try:
        yield
    finally:
        running.stop()


@pytest.mark.parametrize("text", [TEXT, f" '{TEXT}'\r\n", f"{TEXT[:80]}\n  {TEXT[80:]}"])
def test_an_invitation_survives_copying(text: str) -> None:
    assert Invitation.parse(text) == INVITATION


def test_every_truncation_and_typo_is_detected() -> None:
    truncated = [TEXT[:end] for end in range(len(TEXT))]
    # The last character may hold padding bits.
    mistyped = [TEXT[:at] + "ab"[TEXT[at] == "a"] + TEXT[at + 1 :] for at in range(len(TEXT) - 1)]
    for text in (*truncated, *mistyped, replace(INVITATION, run="../x").text(), TEXT + "ü"):
        with pytest.raises(SettingError):
            Invitation.parse(text)


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        pytest.param(f"join {TEXT[:-9]}", "incomplete", id="truncated"),
        pytest.param(f"join {TEXT[2:]}", "begins with dd1_", id="without its start"),
        pytest.param(f"join dd2{TEXT[3:]}", "different version", id="of another version"),
        pytest.param(f"join {TEXT} python train.py", "`--`", id="before a command"),
        pytest.param(f"doctor {TEXT[:9]} {TEXT[9:-9]}", "incomplete", id="split"),
        pytest.param(f"learner --broker {TEXT}", "diloco join", id="as an address"),
        pytest.param(f"learner {TEXT}", "diloco join", id="as a command"),
        pytest.param(f"status {TEXT}", "dd1_***", id="as a run"),
        pytest.param("join -- python train.py", "DILOCO_INVITATION", id="missing"),
    ],
)
def test_an_invalid_invitation_gets_an_error_that_does_not_quote_it(
    arguments: str, advice: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    assert run_command(arguments.split()) == 2
    output = "".join(capsys.readouterr())
    assert advice in output
    assert TEXT[12:30] not in output


def test_join_takes_an_invitation_as_its_address_or_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DILOCO_KEY", "unrelated.key")
    target = resolve_target(TEXT, "", None, None)
    assert (target.address, target.key) == (INVITATION.brokers, INVITATION.key)
    assert TEXT[12:30] not in repr(target)
    monkeypatch.setenv("DILOCO_INVITATION", TEXT)
    assert resolve_target(None, "", None, None) == target
    assert resolve_target("tcp://other:1", "", None, None).key == Path("unrelated.key")


def test_an_invitation_has_the_advertised_address_and_stays_the_same_after_a_resume() -> None:
    first = hub(advertise="example.org:23570")
    invitation = invitation_for(first.folder)
    assert invitation.brokers == "tcp://example.org:23570"
    assert Key.load(invitation.key) == Key.load(first.folder.path / "learner.key")
    resumed = hub(resume=Path("r"))
    assert (invitation_for(resumed.folder), resumed.config.broker_port) == (invitation, first.config.broker_port)
    with socket.create_server(("127.0.0.1", first.config.broker_port)), raises_with(SettingError, "in use"):
        hub(resume=Path("r"))  # another port would break the mapping


@pytest.mark.parametrize(
    ("given", "route"),
    [
        ({}, ("relay", "relay:443", "127.0.0.1")),
        ({"advertise": "relay:8443"}, ("relay", "relay:8443", "127.0.0.1")),
        ({"via": "other"}, ("other", "", "127.0.0.1")),
        ({"via": ""}, ("", "", None)),
        ({"via": "", "advertise": "home"}, ("", "home", "0.0.0.0")),  # noqa: S104
    ],
)
def test_a_resume_can_change_the_route(given: dict[str, str], route: tuple[str | None, ...]) -> None:
    prepare({"run": "r", "learners": 0, "via": "relay", "advertise": "relay:443"}).lock.close()
    resumed = prepare({"resume": Path("r"), "broker_port": free_port(), **given})
    resumed.lock.close()
    assert (resumed.config.via, resumed.config.advertise, resumed.config.host) == route


def test_a_revoked_or_outdated_invitation_is_refused_and_the_others_work(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def invite(*options: str) -> str:
        assert run_command(["invite", "r", *options]) == 0
        return capsys.readouterr().out.strip()

    monkeypatch.setattr(discovery, "REJECTED_SECONDS", 0)
    prepared = hub(host="127.0.0.1")
    outdated = invitation_for(hub(run="old", host="127.0.0.1", broker_port=prepared.config.broker_port).folder)
    shared, revoked = invite(), invite("--name", "alice")
    invite("--name", "alice", "--revoke")
    renewed = invite("--name", "alice")
    with broker_of(prepared):
        for valid in (shared, renewed):
            assert run_command(["doctor", valid, "--quick", "--timeout", "30"]) == 0
        monkeypatch.setattr("sys.stdin", io.StringIO(f"diloco join {revoked}\n"))
        assert run_command(["join", "--join-timeout", "3600"]) == 2
        assert_mentions(capsys.readouterr().err, "revoked", "diloco invite")
        with raises_with(Refused, "outdated"):
            join_deployed(nn.Linear(2, 2), None, address=outdated.text(), join_timeout_seconds=3600)
        relayed = replace(outdated, brokers=f"{outdated.brokers},tcp://127.0.0.2:1")
        with pytest.raises(PeerLost) as caught:  # its hub may only be down
            discovery.discover(relayed.brokers, "", 1, relayed.key)
        assert "outdated" not in str(caught.value)


def test_join_starts_its_command_before_the_hub_answers_and_kills_it_if_the_hub_refuses(tmp_path: Path) -> None:
    prepared = hub(host="127.0.0.1")
    outdated = invitation_for(hub(run="old", host="127.0.0.1", broker_port=prepared.config.broker_port).folder)
    invitation_for(prepared.folder)  # creates the broker's key
    pid_file = tmp_path / "pid"
    command = ["sh", "-c", f"echo $$ > {pid_file}; exec sleep 600"]
    with Process(tmp_path, "join", outdated.text(), "--join-timeout", "3600", "--", *command) as join:
        pid = int(wait_for(lambda: pid_file.exists() and pid_file.read_text(), "the command has started", 120))
        with broker_of(prepared):
            assert join.wait(120) == Refused.exit_code
        assert "outdated" in join.error_message
    wait_until_ended([pid])


@pytest.mark.parametrize("name", ["syncer", "broker", "evaluator", "learner-1", "../learner"])
def test_an_invitation_cannot_reveal_a_key_of_the_hub(name: str) -> None:
    with raises_with(SettingError, "--name"):
        invitation_for(hub(host="127.0.0.1").folder, name)


def test_a_local_run_has_no_invitation() -> None:
    with raises_with(SettingError, "--via", "--advertise"):
        invitation_for(hub().folder)


def test_a_tunnel_turns_the_keys_on_without_opening_a_local_port() -> None:
    assert UpConfig(via="me@host").host == "127.0.0.1"
    assert (parse_via("me@[::1]:2222"), parse_via("alias")) == (("me@::1", 2222), ("alias", 0))


@pytest.mark.parametrize("via", ["-oProxyCommand=id", "me@-oX", "ssh -p 22 host", "$(id)@host", "host:99999"])
def test_the_destination_of_a_tunnel_cannot_hold_options_or_commands(via: str) -> None:
    with raises_with(SettingError, "USER@HOST"):
        UpConfig(via=via)

"""Brokers whose host name leads nowhere, at the start or later: named as that by everybody who looks for them."""

from __future__ import annotations

import re
import socket
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import PeerLost
from decoupled_diloco.common.net import connection_monitor
from decoupled_diloco.common.net.sockets import Address, PublishSocket, SubscribeSocket, route_problem_of
from decoupled_diloco.learner.net.discovery import discover
from decoupled_diloco.learner.observer import Observer
from decoupled_diloco.monitor.doctor.diagnose import diagnose
from decoupled_diloco.syncer.transport import Transport
from deployment import deployed
from facts import assert_mentions
from logged import logged
from torch import nn
from transport import HWM, BrokerChild, context
from waiting import wait_for, with_growing_timeout

NOWHERE = "tcp://nowhere.invalid:5550"
MESSAGE = r"host name nowhere\.invalid cannot be resolved \(.*\); is it spelled right\?"


def test_a_process_that_looks_for_a_broker_whose_name_leads_nowhere_reports_it(tmp_path: Path) -> None:
    def check(seconds: float) -> None:
        (diagnosis,) = diagnose(NOWHERE, timeout_seconds=seconds)
        assert re.match(MESSAGE, diagnosis.message)
        with pytest.raises(PeerLost, match=MESSAGE):
            discover(NOWHERE, timeout_seconds=seconds)
        before = len(events("broker_unreachable"))
        with deployed(join_timeout_seconds=seconds), pytest.raises(PeerLost, match=MESSAGE):
            Observer(NOWHERE, nn.Linear(2, 2), run="r")
        assert len(events("broker_unreachable")) == before + 1

    with logged(tmp_path) as events:
        with_growing_timeout(check)
    lines = Transport(NOWHERE, "r", lambda *_: None)
    try:

        def unresolved() -> bool:
            lines.wait(0.05)
            return lines.problem[0] == "broker_unreachable"

        wait_for(unresolved, "the syncer knows it")
    finally:
        lines.close()


def test_a_name_that_leads_nowhere_any_more_is_named_and_forgotten_once_it_is_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    known, resolve = [True], socket.getaddrinfo

    def resolver(*arguments: Any) -> Any:
        if not known[0]:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(*arguments)

    monkeypatch.setattr(connection_monitor, "LOOKUP_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    with BrokerChild() as broker, context() as made:
        address = Address("localhost", broker.address.port)
        lines = [
            PublishSocket(made, address.control_in, hwm_messages=HWM),
            SubscribeSocket(made, address.control_out, hwm_messages=HWM),
        ]

        def problems() -> list[str]:
            for line in lines:
                line.socket.poll(5)
                line.refresh()
            return [line.route_problem for line in lines]

        broker.kill()
        known[0] = False
        wait_for(lambda: all(problems()), "the name is reported")
        broker.start()  # libzmq has its own resolver, so it connects
        wait_for(lambda: not any(problems()), "what is connected needs no name")
        broker.kill()
        wait_for(lambda: all(problems()), "the name is reported once the connections are lost")
        assert_mentions(route_problem_of(lines), "localhost", "Name or service not known")
        known[0] = True
        wait_for(lambda: not any(problems()), "the name is resolved again")
        broker.start()
        assert route_problem_of(lines) == ""

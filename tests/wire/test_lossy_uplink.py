"""A real learner and a real syncer, with an uplink that loses chunks."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
import torch
from decoupled_diloco import join
from decoupled_diloco.common.net.messages import Message, Upload
from decoupled_diloco.common.net.sockets import PublishSocket
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for


def test_only_the_lost_chunks_of_version_0_and_of_last_deltas_are_sent_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent, send = Counter[tuple[str, int, int]](), PublishSocket.send
    lost = {("seed", 0, 0), ("seed", 1, 1), ("delta", 0, 1), ("delta", 2, 1)}

    def lossy(socket: PublishSocket, message: Message) -> bool:
        if not isinstance(message, Upload) or message.is_marker:
            return send(socket, message)
        key = message.KIND, message.fragment, message.chunk
        is_sent = (key in lost and not sent[key]) or send(socket, message)
        sent[key] += is_sent
        return is_sent

    monkeypatch.setattr(PublishSocket, "send", lossy)
    model = nn.Sequential(*(nn.Linear(600, 600, bias=False) for _ in range(3)))  # two chunks per fragment
    with syncer_run(tmp_path, codec_up="f32", codec_down="f32", sync_every=10**6, steps=10**7) as run:
        with join(model, None, address=run.address) as session, torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(1)
            session.step(1)
            member = run.rounds.members.by_name[session.name]
            # A last delta that overtakes the report of its work is rejected, and rightly sent again.
            wait_for(lambda: member.heartbeat and member.heartbeat.tokens, "the step is reported")
        assert len(list(run.rounds.open.last_deltas)) == 3
    assert {key: times for key, times in sent.items() if times != 1} == dict.fromkeys(lost, 2)

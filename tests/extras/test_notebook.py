"""A real Jupyter kernel joins the hub of `diloco up --learners 0 --host`; its cells are interrupted and run again."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.net.auth_keys import Key
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.launcher.hub import invitation_for
from jupyter_client.manager import KernelManager
from run import START_SECONDS, Process
from transport import free_port
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.timeout(900)]

SETUP = """
import time, torch, transformers
from decoupled_diloco import attach, join

class Model(torch.nn.Linear):
    def forward(self, input_ids):
        hold()
        time.sleep(0.02)
        return {"loss": super().forward(input_ids).square().mean()}

def hold():
    if holds:
        print("interrupt me", flush=True)
    while holds:
        time.sleep(0.02)

%env DILOCO_JOIN_TIMEOUT_SECONDS=180
holds = True
arguments = transformers.TrainingArguments("out", max_steps=24, report_to="none", use_cpu=True, disable_tqdm=True)
rows = [{"input_ids": row} for row in torch.randn(64, 4)]
"""
JOIN = "session = join(Model(4, 1), None)\n"
TRAINER = """
trainer = transformers.Trainer(Model(4, 1), arguments, train_dataset=rows)
callback = attach(trainer)
trainer.train()
"""
LIGHTNING = """
import lightning
from decoupled_diloco.adapters.lightning import DilocoCallback as LightningCallback

class Module(Model, lightning.LightningModule):
    def training_step(self, batch, index):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

fitter = lightning.Trainer(max_steps=24, accelerator="cpu", barebones=True, callbacks=[LightningCallback()])
fitter.fit(Module(4, 1), torch.utils.data.DataLoader(rows))
"""


class Notebook:
    def __init__(self, manager: Any, client: Any) -> None:
        self._manager, self._client = manager, client

    def run(self, source: str, *, cell: str = "", error: str = "") -> None:
        """Run a cell as JupyterLab does, interrupt it if it asks for that, and check which error it raises."""
        content = {"code": source, "silent": False, "stop_on_error": False}
        request = self._client.session.msg("execute_request", content, metadata={"cellId": cell} if cell else {})
        self._client.shell_channel.send(request)
        while True:
            message = self._client.get_iopub_msg(timeout=2 * START_SECONDS)
            if "interrupt me" in message["content"].get("text", ""):
                self._manager.interrupt_kernel()
            is_ours = message["parent_header"].get("msg_id") == request["msg_id"]
            if is_ours and message["content"].get("execution_state") == "idle":
                break
        while (reply := self._client.get_shell_msg(timeout=60))["msg_type"] != "execute_reply":
            pass
        assert reply["content"].get("ename", "") == error, "\n".join(reply["content"].get("traceback", ()))


@contextmanager
def notebook_in(place: Path, variables: dict[str, str]) -> Iterator[Notebook]:
    manager = KernelManager(connection_file=str(place / "kernel.json"))
    with ExitStack() as stack:
        manager.start_kernel(cwd=place, env=os.environ | variables | {"IPYTHONDIR": str(place / "ipython")})
        stack.callback(manager.shutdown_kernel, now=True)
        client = manager.client()
        client.start_channels(hb=False)
        stack.callback(client.stop_channels)
        client.wait_for_ready(START_SECONDS)
        yield Notebook(manager, client)


def test_abandoned_sessions_leave_and_the_run_finishes(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "runs" / "it")

    def expect(*, joined: int, left: int) -> None:
        def counts() -> tuple[int, int]:
            events = [json.loads(line)["event"] for line in folder.log("syncer").read_text().split("\n")[:-1]]
            return events.count("joined"), events.count("left")

        wait_for(lambda: counts() == (joined, left), f"{joined} learners have joined and {left} have left")

    hub = ["--learners", "0", "--host", "127.0.0.1", "--broker-port", str(free_port())]
    with Process(tmp_path, "up", "--run", "it", "--steps", "24", *hub) as up:
        up.wait_for_output("python YOUR_SCRIPT.py")
        with notebook_in(tmp_path, {"DILOCO_INVITATION": invitation_for(folder).text()}) as notebook:
            notebook.run(SETUP)
            notebook.run(JOIN + "hold()", error="KeyboardInterrupt")
            expect(joined=1, left=1)

            notebook.run(JOIN, cell="a")
            notebook.run(JOIN + "first = session\n" + JOIN + "second = session", cell="a")  # edited, and run again
            expect(joined=4, left=2)
            notebook.run(JOIN, cell="b")
            notebook.run("hold()", error="KeyboardInterrupt")
            notebook.run("for each in (first, second, session):\n  with each.global_weights(): pass\n  each.close()")
            expect(joined=5, left=5)

            notebook.run(LIGHTNING, error="SystemExit")  # what Lightning turns an interrupt into
            expect(joined=6, left=6)
            notebook.run(TRAINER, error="KeyboardInterrupt")
            expect(joined=7, left=7)
            notebook.run(TRAINER, error="KeyboardInterrupt")
            notebook.run("holds = False\ntrainer.train()\nassert callback.session.finished")
            assert up.wait(120) == 0, up.output
    assert not (tmp_path / "_diloco" / "learner-2").exists(), "an interrupted Trainer releases its output directory"
    secret = Key.load(folder.path / "learner.key").secret
    assert secret not in up.output + "".join(path.read_text() for path in (folder.path / "logs").iterdir())

"""examples/fsdp.py with the snippets of docs/train/mesh.md: two learners of two processes, one of which is killed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from textwrap import indent

import pytest
from transport import running_broker

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs" / "train" / "mesh.md").read_text("utf-8")
JOIN = ") as session:\n"
KILLED = """
        is_restarted = os.environ["TORCHELASTIC_RESTART_COUNT"] == "1"
        if is_restarted and session.local_steps == 0:
            print(f"restarted {session.adapter.total_steps} steps")
        if not is_restarted and session.local_steps == 5:
            SAVE
            if dist.get_rank():
                os.kill(os.getpid(), 9)
"""
STEP = "        session.step("


def test_meshes_train_together_and_one_that_loses_a_process_joins_again(tmp_path: Path) -> None:
    script = (Path(__file__).parents[2] / "examples" / "fsdp.py").read_text("utf-8")
    _, of_ddp, load, save = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    save = save.replace("session.should_checkpoint()", "True")
    killed = KILLED.lstrip("\n").replace("SAVE", save.strip().replace("\n", "\n" + 12 * " "))
    assert len(script.splitlines()) <= 40
    with running_broker() as address, ExitStack() as stack:
        fsdp = "import os\n" + script.replace(JOIN, ", name='mesh'" + JOIN + indent(load, "    ")).replace(
            STEP, killed + STEP
        )
        (tmp_path / "fsdp.py").write_text(fsdp)
        (tmp_path / "ddp.py").write_text(re.sub(r"fully_shard\(model\[2\]\)\nfully_shard\(model\)\n", of_ddp, script))

        def started(*command: str) -> subprocess.Popen[str]:
            process = subprocess.Popen(
                [sys.executable, *command],
                cwd=tmp_path,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                env=os.environ | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "DILOCO_BROKER": address},
            )
            assert process.stdout
            stack.callback(process.stdout.close)  # these run in the opposite order
            stack.callback(process.wait)
            stack.callback(process.terminate)
            return process

        settings = ("--own-model", "--steps", "60", "--quorum", "2")
        started("-m", "decoupled_diloco.cli", "syncer", "--broker", address, *settings)
        torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--max-restarts=1")
        learners = [started(*torchrun, name) for name in ("fsdp.py", "ddp.py")]
        said = [learner.communicate()[0] for learner in learners]
    assert [learner.returncode for learner in learners] == [0, 0], "\n".join(said)
    assert "exitcode: -9" in said[0], said[0]
    assert said[0].count("restarted 5 steps") == 2, said[0]
    losses = [loss for each in said for loss in re.findall(r": loss (\d+\.\d\d)", each)]
    assert len(losses) == 4, "\n".join(said)
    assert len(set(losses)) == 1, "all hold the same final weights"

"""Both Trainers change their gradient accumulation in mid-epoch, without a wrongly scaled gradient."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import accumulating
import pytest
from accumulating import ACCUMULATION, peer, train
from syncer_run import syncer_run
from waiting import wait_for

pytestmark = [
    pytest.mark.extras,
    pytest.mark.filterwarnings("default"),
    pytest.mark.parametrize("library", ["huggingface", "lightning"]),
]


@pytest.fixture
def address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.chdir(tmp_path)
    with syncer_run(tmp_path, open_length=True, fragments=1, overlap=1, checkpoint_every=0) as run:
        yield run.address


@pytest.mark.smoke
def test_the_accumulation_follows_a_learner_that_joins_and_leaves(library: str, address: str) -> None:
    def should_stop(sizes: list[int]) -> bool:
        divided = sum(size < ACCUMULATION for size in sizes)
        if len(sizes) == 3:
            others.enter_context(peer(address))
        if divided == 10:
            others.close()
        return divided >= 10 and sizes[-1] == ACCUMULATION

    with ExitStack() as others:
        sizes = train(library, address, should_stop)
    assert min(sizes) < sizes[0] == sizes[-1] == ACCUMULATION


def test_a_trainer_resumes_alone_from_the_checkpoint_of_a_divided_step(library: str, address: str) -> None:
    with peer(address):
        before = train(library, address, lambda sizes: sum(sizes) % ACCUMULATION > 0)
    after = train(library, address, lambda sizes: sizes[-2:] == [ACCUMULATION] * 2, resume=True)
    assert before[-1] < after[-1] == ACCUMULATION


def test_the_ranks_of_a_ddp_learner_divide_their_accumulation_together(library: str, address: str) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    with subprocess.Popen([*torchrun, accumulating.__file__, library, address]) as mesh:
        try:
            wait_for(Path("started").exists, "the mesh trains alone", 200)
            with peer(address):
                assert mesh.wait(200) == 0
        finally:
            mesh.terminate()

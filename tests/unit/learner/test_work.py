"""A learner's record of the rows that its steps have trained on."""

from __future__ import annotations

from decoupled_diloco.common.data.corpus import Corpus, DataReport
from decoupled_diloco.learner.state.row_queue import RowQueue
from decoupled_diloco.learner.state.work import AssignedWork


def test_a_rank_that_sends_no_report_completes_its_draws() -> None:
    work = AssignedWork()
    queue = RowQueue()
    work.shard_queues = [queue]
    queue.draw((0, 4))
    work.count_step()
    assert (queue.trained, list(queue.drawn)) == (((0, 4),), [])


def test_a_step_completes_the_draws_of_all_ranks_without_another_exchange() -> None:
    work = AssignedWork()
    work.report = DataReport(trained=((0, 4), (100, 104)), corpus=Corpus(key=0), drawn=((4, 8), (104, 108)))
    work.count_step()
    assert (work.report.trained, work.report.drawn) == (((0, 8), (100, 108)), ())

"""The leases of shards survive any valid report."""

from __future__ import annotations

from itertools import pairwise

import msgpack
from decoupled_diloco.common.data.corpus import (
    MAX_POSITION,
    MAX_SHARD_ROWS,
    MAX_SHARDS,
    Corpus,
    DataReport,
    LearnerAssignment,
    ReadCounts,
)
from decoupled_diloco.common.net.frames import pack
from decoupled_diloco.common.net.messages import LearnerHeartbeat
from decoupled_diloco.common.schema import MAX_COUNT, parse
from decoupled_diloco.syncer.rounds.division import WorkDivision
from decoupled_diloco.syncer.rounds.membership import Membership
from hypothesis import given
from hypothesis import strategies as st
from records import reread

positions = st.sampled_from([0, 1, 500, MAX_SHARD_ROWS, MAX_POSITION - 1, MAX_POSITION]) | st.integers(0, MAX_POSITION)
ranges = st.lists(st.lists(positions, min_size=2, max_size=2, unique=True).map(sorted).map(tuple), max_size=3)
counts = st.sampled_from([0, 1, MAX_COUNT])
corpora = st.builds(Corpus, key=st.integers(0, 1), shards=st.sampled_from([1, 3, MAX_SHARDS]), shard_rows=counts)
reports = st.builds(
    DataReport,
    trained=ranges,
    corpus=st.none() | corpora.map(lambda each: Corpus(each.key, each.shards, each.shard_rows)),
    drawn=ranges,
    cursors=st.lists(st.none() | positions, max_size=3),
    counts=st.builds(ReadCounts, counts, counts, counts, counts),
    is_waiting=st.booleans(),
)


@given(st.lists(reports, max_size=4))
def test_false_reports_leave_an_honest_learner_with_valid_rows(false_reports: list[DataReport]) -> None:
    members = Membership()
    division = WorkDivision()
    honest = DataReport(corpus=Corpus(key=0, shards=3), cursors=(None, None), is_waiting=True)
    for false in false_reports:
        for name, report in ("liar", false), ("honest", honest):
            heartbeat = LearnerHeartbeat(
                run="run",
                name=name,
                incarnation=1,
                term=1,
                local_steps=1,
                tokens=1,
                step_seconds=1,
                last_step_age_seconds=0,
                inner_seconds=1,
                session_seconds=0,
                since_first_step_seconds=1,
                data=report,
            )
            members.join(name, 1, 0.0)
            members.heartbeat(heartbeat, 0.0)
            division.update(members, quorum=1, steps_left=100, returning=(), now=0.0)
        sent = [parse(msgpack.unpackb(pack(each)), LearnerAssignment, "field") for each in division.assignments()]
        first, second = next(each.lease.ranges for each in sent if each.name == "honest" and each.lease)
        assert first
        assert second
        assert all(before[1] <= after[0] for before, after in pairwise(sorted(first + second)))
        WorkDivision().restore(reread(division.to_record()), 0.0)

"""The assignment of shards survives any valid report."""

from __future__ import annotations

from itertools import pairwise

from decoupled_diloco.common.data_shards import MAX_POSITION, MAX_SHARDS, SHARD_SIZE, ReadCounts, ShardReport
from decoupled_diloco.common.net.messages import CHECKS, MAX_COUNT, LearnerHeartbeat, SyncerHeartbeat
from decoupled_diloco.syncer.rounds.membership import Membership
from decoupled_diloco.syncer.rounds.shared_streams import SharedStreams
from hypothesis import given
from hypothesis import strategies as st

positions = st.sampled_from([0, 1, 500, SHARD_SIZE, MAX_POSITION - 1, MAX_POSITION]) | st.integers(0, MAX_POSITION)
ranges = st.lists(positions, min_size=2, max_size=2, unique=True).map(lambda pair: tuple(sorted(pair)))
counts = st.sampled_from([0, 1, MAX_COUNT])
reports = st.builds(
    ShardReport,
    st.integers(0, 1),
    st.sampled_from([1, 3, MAX_SHARDS]),
    st.lists(positions, max_size=3),
    st.lists(ranges, max_size=3),
    st.builds(ReadCounts, counts, counts, counts, counts),
)


@given(st.lists(reports, max_size=4))
def test_false_reports_leave_an_honest_learner_with_valid_rows(false_reports: list[ShardReport]) -> None:
    members = Membership()
    streams = SharedStreams()
    for false in false_reports:
        for name, report in ("liar", false), ("honest", ShardReport(0, 3, (0, 0), (), ReadCounts())):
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
                shards=report,
            )
            members.join(name, 1, 0.0)
            members.heartbeat(heartbeat, 0.0)
            streams.record(heartbeat.who, report)
            streams.update(members, 100.0)
        sent = CHECKS[SyncerHeartbeat]["shards"](list(map(tuple, streams.assignments())))
        first, second = next(each.ranges for each in sent if each.name == "honest")
        assert first
        assert second
        assert all(before[1] <= after[0] for before, after in pairwise(sorted(first + second)))

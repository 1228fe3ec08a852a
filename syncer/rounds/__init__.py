"""The round state machine: schedule, quorum, grace window, membership and token ledger."""

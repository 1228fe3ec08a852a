"""The syncer's side of the protocol, without sockets, clocks or disk access. Start with core.py."""

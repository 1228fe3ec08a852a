"""The learner's side of the protocol, without sockets, clocks or threads. Start with core.py."""

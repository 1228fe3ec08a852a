"""The learner: a training script's session with a run, and its network thread.

public API         session.py, options.py, observer.py
for adapters       adapter_interface.py
joining            arguments.py, open_sessions.py, terminal.py
each step          step_recorder.py and checks/, then boundaries.py, exchange.py and tape.py
a shared job       data/, lr_scaling.py
without a run      solo.py
saving and ending  local_state.py, sigterm.py, orphan.py
the user's model   model/
shared state       state/
network thread     net/ (sockets) around protocol/ (decisions)
built on these     mesh/ (a learner of several processes)
"""

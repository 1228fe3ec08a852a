"""The learner: a training script's session with a run, and its network thread.

training thread    session.py, exchange.py, observer.py, journal.py, length.py, arguments.py, open_sessions.py,
                   orphan.py, checks/
the user's model   model/
shared state       state/
network thread     net/ (sockets) around protocol/ (decisions)
built on these     mesh/ (a learner of several processes)
"""

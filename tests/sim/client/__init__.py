"""Runs the real `kvstore.client.Client` in the simulator of whole members, and checks what its programs saw.

plan.py       the settings and faults that a seed determines
phases.py     the phases of a run
machine.py    gives the client simulated connections, clocks and random numbers
balancer.py   a load balancer in front of the members
callers.py    the clients that the programs share
subject.py    checks that a write takes effect once, between its start and its return
stories.py    the sequences of writes
locks.py      checks that a lock has one holder
streams.py    checks that a stream has no gap
coverage.py   which writing RPCs were sent, repeated and delayed
"""

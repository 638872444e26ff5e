"""A deterministic simulation of a Raft cluster: one thread, virtual time, one seed.

    from tests.sim.raft import Plan, run

    outcome = run(Plan.of(seed=7))
    assert outcome.ok, outcome.violation

A seed decides the cluster, its settings, its faults and its clients. The real core runs over a simulated
network and disk, by a driver that does what raft/node.py does. After each turn of a node every invariant
of the node and of the cluster is checked, and at the end the clients' histories.

    options.py      what a seed decides                 plan.py        run one seed
    environment.py  what all processes share            shrink.py      make a failure small
    clock.py        virtual time                        campaign.py    run many seeds and add up the results
    network.py      messages                            nemesis.py     the schedule of faults
    disk.py         logs, and what crashes leave        directed.py    faults aimed at particular bugs
    process.py      one node and its driver             members.py     the operator who changes the members
    snapshots.py    transfers of snapshots              workload.py    the schedule of requests
    world.py        the cluster, and how it recovers    checker.py     invariants of the cluster
    machine.py      the replicated registers            history.py     linearizability
    marks.py        rare situations that must be met    exhaustive.py  all runs of a small cluster
"""

from tests.sim.raft.plan import Outcome, Plan, run

__all__ = ["Outcome", "Plan", "run"]

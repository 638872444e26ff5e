"""Runs clients and watchers while three members are killed, paused and stopped, and then checks the history.

The run is short enough for every test run. The seed determines the faults and the requests, but not their timing. The
checkers compare what the clients saw with each member's `kvstore.v1.History`.
"""

import os
import random
import signal
import time
from collections.abc import Callable

import pytest

from tests.e2e.faults.recovery import check_history, write
from tests.support.cluster import Cluster, Member
from tests.support.consistency.agreement import check_log, check_members
from tests.support.consistency.history import Workload
from tests.support.seed import tries_all
from tests.support.waiting import wait_for

FAULTS = 8 if tries_all() else 5  # the first five faults of seed 1 include every kind


def kill(victims: list[Member], seconds: float) -> None:
    for member in victims:
        member.kill()
    time.sleep(seconds)
    for member in victims:
        member.start()


def pause(victims: list[Member], seconds: float) -> None:
    for member in victims:
        os.kill(member.pid, signal.SIGSTOP)
    time.sleep(seconds)
    for member in victims:
        os.kill(member.pid, signal.SIGCONT)


def stop(victims: list[Member], seconds: float) -> None:
    """Stop the members with SIGTERM, which makes a leader transfer its leadership, and restart them."""
    for member in victims:
        assert member.stop() == 0, member.log()[-3000:]
    time.sleep(seconds)
    for member in victims:
        member.start()


def victims_of(cluster: Cluster, rng: random.Random) -> list[Member]:
    """Choose at random: the leader, any one member, a majority, or all members."""
    leader = cluster.wait_leader()
    members = rng.sample(cluster.members, len(cluster.members))
    return rng.choice([[leader], [leader], members[:1], members[: len(members) // 2 + 1], members])


@pytest.mark.parametrize("seed", [1])
def test_history_stays_linearizable_under_chaos(make_cluster: Callable[..., Cluster], seed: int) -> None:
    rng = random.Random(seed)
    # A small snapshot count makes flushes and log compactions happen between the faults.
    with make_cluster(3, flags=["--snapshot-count=50"]) as cluster:
        workload = Workload({one.name: one.target for one in cluster.members}, seed, pause=0.02)
        workload.start()
        for _ in range(FAULTS):
            time.sleep(rng.uniform(0.2, 1))
            fault = rng.choice([kill, pause, stop])
            fault(victims_of(cluster, rng) if fault is not stop else [cluster.wait_leader()], rng.uniform(0.2, 2.5))
            write(cluster)
        wait_for(lambda: workload.written > 200, "enough writes to show anything")
        workload.stop_clients()
        for member in cluster.members:
            member.wait_ready()
        workload.stop(write(cluster))
        truth = check_members(cluster)
        check_history(workload.history, truth)
        for member in cluster.members:
            check_log(member)

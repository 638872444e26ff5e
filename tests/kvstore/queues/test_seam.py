"""A put in a store without tasks runs no code of the queues beyond the class that implements the store's `Queues`."""

import asyncio
import sys

import pytest

from kvstore.client import Client
from tests.sim.costs.cluster import simulate

pytestmark = pytest.mark.plain_only("a profiler does not see compiled functions")

SEAM = {"Tasks.begin_entry", "Tasks.must_commit", "Tasks.flush", "Tasks.committed"}
QUIET_SECONDS = 0.01  # enough for all members to finish an entry


async def functions_of_each_put(cluster):
    """Return the functions of the queues that run during every put, which leaves out those of periodic jobs."""
    puts = []

    def on_event(frame, event, _):
        if event == "call" and frame.f_globals.get("__name__", "").startswith("kvstore.queues."):
            puts[-1].add(frame.f_code.co_qualname)

    async with Client(cluster.leader.address) as client:
        for _ in range(5):
            puts.append(set())
            sys.setprofile(on_event)
            try:
                await client.put("color", "green")
                await asyncio.sleep(QUIET_SECONDS)
            finally:
                sys.setprofile(None)
    return set.intersection(*puts)


def test_put_runs_only_the_seam_of_the_queues():
    assert simulate(functions_of_each_put) == SEAM

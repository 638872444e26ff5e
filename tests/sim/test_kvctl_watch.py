"""Tests `kvctl watch` in a simulated cluster that compacts while kvctl is disconnected."""

import asyncio
from contextlib import aclosing

import pytest

from kvstore.client import Client
from kvstore.client.errors import Compacted
from kvstore.kvctl.commands.keys import watch
from kvstore.kvctl.context import Context
from kvstore.kvctl.settings import Settings, WriteOut
from raft.testing.loop import Process
from tests.sim.scripted_cluster import simulate, start


@pytest.mark.parametrize("has_missed", [False, True])
def test_watch_goes_on_after_a_compaction_only_if_it_has_missed_nothing(has_missed, capsys):
    async def kvctl(endpoints):
        async with aclosing(Context(Settings(endpoints, 2, 5, WriteOut.SIMPLE))) as session:
            with pytest.raises(Compacted):
                await watch(session, "watched")

    async def script(world):
        [member] = await start(world.members)
        process = Process(world.loop, "kvctl")
        watching = process.spawn(kvctl((member.address,)))
        await asyncio.sleep(1)
        async with Client(member.address) as client:
            await client.put("watched", "before")
            await asyncio.sleep(1)
            process.pause()
            world.tcp.reset(process)
            for key in ("watched" if has_missed else "other", "other", "other"):
                revision = (await client.put(key, "meanwhile")).header.revision
            await client.compact(revision, physical=True)
            process.resume()
            await asyncio.sleep(2)
            await client.put("watched", "after")
            await asyncio.sleep(1)

        assert watching.done() == has_missed
        values = capsys.readouterr().out.splitlines()[2::3]
        assert values == (["before"] if has_missed else ["before", "after"])

    simulate(script, members=1)

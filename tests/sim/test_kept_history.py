"""Kept history in a whole cluster, which prunes while its former leader is down."""

from kvstore.client import Client, txn
from tests.sim.scripted_cluster import simulate, start, until

PREFIXES = ("accounts/", "kvstore/topics/ledger/")


async def replay(client):
    return [[change async for change in client.history(prefix, prefix=True)] for prefix in PREFIXES]


def test_every_member_replays_kept_changes_after_pruning_and_a_crash():
    async def script(world):
        leader, *followers = await start(world.members)
        async with Client([member.address for member in followers], timeout=30) as client:
            await client.keep_history("accounts/")
            await client.keep_history(topic="ledger")
            await client.set_history_retention(0)
            leader.kill(power=True)
            values = [b"%d" % number for number in range(20)]
            for value in values:
                await client.txn(then=[txn.put("accounts/7", value), txn.message("ledger", value)])
                revision = (await client.put("other", value)).header.revision
            written = await replay(client)
            assert [[change.event.kv.value for change in changes] for changes in written] == [values, values]

            await client.compact(revision)
            await until(lambda: followers[0].server.store.first_prunable_revision == revision)
            await start([leader])
            for member in world.members:
                async with Client(member.address, timeout=30) as reader:
                    assert await replay(reader) == written

    simulate(script, members=3)

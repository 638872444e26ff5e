"""A projection of the ledger that is rebuilt in a restored cluster equals the one from before the pruning."""

import asyncio
from contextlib import ExitStack

import pytest

from kvstore.client import Client, SyncClient, txn
from tests.kvstore.ways_to_write.entry_points import Backup, Site, Snapshot
from tests.support.cluster import Cluster
from tests.support.waiting import until
from tests.support.workloads.ledger import ACCOUNTS, PREFIX, audit, open_accounts, prepare, rebuild

pytestmark = [pytest.mark.slow, pytest.mark.long]

ROOT = {"user": "root", "password": "pw", "timeout": 30}


async def keep_ledger(url):
    async with Client(url, **ROOT) as client:
        await client.keep_history(PREFIX)


async def transfer_and_prune(url):
    """Return the projection as it was before the history of all other keys was pruned."""
    async with Client(url, **ROOT) as client:
        await open_accounts(client)
        for amount in range(1, 11):
            debit = await prepare(client, ACCOUNTS[amount % 2], "transfer", -amount)
            credit = await prepare(client, ACCOUNTS[2], "transfer", amount)
            await client.txn(then=[txn.append(name, event, expected=last) for name, event, last in (debit, credit)])
            revision = (await client.put("other", "x")).header.revision
        live = await rebuild(client)

        async def is_pruned():
            return (await client.history_retention()).whole_revision >= revision

        await client.set_history_retention(0)
        await client.compact(revision)
        await until(is_pruned)
        assert await rebuild(client) == live
        return live


@pytest.mark.parametrize("backup_format", [Backup, Snapshot])
def test_projection_is_rebuilt_after_a_restore(tmp_path, backup_format):
    with ExitStack() as stack:
        site = Site(Cluster(1, tmp_path / "source"), stack)
        with SyncClient(site.url, timeout=30) as client:
            client.auth.user_add("root", "pw")
            client.auth.user_grant_role("root", "root")
            client.auth.enable()
        asyncio.run(keep_ledger(site.url))
        live = asyncio.run(transfer_and_prune(site.url))

        entry = stack.enter_context(backup_format(site, tmp_path))
        entry.cross()
        rebuilt = asyncio.run(transfer_and_prune(entry.site.url))

    assert not audit(rebuilt)
    restored = rebuilt[: len(live)]
    assert [change.event.kv for change in restored] == [change.event.kv for change in live]
    if backup_format is Backup:  # etcd's format has no times and authors
        assert restored == live

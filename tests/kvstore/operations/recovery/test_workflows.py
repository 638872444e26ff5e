"""Every kind of restore brings back a run with the journal that it had at that point."""

import asyncio

import pytest

from kvstore.client import Client, txn
from kvstore.embedded import Member
from tests.kvstore.operations.recovery.support import put_shipped, restore, running
from tests.kvstore.queues.state.workflows.support import run

BUMP = ("--bump-revision=1000000", "--mark-compacted")


def signals_after_one_more(restored):
    assert restored.code == 0, restored.said
    with running(restored.data_dir) as client:
        client.txn(then=[txn.signal("r", "new")])
        return [(one.number, one.name) for one in client.tasks.journal("r")]


@pytest.mark.parametrize("kind", ["backup", "snapshot"])
async def test_restore_from_a_file_keeps_the_journal(tmp_path, kind):
    with Member() as old:
        async with Client(old.address) as client:
            await client.tasks.submit([run()], txn.txn(then=[txn.signal("r", "saved", "x" * 9000)]))
            (tmp_path / "file").write_bytes(b"".join([part.blob async for part in getattr(client, kind)()]))
    restored = await asyncio.to_thread(restore, tmp_path, tmp_path / "file", *BUMP)
    assert await asyncio.to_thread(signals_after_one_more, restored) == [(1, "saved"), (2, "new")]


@pytest.mark.usefixtures("quick")
def test_point_in_time_restore_replays_the_signals_before_that_point(tmp_path):
    folder = tmp_path / "backups"
    with running(tmp_path / "data", backup_dir=str(folder)) as client:
        put_shipped(client, folder, "base")
        client.tasks.submit([run()], txn.txn(then=[txn.signal("r", "saved")]))
        client.txn(then=[txn.put("mistake", ""), txn.signal("r", "mistake")])
        index = next(iter(client.history(backwards=True, limit=1))).index
        put_shipped(client, folder, "last")
    assert signals_after_one_more(restore(tmp_path, folder, f"--before-index={index}")) == [(1, "saved"), (2, "new")]

"""Tests transfers that are aborted while a thread is finishing the snapshot, so the snapshot is never installed."""

import asyncio
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest

from kvstore.store.data import repair
from raft.receiving import SnapshotInstaller
from raft.runtime import Runtime
from raft.snapshot import SnapshotFailed, SnapshotHeader
from tests.kvstore.store.data.snapshot_support import Side, copy, meta_of
from tests.support.waiting import until


async def send(sender, reader, begin):
    meta = meta_of(reader, sender)
    arrival = await begin(SnapshotHeader(meta, 5, 1, reader.files))
    for number, file in enumerate(reader.files):
        await arrival.write(number, 0, reader.read(file.name, 0, file.size))
    await arrival.finish()
    return meta


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["replaced", "cancelled"])
async def test_snapshot_can_be_sent_again_after_an_aborted_transfer(tmp_path, is_cancelled):
    sender = Side(tmp_path / "sender")
    receiver = Side(tmp_path / "receiver")
    await sender.fill(range(3))
    writer = receiver.snapshots.incoming()
    has_begun = threading.Event()
    may_end = threading.Event()
    finish = writer.finish
    writer.finish = lambda: (has_begun.set(), may_end.wait(30), finish())

    with closing(await sender.snapshots.take()) as reader, closing(Runtime()) as runtime:
        installer = SnapshotInstaller(6, receiver.snapshots, runtime, lambda _: None, lambda: None)
        installer.start(SimpleNamespace(term=0, commit_index=0))
        first = asyncio.create_task(send(sender, reader, installer.begin))
        await until(has_begun.is_set)
        if is_cancelled:
            first.cancel()
        second = asyncio.create_task(send(sender, reader, installer.begin))
        asyncio.get_running_loop().call_soon(may_end.set)
        with pytest.raises(asyncio.CancelledError if is_cancelled else SnapshotFailed):
            await first
        await until(lambda: second.done() or installer.whole is not None)
        assert not second.done(), second.exception()
        await receiver.snapshots.install(installer.whole.received)
        await installer.settle(installed=True)
        await second
    assert receiver.store.state == sender.store.state
    await sender.close()
    await receiver.close()


async def test_a_repair_that_stopped_before_using_its_snapshot_can_be_repeated(tmp_path, monkeypatch):
    sender = Side(tmp_path / "sender")
    receiver = Side(tmp_path / "receiver")
    await sender.fill(range(3))
    with closing(await sender.snapshots.take()) as reader:
        await copy(reader, receiver.snapshots.incoming(), meta_of(reader, sender))
        await receiver.close()
        monkeypatch.setattr(repair, "fetch", lambda ask, own, members, begin, index: send(sender, reader, begin))
        again = repair.Repair(
            config=SimpleNamespace(data_dir=receiver.path),
            identity=SimpleNamespace(cluster_id=sender.cluster.cluster_id, node_id=6),
            options=sender.store.options,
            channel_factory=None,
            first_log_index=lambda: 1,
        )
        assert await again._copy_state(None, [5])
    assert receiver.folders.open_current() == receiver.folders.state(reader.index)
    await sender.close()


async def test_snapshot_at_the_index_of_the_state_in_use_is_refused_until_the_next_write(tmp_path):
    sender = Side(tmp_path / "sender")
    receiver = Side(tmp_path / "receiver")
    await sender.fill(range(3))
    with closing(await sender.snapshots.take()) as reader:
        await copy(reader, receiver.snapshots.incoming(), meta_of(reader, sender))
        receiver.folders.switch_to(reader.index)
        with pytest.raises(SnapshotFailed, match="after the cluster's next write"):
            receiver.snapshots.incoming().begin(meta_of(reader, sender), reader.files)
    await sender.close()
    await receiver.close()

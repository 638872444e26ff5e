"""Maintenance that would exhaust the disk or memory is refused up front, with the amount that it needs."""

import asyncio
import errno
import os
from pathlib import Path

import pytest

from kvstore.common import headroom
from kvstore.common.memory_limits import available_bytes
from kvstore.errors import Code, KvError
from kvstore.member.exits import explain
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.pb.peer_pb2 import RepairRequest
from raft.errors import StorageError
from tests.kvstore.store.live import Live
from tests.support.waiting import until

MIB = 1 << 20


def test_refusal_states_the_needed_and_free_amounts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    headroom.require_disk("copy", tmp_path / "not" / "yet", 1, reserve=0)
    monkeypatch.setattr(headroom, "free_disk_bytes", lambda _: 100 * MIB)
    headroom.require_disk("copy", tmp_path, 36 * MIB)
    with pytest.raises(KvError, match=r"space to copy: it needs 101 MiB, .* 100 MiB are free at .*; free up 1 MiB"):
        headroom.require_disk("copy", tmp_path, 36 * MIB + 1)
    with pytest.raises(KvError, match="not enough memory to copy") as error:
        headroom.require_memory("copy", 1 << 60)
    assert error.value.code is Code.RESOURCE_EXHAUSTED


def test_the_page_cache_of_a_cgroup_counts_as_free(tmp_path: Path) -> None:
    files = {
        "proc/self/cgroup": "0::/pod",
        "proc/meminfo": "MemTotal: 900000 kB\nMemAvailable:   800000 kB",
        "sys/fs/cgroup/pod/memory.max": str(200 * MIB),
        "sys/fs/cgroup/pod/memory.stat": f"anon {150 * MIB}\nfile {50 * MIB}",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert available_bytes(tmp_path) == 50 * MIB


async def test_member_with_a_nearly_full_disk_refuses_maintenance_but_accepts_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Live(tmp_path, 1) as live:
        [member] = live.running
        await member.kv.Put(pb.PutRequest(key=b"key", value=os.urandom(MIB)))
        await member.server.store.flush()
        monkeypatch.setattr(headroom, "free_disk_bytes", lambda _: headroom.DISK_RESERVE_BYTES + MIB // 2)
        with pytest.raises(KvError, match="not enough disk space to defragment"):
            await member.server.defragmenter.run()
        with pytest.raises(KvError, match="not enough disk space to repair this member"):
            await member.server.corruption.repair(RepairRequest(member=member.id))
        await member.kv.Put(pb.PutRequest(key=b"it serves"))


def test_lack_of_file_descriptors_is_not_reported_as_a_disk_failure() -> None:
    line = explain(StorageError(f"/data/log: append failed: {OSError(errno.EMFILE, os.strerror(errno.EMFILE))}"))
    assert line.startswith("out of file descriptors")
    assert "the disk failed" not in line


async def test_defragmenting_waits_until_pruned_history_is_deleted(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        [member] = live.running
        server = member.server
        await server.history.set(HistoryBudget(bytes=0), "", 0)
        for _ in range(3):
            written = await member.kv.Put(pb.PutRequest(key=b"key", value=os.urandom(MIB)))
        server.replica.compactor.running = True  # as if the compactor were still busy with earlier history
        await member.kv.Compact(pb.CompactionRequest(revision=written.header.revision))
        await until(lambda: server.store.first_revision)
        defragmenting = asyncio.create_task(server.defragmenter.run())
        await asyncio.sleep(0)
        assert server.defragmenter.running
        assert not server.store.engine.merge_mode._must_clean_blobs, "RocksDB must not begin to merge yet"
        server.replica.compactor.running = False
        server.replica.housekeeper.wake_deletion_if_pending()
        await defragmenting
        assert server.replica.compactor.done_revision == server.store.first_revision

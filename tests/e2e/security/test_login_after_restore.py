"""Tests that a running client logs in again at a restored cluster, whose log is shorter than its token says."""

import asyncio
import shutil

from tests.e2e.backups.etcd_state import restore
from tests.e2e.security.users import root, set_up

LOST_WRITES = 100  # more entries than the restored cluster writes by itself during the test


async def test_running_client_writes_and_watches_after_a_restore(make_cluster, tmp_path):
    cluster = make_cluster(1)
    [member] = cluster.members
    cluster.start()
    await set_up(cluster)
    backup = tmp_path / "backup.db"
    async with root(cluster) as operator:
        backup.write_bytes(b"".join([part.blob async for part in operator.snapshot()]))
        for _ in range(LOST_WRITES):
            await operator.put("lost", "x")

    async with root(cluster) as writer, root(cluster) as watcher:
        await writer.put("k", "old")
        await watcher.get("k")
        await asyncio.to_thread(member.stop)
        shutil.rmtree(member.data_dir)
        flags = [flag for flag in member.arguments if flag.startswith(("--name", "--data-dir", "--initial-"))]
        restore(backup, *flags, "--initial-cluster-token=restored")
        cluster.start()

        async with watcher.watch("k") as watch:
            await writer.put("k", "new")
            assert (await anext(watch.events())).kv.value == b"new"
        assert (await writer.get("lost")).kvs == ()

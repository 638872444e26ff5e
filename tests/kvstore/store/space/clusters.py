"""Changes the members of a cluster and their settings, and lets retention take its turn."""

import asyncio
from dataclasses import replace

from kvstore.operations.recovery.new_cluster import Meter, backup_source, restore_from
from kvstore.operations.recovery.restore import restore
from kvstore.pb import rpc_pb2 as pb
from tests.kvstore.store.levels.feature_support import connected, start
from tests.kvstore.store.live import Live, LiveMember
from tests.support.ports import free_ports


async def join(live, **settings):
    """Add a learner."""
    name = f"m{len(live.members) + 1}"
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    leader = await live.leader()
    await leader.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[url], isLearner=True))
    live.members[name] = LiveMember(live.config(name, url, initial_cluster_state="existing", **settings))
    await start(live.members[name])
    await connected(*live.running)
    return live.members[name]


async def restart(member, **settings):
    await member.stop()
    member.config = replace(member.config, **settings)
    await start(member)


async def restored(member, folder, *, is_complete, **settings):
    """Return a cluster of one, not yet started, from a complete backup or a snapshot of the member."""
    folder.mkdir()
    file = folder / "backup"
    live = Live(folder, 1, **settings)
    [founder] = live.create()
    if is_complete:
        file.write_bytes(b"".join([part async for part, _ in member.server.backups.stream()]))
        await asyncio.to_thread(restore_from, founder.config, backup_source(str(file), [], Meter()))
    else:
        file.write_bytes(b"".join([part.blob async for part in member.maintenance.Snapshot(pb.SnapshotRequest())]))
        await asyncio.to_thread(restore, founder.config, file)
    return live


async def run_retention(live):
    for member in live.running:
        await member.server.replica.linearizable()
        await member.server.space.compact()
        await member.server.space.reclaim()
        await member.server.space.prune_history()

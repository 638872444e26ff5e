"""Starts clusters of earlier builds, upgrades their members, and compares their states."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import pytest

from kvstore.client import SyncClient
from kvstore.client.errors import UpgradeRequired
from kvstore.operations.consistency.task_hashes import hash_tasks
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc.store import MvccStore
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.support.builds import build_of, commit_of
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for

# A commit that writes each store format.
FORMATS = {
    7: "84b9fa7",
    8: "4e29708",
    9: "099fef2",
    10: "e7436df7",
    12: "7d6d4312",
    13: "2dfad5a9",
    14: "786f80fd",
    15: "446ef5fa",
    16: "da65bb20",
    17: "74362065",
}
MEMORY = ["prlimit", f"--data={2 << 30}"]  # as in the Helm chart


def old_cluster(make_cluster: Callable[..., Cluster], commit: str, *flags: str, size: int = 3) -> Cluster:
    try:
        build = build_of(commit_of(commit))
    except OSError as error:
        pytest.skip(f"machine limit: {error}")
    cluster = make_cluster(size, flags=list(flags))
    for member in cluster.members:
        member.wrapper = [*MEMORY, "env", f"--chdir={build}"]
    return cluster


def stopped_state(member: Member) -> tuple[int, int, int]:
    """Return the applied index, the hash of the tasks and the store format of a stopped member."""
    (path,) = member.data_dir.glob("state-*")
    store = MvccStore.open(path)
    try:
        with store.view() as view:
            assert_index_matches(store)
            return store.applied_index, asyncio.run(hash_tasks(view)), store.format
    finally:
        store.close()


def newest_tasks(client: SyncClient) -> object:
    with suppress(UpgradeRequired):
        return client.tasks.find(newest_first=True)
    return None


def check_all_alike(cluster: Cluster, *, raises_level: bool = True) -> int:
    """Write through each member, stop them and compare their states. Return their store format."""
    with SyncClient(cluster.endpoints, timeout=60) as client:
        if raises_level:
            client.raise_feature_level()
        wait_for(partial(newest_tasks, client), "the index of tasks")  # stopped_state checks the complete index
    for member in cluster.members:
        with SyncClient(member.client_url, timeout=60) as client:
            client.put("through", member.name)
    wait_until_applied(cluster)
    with SyncClient(cluster.endpoints, timeout=60) as client:
        assert len({client.hash_kv(endpoint=member.client_url).hash for member in cluster.members}) == 1
    _, _, store_format = wait_for(partial(stop_at_one_index, cluster), "the members to stop at the same index", 120)
    return store_format


def wait_until_applied(cluster: Cluster) -> None:
    for stub in cluster.each_kv():
        stub.Range(pb.RangeRequest(key=b"through"), timeout=60)  # a linearizable read waits until all is applied


def stop_at_one_index(cluster: Cluster) -> tuple[int, int, int] | None:
    """Stop the members and return their common state. If their applied indexes differ, restart them and return None.

    The leader proposes entries of its own, such as a task's timer, which a member that has already stopped misses.
    """
    leader = cluster.wait_leader()
    followers = [member for member in cluster.members if member is not leader]
    wait_until_applied(cluster)
    for member in [*followers, leader]:  # the leader is last, because a successor would append an entry
        assert member.stop() == 0
    states = {stopped_state(member) for member in cluster.members}
    indexes = {index for index, _, _ in states}
    assert len(indexes) == len(states), f"members differ at the same index: {states}"
    if len(states) == 1:
        return states.pop()
    cluster.start()
    return None


def kill_all_and_upgrade(cluster: Cluster) -> None:
    for member in cluster.members:
        member.kill()
        member.wrapper = MEMORY
    cluster.start()


def upgrade(member: Member) -> None:
    assert member.stop() == 0
    member.wrapper = []
    member.start()
    member.wait_ready()

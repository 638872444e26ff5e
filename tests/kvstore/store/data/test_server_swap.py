"""When a snapshot replaces a member's state, waiting callers get a response and all components use the new state."""

import asyncio
from pathlib import Path

import pytest

from kvstore import errors
from kvstore.common import levels
from kvstore.member.opening import open_server
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.settings.config import ServerConfig
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import Result
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import MvccStore

CLUSTER = (("a", ("http://127.0.0.1:1",)), ("b", ("http://127.0.0.1:2",)))


async def snapshot(path: Path, members: list[MemberRecord], member_id: int, boot: int, sequence: int) -> MvccStore:
    """Create a store that has applied the requests of `member_id` up to (boot, sequence)."""
    store = MvccStore.open(path)
    ClusterTable(store).bootstrap(members)
    batch = store.engine.batch()
    batch.put(schema.seen_row(member_id), schema.pack_pair(boot, sequence))
    store.commit(batch, store.state._replace(applied_index=9, applied_term=3, revision=7))
    store.close()
    return MvccStore.open(path)


async def test_snapshot_times_out_the_requests_it_covers_and_reloads_the_members(tmp_path: Path) -> None:
    config = ServerConfig(name="a", data_dir=tmp_path / "data", initial_cluster=CLUSTER, initial_cluster_given=True)
    server, member = await open_server(config, "native", asyncio.Event(), lambda error: pytest.fail(repr(error)))
    identity = member.identity
    member.store.feature_level = levels.FLOOR  # so that the proposals are queued
    answers: dict[int, Result] = {}
    for number in (1, 2, 3):
        raw = PutRequest(key=b"k").SerializeToString()
        server.replica.propose([Proposal(Op.PUT, raw, lambda result, number=number: answers.update({number: result}))])
    added = MemberRecord(id=77, peer_urls=("http://127.0.0.1:3",), name="c")
    other = await snapshot(tmp_path / "other", [*member.cluster.members(), added], identity.member_id, identity.boot, 2)
    member.store.swap(other).close()
    assert answers == {1: errors.TIMEOUT, 2: errors.TIMEOUT}
    assert server.replica.waiting_requests == 1
    assert (server.store.current_revision, server.replica.hub.revision) == (7, 7)
    assert server.peers.name_of(77) == "c"
    await server.leases.loaded()
    member.storage.close()
    member.store.close()
    member.release()

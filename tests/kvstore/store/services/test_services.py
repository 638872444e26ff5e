"""Tests all services over a real socket. The expected responses are those of a real etcd 3.5.1."""

import asyncio
import tomllib
from pathlib import Path
from typing import Any

import pytest

from kvstore import errors
from kvstore.pb import history_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.history_pb2 import FollowRequest
from kvstore.version import VERSION
from raft.fitness.rule import Condition, Fitness
from tests.kvstore.store.services.stubs import Peer, header, refused

MALFORMED = b"\x0a\x7fabc"


# KV


async def test_put_range_and_delete_respond_as_etcd_does(peer: Peer) -> None:
    assert await peer.put(b"a", b"1") == pb.PutResponse(header=header(2))
    changed = await peer.put(b"a", b"2", prev_kv=True)
    assert (changed.header, changed.prev_kv.value) == (header(3), b"1")
    found = await peer.kv.Range(pb.RangeRequest(key=b"a"))
    assert (found.header, found.count, found.kvs[0].value, found.kvs[0].version) == (header(3), 1, b"2", 2)
    assert await peer.kv.Range(pb.RangeRequest(key=b"nope")) == pb.RangeResponse(header=header(3))
    deleted = await peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"a", prev_kv=True))
    assert (deleted.header, deleted.deleted, deleted.prev_kvs[0].value) == (header(4), 1, b"2")
    again = await peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"a"))
    assert (again.header, again.deleted) == (header(4), 0), "nothing changed, no revision"


async def test_range_stream_returns_the_result_of_range_in_chunks(peer: Peer) -> None:
    peer.server.config.max_request_bytes = 100_000
    await asyncio.gather(*[peer.put(b"k%03d" % n, bytes(1000)) for n in range(300)])
    for request in (
        pb.RangeRequest(key=b"k", range_end=b"l", sort_order=pb.RangeRequest.ASCEND),
        pb.RangeRequest(key=b"k", range_end=b"l", limit=50, serializable=True),
        pb.RangeRequest(key=b"k001"),
    ):
        barriers = peer.server.barriers
        merged = pb.RangeStreamResponse()
        sizes = []
        async for one in peer.kv.RangeStream(request):
            assert not merged.range_response.HasField("header"), "the header comes last"
            merged.MergeFrom(one)
            sizes.append(one.ByteSize())
        assert merged.range_response == await peer.kv.Range(request)
        assert max(sizes) < 101_000 + 1000
        assert peer.server.barriers == barriers + (0 if request.serializable else 2)
    request = pb.RangeRequest(key=b"k", range_end=b"l", sort_order=pb.RangeRequest.DESCEND)
    error = await refused(peer.kv.RangeStream(request).read())
    assert error == errors.KvError(errors.Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    assert await refused(peer.kv.RangeStream(pb.RangeRequest()).read()) == errors.KEY_NOT_PROVIDED
    assert await refused(peer.kv.RangeStream(pb.RangeRequest(key=b"k", revision=999)).read()) == errors.FUTURE_REVISION


async def test_range_over_many_keys_honours_limit_revision_and_sort_order(peer: Peer) -> None:
    await asyncio.gather(*[peer.put(b"k%03d" % n) for n in range(300)])
    found = await peer.kv.Range(pb.RangeRequest(key=b"k", range_end=b"l"))
    assert (len(found.kvs), found.count, found.header.revision) == (300, 300, 301)
    old = await peer.kv.Range(pb.RangeRequest(key=b"k", range_end=b"l", revision=11, limit=3))
    assert (len(old.kvs), old.count, old.more) == (3, 10, True)
    assert old.header.revision == 301, "the revision read at, not the one asked for"
    descending = pb.RangeRequest(key=b"k", range_end=b"l", sort_order=pb.RangeRequest.DESCEND, limit=1)
    assert (await peer.kv.Range(descending)).kvs[0].key == b"k299"


async def test_txn_runs_the_chosen_branch_and_read_only_txns_skip_the_log(peer: Peer) -> None:
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"k", value=b"1"))
    get = pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))
    absent = pb.Compare(key=b"k", target=pb.Compare.CREATE, create_revision=0)
    answer = await peer.kv.Txn(pb.TxnRequest(compare=[absent], success=[put, get], failure=[get]))
    assert (answer.header, answer.succeeded) == (header(2), True)
    assert answer.responses[0].response_put.header == pb.ResponseHeader(revision=2), "nested: only the revision"
    entries = peer.server.entries
    read = await peer.kv.Txn(pb.TxnRequest(compare=[absent], success=[get], failure=[get]))
    assert (read.header, read.succeeded, read.responses[0].response_range.count) == (header(2), False, 1)
    assert peer.server.entries == entries, "a txn of ranges does not go through the log"
    assert (await peer.kv.Txn(pb.TxnRequest())).succeeded


async def test_invalid_requests_are_refused_before_they_are_proposed(peer: Peer) -> None:
    assert await refused(peer.kv.Put(pb.PutRequest())) == errors.KEY_NOT_PROVIDED
    assert await refused(peer.kv.Put(pb.PutRequest(key=b"k", value=b"v", ignore_value=True))) == errors.VALUE_PROVIDED
    assert await refused(peer.kv.Range(pb.RangeRequest())) == errors.KEY_NOT_PROVIDED
    assert await refused(peer.kv.Range(pb.RangeRequest(key=b"k", sort_order=9))) == errors.INVALID_SORT_OPTION
    many = [pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))] * 129
    assert await refused(peer.kv.Txn(pb.TxnRequest(success=many))) == errors.TOO_MANY_OPS
    long_id = peer.kv.Put(pb.PutRequest(key=b"k"), metadata=[("request-id", "x" * 129)])
    assert (await refused(long_id)).code == errors.Code.INVALID_ARGUMENT
    assert peer.server.proposed == []


@pytest.mark.parametrize("method", ["Put", "Range", "DeleteRange", "Txn", "Compact"])
async def test_malformed_messages_are_refused(peer: Peer, method: str) -> None:
    error = await refused(peer.channel.unary_unary(f"/etcdserverpb.KV/{method}")(MALFORMED))
    assert error == errors.MALFORMED


async def test_errors_from_the_store_and_from_proposing_reach_the_client(peer: Peer) -> None:
    await peer.put(b"k")
    assert await refused(peer.kv.Range(pb.RangeRequest(key=b"k", revision=9))) == errors.FUTURE_REVISION
    assert await refused(peer.kv.Put(pb.PutRequest(key=b"no", ignore_value=True))) == errors.KEY_NOT_FOUND
    peer.server.write_error = errors.TOO_MANY_REQUESTS
    assert await refused(peer.put(b"k")) == errors.TOO_MANY_REQUESTS


async def test_only_serializable_reads_succeed_without_a_quorum(peer: Peer) -> None:
    """Linearizable reads fail with the error of the read barrier."""
    await peer.put(b"k")
    peer.server.read_error = errors.TIMEOUT
    assert await refused(peer.kv.Range(pb.RangeRequest(key=b"k"))) == errors.TIMEOUT
    assert (await peer.kv.Range(pb.RangeRequest(key=b"k", serializable=True))).count == 1
    local = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", serializable=True))
    assert (await peer.kv.Txn(pb.TxnRequest(success=[local]))).responses[0].response_range.count == 1
    assert await refused(peer.cluster.MemberList(pb.MemberListRequest(linearizable=True))) == errors.TIMEOUT
    assert (await peer.cluster.MemberList(pb.MemberListRequest())).members[0].name == "m1"


@pytest.mark.parametrize("physical", [False, True])
async def test_compact_makes_older_revisions_unreadable(peer: Peer, physical: bool) -> None:
    for n in range(9):
        await peer.put(b"k", b"%d" % n)
    compact = pb.CompactionRequest(revision=8, physical=physical)
    answer = await peer.kv.Compact(compact, metadata=[("request-id", "tidy up")])
    assert answer == pb.CompactionResponse(header=header(10))
    assert peer.server.proposed[-1].request_id == "tidy up"
    assert await refused(peer.kv.Compact(pb.CompactionRequest(revision=8, physical=physical))) == errors.COMPACTED
    assert await refused(peer.kv.Compact(pb.CompactionRequest(revision=80))) == errors.FUTURE_REVISION
    assert await refused(peer.kv.Range(pb.RangeRequest(key=b"k", revision=7))) == errors.COMPACTED


# Watch


async def test_watch_delivers_past_and_live_events_and_can_be_cancelled(peer: Peer) -> None:
    await peer.put(b"k", b"old")
    call = peer.watch.Watch()
    await call.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k", start_revision=2)))
    created = await peer.read(call)
    assert (created.header, created.created) == (header(2), True)
    past = await peer.read(call)
    await peer.put(b"k", b"new")
    live = await peer.read(call)
    assert [(e.kv.value, r.header.revision) for r in (past, live) for e in r.events] == [(b"old", 2), (b"new", 3)]
    await call.write(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))
    assert (await peer.read(call)).watch_id == -1
    await call.write(pb.WatchRequest())
    await call.write(pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=0)))
    assert (await peer.read(call)).canceled
    await call.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")))
    assert (await peer.read(call)).created
    await call.done_writing()
    await peer.put(b"k", b"after it stopped asking")
    assert (await peer.read(call)).events[0].kv.mod_revision == 4
    call.cancel()
    while peer.server.hub.streams:
        await asyncio.sleep(0)


async def test_watch_with_progress_notify_gets_progress_responses(peer: Peer) -> None:
    call = peer.watch.Watch()
    await call.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k", progress_notify=True)))
    assert (await peer.read(call)).created
    progress = await peer.read(call)
    assert (progress.watch_id, progress.header, len(progress.events)) == (0, header(1), 0)


async def test_malformed_watch_request_closes_the_stream(peer: Peer) -> None:
    call: Any = peer.channel.stream_stream("/etcdserverpb.Watch/Watch")()
    await call.write(b"\xff\xff")
    error = await refused(call.read())
    assert error.code == errors.Code.INTERNAL
    assert error.message == "grpc: failed to unmarshal the received message: malformed message"


async def test_streams_with_hasleader_fail_without_a_leader(peer: Peer) -> None:
    """S-57: open streams close once the member is leaderless, and new streams are refused at once."""
    call = peer.watch.Watch(metadata=[("hasleader", "true")])
    other = peer.watch.Watch()
    for stream in (call, other):
        await stream.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")))
        assert (await peer.read(stream)).created
    peer.server.leader_id = 0
    peer.server.node.set_fitness(Fitness(Condition.LEADERLESS))
    assert await refused(call.read()) == errors.NO_LEADER
    again = peer.watch.Watch(metadata=[("hasleader", "true")])
    assert await refused(again.read()) == errors.NO_LEADER
    await peer.put(b"k")
    assert len((await peer.read(other)).events) == 1, "who did not ask goes on"


async def test_recovery_ends_the_refusals_before_the_next_verdict(peer: Peer) -> None:
    peer.server.node.set_fitness(Fitness(Condition.LEADERLESS))
    metadata = (("hasleader", "true"),)
    assert await refused(peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=metadata)) == errors.NO_LEADER
    peer.server.node._fitness = Fitness()
    await peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=metadata)


async def test_stalled_member_sends_every_kind_of_call_elsewhere(peer: Peer) -> None:
    watch = peer.watch.Watch()
    await watch.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")))
    await peer.read(watch)
    follow = peer.history.Follow(FollowRequest(key=b"k"))
    while not (await follow.read()).caught_up:
        pass
    peer.server.config.name = "m1"
    peer.server.node.set_fitness(Fitness(Condition.STALLED, "it is starting"))
    await peer.put(b"other")
    peer.server.node.set_fitness(Fitness())
    peer.server.node.set_fitness(Fitness(Condition.STALLED, "why"))

    stalled = errors.KvError(errors.Code.UNAVAILABLE, errors.NOT_APPLIED + "member m1 is stalled: why")
    for stream in (watch, follow, peer.watch.Watch(), peer.kv.RangeStream(pb.RangeRequest(key=b"k"))):
        assert await refused(stream.read()) == stalled
    assert await refused(peer.put(b"k")) == stalled
    assert await refused(peer.kv.Range(pb.RangeRequest(key=b"k"))) == stalled

    stale_read = pb.RangeRequest(key=b"k", serializable=True)
    assert (await peer.kv.Range(stale_read)).count == 0
    await peer.kv.Txn(pb.TxnRequest(success=[pb.RequestOp(request_range=stale_read)]))
    await peer.maintenance.Status(pb.StatusRequest())
    peer.server.node.set_fitness(Fitness(Condition.SLOW))
    await peer.put(b"k")


@pytest.mark.parametrize("condition", [Condition.SLOW, Condition.LEADERLESS])
async def test_caller_that_can_fail_over_is_diverted_in_every_condition(peer: Peer, condition: Condition) -> None:
    metadata = (("kvstore-failover", "true"),)
    watch = peer.watch.Watch(metadata=metadata)
    await watch.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")))
    await peer.read(watch)
    peer.server.config.name = "m1"
    peer.server.node.set_fitness(Fitness(condition))

    put = peer.kv.Put(pb.PutRequest(key=b"k"), metadata=metadata)
    follow = peer.history.Follow(FollowRequest(key=b"k"), metadata=metadata)
    for call in (watch, put, follow):
        assert (await call.trailing_metadata()).get_all(errors.REASON) == ["diverted"]
    await peer.put(b"k")


async def test_go_client_gets_the_error_at_which_it_repeats_a_write(peer: Peer) -> None:
    peer.server.node.set_fitness(Fitness())
    peer.server.node.set_fitness(Fitness(Condition.STALLED))
    error = await refused(peer.kv.Put(pb.PutRequest(key=b"k"), metadata=(("client-api-version", "3.7"),)))
    assert error == errors.KvError(errors.Code.UNAVAILABLE, "there is no connection available")


async def test_unary_calls_with_hasleader_fail_without_a_leader(peer: Peer) -> None:
    """Range and Status cover the two kinds of unary handler."""
    wanted = (("hasleader", "true"),)
    await peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=wanted)
    peer.server.leader_id = 0
    assert await refused(peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=wanted)) == errors.NO_LEADER
    assert await refused(peer.maintenance.Status(pb.StatusRequest(), metadata=wanted)) == errors.NO_LEADER
    await peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=(("hasleader", "false"),))
    assert list((await peer.maintenance.Status(pb.StatusRequest())).errors) == ["etcdserver: no leader"]


async def test_slow_watcher_does_not_delay_others_and_catches_up_later(peer: Peer) -> None:
    slow = peer.watch.Watch()
    quick = peer.watch.Watch()
    for stream in (slow, quick):
        await stream.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")))
        assert (await peer.read(stream)).created
    for n in range(100):
        await peer.put(b"k", b"%03d" % n + b"x" * 100_000)
        assert (await peer.read(quick)).events[0].kv.value.startswith(b"%03d" % n)
    assert peer.server.hub.unsynced_count == 1
    got: list[bytes] = []
    while len(got) < 100:
        got += [event.kv.value[:3] for event in (await peer.read(slow)).events]
    assert got == [b"%03d" % n for n in range(100)]
    while peer.server.hub.unsynced_count:
        await asyncio.sleep(0)


# Maintenance, cluster, history, and what is not served


async def test_status_reports_versions_raft_state_and_errors(peer: Peer) -> None:
    await peer.put(b"k")
    status = await peer.maintenance.Status(pb.StatusRequest())
    assert (status.header, status.version, status.storageVersion) == (header(2), "3.7.4", "3.7.0")
    assert (status.leader, status.raftTerm, status.raftIndex, status.raftAppliedIndex) == (0xA1, 5, 2, 2)
    assert list(status.errors) == []
    peer.server.leader_id = 0
    assert list((await peer.maintenance.Status(pb.StatusRequest())).errors) == ["etcdserver: no leader"]


async def test_hash_kv_hashes_the_store_at_the_given_revision(peer: Peer) -> None:
    for n in range(5):
        await peer.put(b"k", b"%d" % n)
    newest = await peer.maintenance.HashKV(pb.HashKVRequest())
    assert (newest.header, newest.hash_revision, newest.compact_revision) == (header(6), 6, -1)
    assert (await peer.maintenance.HashKV(pb.HashKVRequest(revision=6))).hash == newest.hash
    assert (await peer.maintenance.HashKV(pb.HashKVRequest(revision=3))).hash != newest.hash
    assert await refused(peer.maintenance.HashKV(pb.HashKVRequest(revision=7))) == errors.FUTURE_REVISION
    assert (await peer.maintenance.Hash(pb.HashRequest())).hash == newest.hash


async def test_maintenance_calls_respond_as_etcd_does(peer: Peer) -> None:
    assert await peer.maintenance.Alarm(pb.AlarmRequest()) == pb.AlarmResponse(header=header(1))
    assert await peer.maintenance.Defragment(pb.DefragmentRequest()) == pb.DefragmentResponse()
    assert await peer.maintenance.MoveLeader(pb.MoveLeaderRequest(targetID=9)) == pb.MoveLeaderResponse()
    assert peer.server.moved_to == [9]


async def test_member_add_and_update_require_valid_peer_urls(peer: Peer) -> None:
    for urls in ([], ["a:1"], ["http://a"], ["http://a:1", "http://b:1/"]):
        assert await refused(peer.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=urls))) == errors.MEMBER_BAD_URLS
        update = pb.MemberUpdateRequest(ID=0xA1, peerURLs=urls)
        assert await refused(peer.cluster.MemberUpdate(update)) == errors.MEMBER_BAD_URLS
        update.ID = 1
        assert await refused(peer.cluster.MemberUpdate(update)) == errors.MEMBER_NOT_FOUND, "said first"


async def test_member_list_has_no_revision(peer: Peer) -> None:
    members = await peer.cluster.MemberList(pb.MemberListRequest(linearizable=True))
    assert members.header == header(0)
    assert members.members[0].ID == 0xA1


async def test_history_returns_compacted_changes_with_their_metadata(peer: Peer) -> None:
    await peer.kv.Put(pb.PutRequest(key=b"k", value=b"1"), metadata=[("request-id", "order 7")])
    await peer.put(b"k", b"2")
    await peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"k"))
    await peer.kv.Compact(pb.CompactionRequest(revision=4))
    changes = [
        change
        async for response in peer.history.Read(history_pb2.ReadHistoryRequest(key=b"k"))
        for change in response.changes
    ]
    assert [(c.event.type, c.event.kv.value, c.event.kv.mod_revision) for c in changes] == [
        (0, b"1", 2),
        (0, b"2", 3),
        (1, b"", 4),
    ]
    assert changes[0].request_id == "order 7"
    assert [c.time for c in changes] == sorted(c.time for c in changes)
    assert changes[0].member == 0xA1
    assert await refused(anext(aiter(peer.history.Read(history_pb2.ReadHistoryRequest())))) == errors.KEY_NOT_PROVIDED


def test_version_constant_matches_pyproject() -> None:
    with (Path(__file__).parents[4] / "pyproject.toml").open("rb") as file:
        assert tomllib.load(file)["project"]["version"] == VERSION

"""Regression tests for past etcd bugs, and for behaviour that etcd's clients rely on implicitly.

TRAPS maps each case to its tests, in this file or elsewhere. The numbers are etcd's issue numbers. A test here fails if
a listed test is renamed or removed.
"""

import ast
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore import errors
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.rpc_pb2_grpc import KVStub, MaintenanceStub
from kvstore.store.state.mvcc.history.pruning import Compactor
from tests.kvstore.store.mvcc.watching import Watched
from tests.kvstore.store.state.support import State, state_hash
from tests.support.cluster import Cluster

HERE = "kvstore/test_traps.py"
TESTS = Path(__file__).parents[1]

TRAPS = {
    # Durability and consistency
    "#14370 a single member acknowledges before its fsync": [
        "e2e/faults/test_failures.py::test_acknowledged_writes_survive_when_a_single_member_dies",
        "raft/test_durability.py::test_failed_fsync_stops_the_node_before_it_acknowledges",
    ],
    "#13766 applied index and data out of step": [
        "kvstore/store/state/test_crash.py::test_applied_index_matches_the_data_after_a_crash_during_a_flush"
    ],
    "#18667 #21432 a range at a compacted revision inside a txn": [
        f"{HERE}::test_members_agree_on_a_txn_that_reads_a_compacted_revision"
    ],
    "#14571 members diverge by what is their own": [
        "kvstore/store/state/test_determinism.py::test_three_members_agree_at_every_index"
    ],
    "#17780 the revision goes down after a crash in a compaction": [
        "kvstore/store/state/test_crash.py::test_crash_during_compaction_keeps_the_visible_state_and_compaction_resumes"
    ],
    "#14685 a crash while it defragments": [f"{HERE}::test_acknowledged_writes_survive_a_kill_during_defragmentation"],
    "#18055 two snapshots asked for at once": [
        "kvstore/operations/backup/test_save.py::test_concurrent_snapshots_are_limited"
    ],
    "#20418 a stale read after a pause": [
        "e2e/faults/test_failures.py::test_paused_leader_serves_no_stale_read_after_it_resumes"
    ],
    # Watch
    "#15220 #17507 #20271 progress before all have everything": [
        "kvstore/store/mvcc/test_watch.py::test_progress_response_covers_all_watches_of_the_stream",
        "kvstore/store/mvcc/test_watch.py::test_no_periodic_progress_for_a_watcher_that_lacks_events",
    ],
    "#20221 progress for a watch of the future": [
        "kvstore/store/mvcc/test_watch.py::test_no_progress_while_a_watch_begins_in_the_future"
    ],
    "#15271 a watch goes back in time": [
        "e2e/storage/test_snapshots.py::test_paused_member_catches_up_by_snapshot_and_its_watch_continues",
        "kvstore/store/mvcc/test_watch_swap.py::test_progress_is_withheld_until_the_events_of_a_snapshot_are_delivered",
    ],
    "#17247 an event twice after a txn": [f"{HERE}::test_events_of_a_txn_are_delivered_exactly_once"],
    "#17529 events lost when it starves": [
        "kvstore/store/mvcc/test_watch.py::test_slow_watcher_overtaken_by_compaction_is_canceled_and_never_skips_events"
    ],
    "#18089 #19179 the delete at the compact revision": [
        "kvstore/store/mvcc/test_watch.py::test_the_delete_at_the_compaction_revision_is_seen"
    ],
    "all events of a revision in one response": [
        "kvstore/store/mvcc/test_watch.py::test_large_revision_is_fragmented_only_for_watches_that_request_it",
        f"{HERE}::test_events_of_a_txn_are_delivered_exactly_once",
    ],
    "created before events; events is field 11; progress by hand has id -1": [
        f"{HERE}::test_watch_responses_use_etcds_field_numbers_on_the_wire"
    ],
    "prev_kv is absent on a create": [
        "kvstore/store/mvcc/test_watch.py::test_prev_kv_is_from_the_previous_revision_if_a_txn_changes_a_key_twice"
    ],
    # Wire
    "one port: h2c, HTTP/1.1 and TLS": [
        "e2e/security/test_tls.py::test_grpc_port_also_serves_http_except_with_grpcio",
        "kvstore/rpc/test_http1.py::test_protocol_is_detected_when_the_first_bytes_arrive_one_by_one",
    ],
    "pings each five seconds are allowed": [
        "kvstore/rpc/test_implementations.py::test_idle_connections_may_ping_every_five_seconds"
    ],
    "max receive is max-request-bytes and 512 KiB": [f"{HERE}::test_request_size_limits_match_etcds"],
    "/version has digits only": [
        "kvstore/operations/gateway/test_gateway.py::test_health_version_and_debug_vars_are_served_and_other_paths_return_404"
    ],
    "int64 are JSON strings": [
        "kvstore/operations/gateway/test_json.py::test_response_is_serialized_with_base64_bytes_and_quoted_integers"
    ],
    "gateway errors have error, message and code": [
        "kvstore/operations/gateway/test_json.py::test_error_response_has_error_message_code_and_details"
    ],
    "an empty store is at revision 1, and no change is no revision": [
        "kvstore/store/mvcc/test_store.py::test_an_empty_store_is_at_revision_1_and_stays_there_without_changes"
    ],
    "headers of Cluster have no revision": [
        "kvstore/store/services/test_services.py::test_member_list_has_no_revision"
    ],
    "a snapshot is bbolt, with a SHA-256 behind it": [
        "kvstore/operations/backup/test_save.py::test_snapshot_is_streamed_in_etcds_format"
    ],
    "duplicate keys, also in the branch not taken": [
        "kvstore/store/state/test_checks.py::test_duplicate_keys_are_detected_in_either_txn_branch"
    ],
    "nested txns share the budget": [
        "kvstore/store/state/test_checks.py::test_txn_operation_limit_is_shared_with_nested_txns"
    ],
    "all is validated before anything is applied": [
        "kvstore/store/state/test_applier.py::test_refused_txn_changes_nothing"
    ],
    "#16028 a restored cluster uses no revision again": [
        "e2e/backups/test_snapshot_round_trip.py::test_restore_with_bump_revision_never_reuses_a_revision"
    ],
}


@pytest.mark.parametrize("trap", TRAPS)
def test_every_listed_test_exists(trap: str) -> None:
    for test in TRAPS[trap]:
        file, _, name = test.partition("::")
        tree = ast.parse((TESTS / file).read_text())
        names = {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
        assert name in names, f"{test} is not there"


async def test_members_agree_on_a_txn_that_reads_a_compacted_revision(tmp_path: Path) -> None:
    """The result must not depend on how much each member has physically removed or flushed."""
    members = [State(tmp_path / name) for name in "abc"]
    answers: list[list[Any]] = []
    for which, member in enumerate(members):
        for number in range(5):
            await member.put(b"k", b"%d" % number)
        await member.forget(4)
        if which == 1:
            await Compactor(member.store).run()
        if which == 2:
            await member.store.flush()
        answers.append([])
        for revision in (3, 4, 5, 99):
            ranged = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", revision=revision))
            written = pb.RequestOp(request_put=pb.PutRequest(key=b"done", value=b"%d" % revision))
            [answer] = await member.apply(pb.TxnRequest(success=[written, ranged]))
            answers[-1].append(answer if isinstance(answer, errors.KvError) else (answer.revision, answer.body))
    assert answers[0][0] == errors.COMPACTED
    assert answers[0][3] == errors.FUTURE_REVISION
    assert [isinstance(answer, tuple) for answer in answers[0]] == [False, True, True, False]
    assert answers[0] == answers[1] == answers[2]
    assert len({state_hash(member.store) for member in members}) == 1
    for member in members:
        member.close()


async def test_events_of_a_txn_are_delivered_exactly_once(tmp_path: Path) -> None:
    """This covers live watches, watches that catch up from memory or from the store, and watches that start later."""
    watched = Watched(tmp_path / "s")
    live = watched.client()
    live.create(b"k", b"l")
    nested = pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"k3"))])
    keys = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in (b"k1", b"k2")]
    await watched.put((b"k0", b""))
    await watched.apply(pb.TxnRequest(success=[*keys, pb.RequestOp(request_txn=nested)]))
    wanted = [(b"k0", 2), (b"k1", 3), (b"k2", 3), (b"k3", 3)]
    responses = live.take()
    assert [(event.kv.key, event.kv.mod_revision) for one in responses for event in one.events] == wanted
    assert [len(one.events) for one in responses] == [1, 3]
    for start, count in ((2, 4), (3, 3), (4, 0)):
        for anew in (False, True):
            if anew:
                watched.new_hub()
            late = watched.client()
            late.create(b"k", b"l", start_revision=start)
            await watched.sync()
            events = [(event.kv.key, event.kv.mod_revision) for one in late.take() for event in one.events]
            assert events == wanted[4 - count :]
    watched.close()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(1, tmp_path_factory.mktemp("one")) as running:
        yield running


@pytest.mark.slow
def test_request_size_limits_match_etcds(cluster: Cluster) -> None:
    """Above 1.5 MiB the member rejects a request as too large. Above 2 MiB the gRPC layer rejects it."""
    kv = cluster.kv()
    limit = 1536 * 1024
    assert kv.Put(pb.PutRequest(key=b"k", value=bytes(limit - 200))).header.revision
    for size, code, text in (
        (limit, grpc.StatusCode.INVALID_ARGUMENT, errors.REQUEST_TOO_LARGE.message),
        (limit + 512 * 1024 - 20, grpc.StatusCode.INVALID_ARGUMENT, errors.REQUEST_TOO_LARGE.message),
        (limit + 512 * 1024, grpc.StatusCode.RESOURCE_EXHAUSTED, "larger than max"),
    ):
        with pytest.raises(grpc.RpcError) as caught:
            kv.Put(pb.PutRequest(key=b"k", value=bytes(size)))
        error: Any = caught.value
        assert error.code() is code
        assert text in error.details()


@pytest.mark.slow
def test_watch_responses_use_etcds_field_numbers_on_the_wire(cluster: Cluster) -> None:
    """The test parses the raw tags, because a mistake in the generated classes would affect both ends alike."""
    with grpc.insecure_channel(cluster.members[0].target) as channel:
        revision = KVStub(channel).Put(pb.PutRequest(key=b"w", value=b"v")).header.revision
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"w", start_revision=revision))
        synced = threading.Event()
        end = threading.Event()

        def requests() -> Iterator[bytes]:
            yield create.SerializeToString()
            synced.wait()  # a progress request gets no response until the watch has caught up
            yield pb.WatchRequest(progress_request=pb.WatchProgressRequest()).SerializeToString()
            end.wait()

        call = channel.stream_stream("/etcdserverpb.Watch/Watch")
        responses = call(requests(), timeout=20)
        found = [fields_of(next(responses)) for _ in range(2)]
        synced.set()
        found.append(fields_of(next(responses)))
        end.set()
        responses.cancel()
    assert found[0] == {1, 3}, "created: header and created alone"
    assert found[1] == {1, 11}, "events"
    assert found[2] == {1, 2}, "progress: header and watch id"


def fields_of(message: bytes) -> set[int]:
    """Return the field numbers in an encoded message."""
    found = set()
    at = 0

    def varint() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = message[at]
            at += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    while at < len(message):
        tag = varint()
        found.add(tag >> 3)
        size = varint()
        if tag & 7 == 2:
            at += size
    return found


@pytest.mark.slow
def test_acknowledged_writes_survive_a_kill_during_defragmentation(tmp_path: Path) -> None:
    with Cluster(1, tmp_path) as running:
        [member] = running.members
        kv = running.kv()
        acknowledged = [kv.Put(pb.PutRequest(key=b"%03d" % n, value=bytes(10_000))).header.revision for n in range(200)]
        with grpc.insecure_channel(member.target) as channel:
            asked = [MaintenanceStub(channel).Defragment.future(pb.DefragmentRequest()) for _ in range(5)]
            member.kill()
            for one in asked:
                one.exception(20)
        member.start()
        member.wait_ready()
        found = running.kv().Range(pb.RangeRequest(key=b"0", range_end=b"9"))
        assert found.count == 200
        assert found.header.revision == acknowledged[-1]

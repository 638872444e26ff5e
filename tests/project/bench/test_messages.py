"""Tests that the generator's byte-level requests and response checks agree with the generated protobuf code."""

import pytest

from bench.messages import VALUE_BYTES, Keys
from bench.soak import KEYS, PREFIX, mixed
from bench.streams import after, events_in
from kvstore.pb import kv_pb2
from kvstore.pb import rpc_pb2 as pb


@pytest.mark.parametrize("size", [1, VALUE_BYTES, 64 << 10, 1 << 20])
def test_puts_use_new_keys_and_the_requested_value_size(size: int) -> None:
    keys = Keys()
    put = keys.put(size)
    found = [pb.PutRequest.FromString(put.message()) for _ in range(3)]
    assert [request.key for request in found] == [keys.key(number) for number in range(3)]
    assert {len(request.value) for request in found} == {size}
    assert put.writes == 1


def test_consecutive_puts_have_different_values() -> None:
    put = Keys().put()
    assert len({pb.PutRequest.FromString(put.message()).value for _ in range(4000)}) == 4000


def test_gets_read_only_keys_that_were_put() -> None:
    keys = Keys()
    put = keys.put()
    get = keys.get()
    written = {pb.PutRequest.FromString(put.message()).key for _ in range(5000)}
    requests = [pb.RangeRequest.FromString(get.message()) for _ in range(1000)]
    assert {request.key for request in requests} <= written
    assert not any(request.serializable for request in requests)
    assert get.right(pb.RangeResponse(kvs=[kv_pb2.KeyValue(value=b"v" * VALUE_BYTES)]).SerializeToString())
    assert not get.right(pb.RangeResponse(header=pb.ResponseHeader(revision=9)).SerializeToString())


@pytest.mark.parametrize("count", [0, 1, 7, 1000])
def test_events_in_a_watch_response_are_counted(count: int) -> None:
    header = pb.ResponseHeader(cluster_id=2**64 - 1, revision=2**40)
    response = pb.WatchResponse(header=header, watch_id=300)
    for number in range(count):
        response.events.add(kv=kv_pb2.KeyValue(key=b"k", value=b"Z" * number))
    assert events_in(response.SerializeToString()) == count


def test_after_returns_the_range_end_of_a_prefix() -> None:
    assert after(b"a/") == b"a0"


def test_soak_mixes_valid_puts_txns_and_reads() -> None:
    pick = mixed()
    kinds = set()
    reads = set()
    for _ in range(300):
        operation = pick()
        message = operation.message()
        if operation.path.endswith("Put"):
            key = pb.PutRequest.FromString(message).key
        elif operation.path.endswith("Txn"):
            request = pb.TxnRequest.FromString(message)
            key = request.compare[0].key
            assert (request.compare[0].result, request.compare[0].version) == (pb.Compare.GREATER, -1)
        else:
            asked = pb.RangeRequest.FromString(message)
            key = asked.key
            reads.add((asked.serializable, asked.limit))
        kinds.add(operation.path)
        assert 0 <= int(key.removeprefix(PREFIX)) < KEYS
    assert reads == {(False, 0), (True, 0), (False, 100)}
    assert len(kinds) == 3

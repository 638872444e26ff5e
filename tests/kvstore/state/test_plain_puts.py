"""The fast parsers for puts, which bypass protobuf, must agree with protobuf."""

import random
from collections import Counter
from unittest.mock import Mock

import pytest

from kvstore.mvcc import schema
from kvstore.mvcc.store import MvccStore
from kvstore.pb.command_pb2 import FeatureLevel, Request, RequestBatch
from kvstore.pb.rpc_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest
from kvstore.pb.tasks_pb2 import TaskCommand, TaskCompleteManyRequest, TaskCompleteRequest, TasksFeed
from kvstore.state.applier import Applier
from kvstore.state.apply.run_parser import runs_of, time_of
from kvstore.state.command import Op, encode_batch, encode_request
from kvstore.state.plain_puts import is_compare_and_set, is_plain_put
from raft.types import Entry

ACK = TaskCompleteManyRequest(is_ack=True, attempts=[TaskCompleteRequest(id="none", token=1)])
IDENTITIES = [("", 0)] * 3 + [("ann", 2), ("ann", 300), ("é" * 70, 2), ("", 2), ("ann", 0)]


def is_plain(put):
    return put.key and not (put.lease or put.prev_kv or put.ignore_value or put.ignore_lease)


def test_bytes_accepted_as_a_plain_put_parse_as_one_with_protobuf():
    rng = random.Random(1)
    passed = 0
    for _ in range(20_000):
        key = rng.randbytes(rng.choice([0, 1, 127, 128]))
        value = bytes(rng.choice([0, 1, 127, 128, 16_383, 16_384]))
        raw = bytearray(PutRequest(key=key, value=value, ignore_value=not rng.randrange(4)).SerializeToString())
        at = rng.choice([0, len(key) + 2, len(raw)]) + rng.randrange(3)
        raw[at : at + rng.randrange(2)] = rng.randbytes(rng.randrange(2))
        if is_plain_put(bytes(raw)):
            passed += 1
            assert is_plain(PutRequest.FromString(bytes(raw)))
    assert passed > 1000


def compare_and_set(key, value, mod_revision, gets):
    return TxnRequest(
        compare=[Compare(key=key, target=Compare.MOD, mod_revision=mod_revision)],
        success=[RequestOp(request_put=PutRequest(key=key, value=value))],
        failure=[RequestOp(request_range=RangeRequest(key=key))] if gets else [],
    )


def has_its_form(txn):
    [compare], [op] = txn.compare, txn.success
    return is_plain(op.request_put) and txn == compare_and_set(
        compare.key, op.request_put.value, compare.mod_revision, txn.failure
    )


@pytest.mark.parametrize("rounds", [8000, pytest.param(30_000, marks=pytest.mark.long)])
def test_bytes_accepted_as_a_compare_and_set_parse_as_one_with_protobuf(rounds):
    rng = random.Random(1)
    passed = 0
    for _ in range(rounds):
        key = rng.randbytes(rng.choice([0, 1, 1, 2, 128]))
        value = bytes(rng.choice([0, 1, 1, 128, 16_384]))
        raw = bytearray(
            compare_and_set(key, value, rng.choice([0, 1, 300, 2**60, -1]), rng.randrange(2)).SerializeToString()
        )
        for _ in range(rng.randint(1, 2)):
            at = rng.choice([rng.randrange(24), len(raw) - rng.randrange(10)])
            raw[at : at + rng.randrange(2)] = bytes(
                [rng.choice([rng.randrange(4), rng.randrange(256)])] * rng.randrange(2)
            )
        if is_compare_and_set(bytes(raw)):
            passed += 1
            assert has_its_form(TxnRequest.FromString(bytes(raw)))
    assert passed > rounds // 60


def batch_of(rng, sequences, most):
    requests = []
    member = 1
    who = rng.choice(IDENTITIES)
    for _ in range(rng.randint(1, most)):
        member = member if rng.randrange(most) else rng.choice([1, 2, 2**64 - 1])
        who = who if rng.randrange(5) else rng.choice(IDENTITIES)
        sequences[member] += rng.choice([1, 1, 200]) if rng.randrange(3 * most) else 0
        key = b"%d" % rng.randrange(50) * rng.choice([1, 1, 70])
        value = rng.randbytes(rng.choice([1, 1, 128, 5000]))
        op = Op.PUT
        request = PutRequest(key=key, value=value)
        if not rng.randrange(3):
            key = rng.choice([key, b"new%d" % rng.randrange(300)])
            op = Op.TXN
            request = compare_and_set(key, value * 4, rng.choice([0, rng.randrange(9)]), rng.randrange(2))
        elif not rng.randrange(8):
            op, request = rng.choice([(Op.ACK, ACK), (Op.TASK, TaskCommand(feed=TasksFeed(queue="none")))])
        requests.append(encode_request(op, request.SerializeToString(), member, 1, sequences[member], *who))
    return encode_batch(rng.getrandbits(60), requests)


def request_in(run, at):
    if at == len(run.keys):
        return run.trailing_request
    request = Request(member=run.member, boot=run.boot, sequence=run.sequences[at])
    request.user, request.auth_revision = run.who
    if condition := run.conditions.get(at):
        revision = Compare.FromString(condition.compare).mod_revision
        gets = condition.request().txn.failure
        request.txn.CopyFrom(compare_and_set(run.keys[at], run.values[at], revision, gets))
    else:
        request.put.CopyFrom(PutRequest(key=run.keys[at], value=run.values[at]))
    return request


@pytest.mark.parametrize("rounds", [8000, pytest.param(30_000, marks=pytest.mark.long)])
def test_fast_batch_parser_agrees_with_protobuf_even_on_corrupt_batches(rounds):
    rng = random.Random(1)
    read = 0
    for _ in range(rounds):
        raw = bytearray(batch_of(rng, Counter(), 3))
        at = rng.choice([rng.randrange(70), len(raw) - 1])
        raw[at : at + rng.choice([0, 1, 1])] = rng.randbytes(rng.choice([0, 1, 1]))
        if runs := runs_of(bytes(raw)):
            read += 1
            requests = [request_in(run, at) for run in runs for at in range(len(run.sequences))]
            assert RequestBatch.FromString(bytes(raw)) == RequestBatch(
                format=1, time=time_of(bytes(raw)), requests=requests
            )
    assert read > rounds // 10


async def test_fast_parser_and_protobuf_produce_the_same_rows_and_results(tmp_path, monkeypatch):
    rng = random.Random(1)
    sequences = Counter()
    batches = [batch_of(rng, sequences, rng.choice([1, 5, 5, 600])) for _ in range(60)]
    assert sum(bool(runs_of(one)) for one in batches) > 30
    level = FeatureLevel(level=schema.LEVEL_TRANSACTIONS).SerializeToString()
    batches.insert(20, encode_batch(1, [encode_request(Op.FEATURE_LEVEL, level, 3, 1, 1)]))
    found = []
    for name, reader in (("by hand", runs_of), ("by protobuf", lambda _: [])):
        monkeypatch.setattr("kvstore.state.apply.run_applier.runs_of", reader)
        store = MvccStore.open(tmp_path / name)
        sinks = Mock()
        entries = [Entry(index, 1, one) for index, one in enumerate([*batches, *batches[-5:]], 1)]
        await Applier(store, 1, 1, sinks).apply(entries)
        found.append((store.scan(b"\0", b"\xff").rest(), sinks.results.call_args_list))
        store.close()
    assert found[0] == found[1]

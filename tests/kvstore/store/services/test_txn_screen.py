"""A write that is too costly is refused before it is proposed."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore import errors
from kvstore.client.errors import ResponseDropped, from_status
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import tasks_pb2 as tasks
from kvstore.pb.tasks_pb2_grpc import TasksStub
from kvstore.store.state.mvcc import entry_cost
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.store.services.stubs import Peer, refused
from tests.support.channels import make_channel

ALL = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", range_end=b"l"))
PUT = pb.RequestOp(request_put=pb.PutRequest(key=b"done"))
EXISTS = pb.Compare(key=b"k", range_end=b"l", target=pb.Compare.VERSION, result=pb.Compare.GREATER)


@pytest.fixture
async def peer(tmp_path: Path) -> AsyncIterator[Peer]:
    """A member with 10 MB of values, and a memory budget that is too small for a response with all of them."""
    async with RunningMember(tmp_path / "state") as member, make_channel(member.url) as channel:
        member.server.store.responses.limit = 16 << 20
        found = Peer(member.server, channel)
        for number in range(10):
            await found.put(b"k%d" % number, b"x" * 1_000_000)
        yield found
        assert member.server.store.responses.used == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "txn", [pb.TxnRequest(success=[ALL, PUT]), pb.TxnRequest(compare=[EXISTS] * 128, success=[PUT])]
)
async def test_too_costly_txn_is_refused_and_changes_nothing(peer: Peer, txn: pb.TxnRequest) -> None:
    stub = TasksStub(peer.channel)
    complete = tasks.TaskCompleteRequest(id="t", txn=txn)
    for method, request in (
        (peer.kv.Txn, txn),
        (stub.Submit, tasks.TaskSubmitRequest(tasks=[tasks.Task(name="t")], txn=txn)),
        (stub.Complete, complete),
        (stub.CompleteMany, tasks.TaskCompleteManyRequest(attempts=[complete])),
    ):
        error = await refused(method(request))
        assert error.message.startswith(errors.NOT_APPLIED)
        assert not from_status(error.code, error.message, mutation=True).outcome_unknown
    assert peer.server.store.current_revision == 11


async def test_delete_is_refused_only_if_its_previous_values_exceed_the_memory_budget(peer: Peer) -> None:
    error = await refused(peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)))
    assert "--max-response-memory-bytes" in error.message
    half = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k", range_end=b"k5", prev_kv=True))
    response = await peer.kv.Txn(pb.TxnRequest(success=[half] * 128))
    assert len(response.responses[0].response_delete_range.prev_kvs) == 5


def test_client_reports_the_revision_of_a_write_whose_response_was_dropped() -> None:
    sent = errors.applied_without_response(42, entry_cost.RANGES_TOO_COSTLY)
    error = from_status(sent.code, sent.message, mutation=True)
    assert isinstance(error, ResponseDropped)
    assert (error.revision, error.outcome_unknown) == (42, True)

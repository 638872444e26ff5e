"""Tests RpcServer, the interface that services use, with each implementation and over a real socket."""

import asyncio
import logging
from typing import Any

import grpc
import grpc.aio
import pytest

from kvstore.errors import COMPACTED, STOPPED, Code, KvError
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.kvstore.rpc.ends import EOF, SECONDS, Ends, error_of, soon
from tests.kvstore.rpc.pairs import NATIVE
from tests.kvstore.rpc.services import LIMIT, Served
from tests.support.waiting import growing_timeouts, until


@pytest.fixture
async def served(ends: Ends) -> Served:
    served = Served(ends)
    await ends.start_rpc(served.server)
    served.channel = ends.rpc_channel()
    return served


@pytest.mark.also_tls
async def test_only_the_first_reply_to_a_call_is_sent(served: Served) -> None:
    assert await served.ask(b"hello") == b"hello"
    assert await served.ask(b"") == b""
    assert served.batches == [[b"hello"], [b""]]


async def test_an_error_keeps_its_code_and_text(served: Served) -> None:
    for message, error in ((b"fail", COMPACTED), (b"odd", KvError(Code.UNAVAILABLE, "é \n 100%"))):
        status = await error_of(served.ask(message))
        assert (status.code.value[0], status.details) == (error.code, error.message)


@pytest.mark.also_tls
async def test_concurrent_calls_all_get_their_responses(served: Served, ends: Ends) -> None:
    """The calls of one event loop turn reach the handler as one batch. With grpc.aio, a batch has only a few calls."""
    messages = [b"%d" % i for i in range(500)]
    assert await asyncio.gather(*[served.ask(message) for message in messages]) == messages
    assert sorted(message for batch in served.batches for message in batch) == sorted(messages)
    if ends.pair.server == NATIVE:
        assert len(served.batches) < 250, "what one read brought is one list"


async def test_call_exposes_its_metadata_deadline_and_peer(served: Served) -> None:
    asked = served.ask(b"hold", metadata=[("hasleader", "true"), ("some-bin", b"\x00\xff")], timeout=50)
    await until(lambda: served.held)
    [call] = served.held
    assert call.metadata["hasleader"] == "true"
    assert call.metadata["some-bin"] == b"\x00\xff"
    assert call.time_remaining is not None
    assert 0 < call.time_remaining < 51
    assert call.peer.startswith("ipv4:127.0.0.1:")
    assert not call.cancelled
    call.reply(b"done")
    assert await asked == b"done"
    without = served.ask(b"hold")
    await until(lambda: len(served.held) == 2)
    assert served.held[1].time_remaining is None
    served.held[1].reply(b"")
    await without


async def test_cancelled_call_is_marked_and_its_late_reply_is_dropped(served: Served) -> None:
    call = served.ask(b"hold")
    await until(lambda: served.held)
    call.cancel()
    await until(lambda: served.held[0].cancelled)
    served.held[0].reply(b"late")
    assert await served.ask(b"next") == b"next"


async def test_a_call_whose_deadline_passes_is_cancelled(served: Served) -> None:
    for timeout in growing_timeouts():
        assert (await error_of(served.ask(b"hold", timeout=timeout))).code is grpc.StatusCode.DEADLINE_EXCEEDED
        if served.held:
            break
    await until(lambda: served.held[0].cancelled)
    served.held[0].fail(COMPACTED)
    assert await served.ask(b"next") == b"next"


async def test_exception_in_a_handler_fails_the_call_with_internal(
    served: Served, capfd: pytest.CaptureFixture[str]
) -> None:
    status = await error_of(served.ask(b"boom"))
    assert status.code is grpc.StatusCode.INTERNAL
    assert "internal error" in (status.details or "")
    status = await error_of(rpc_pb2_grpc.ClusterStub(served.channel).MemberAdd(rpc_pb2.MemberAddRequest()))
    assert status.code is grpc.StatusCode.INTERNAL


@pytest.mark.also_tls
async def test_a_message_over_the_limit_is_refused_before_it_is_read(served: Served) -> None:
    assert len(await served.ask(b"x" * LIMIT)) == LIMIT
    status = await error_of(served.ask(b"x" * (LIMIT + 1)))
    assert status.code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert f"({LIMIT + 1} vs. {LIMIT})" in (status.details or "")
    assert len(served.batches) == 1
    stream = served.chat()
    await stream.write(b"y" * LIMIT)
    assert len(await stream.read()) == LIMIT
    await stream.write(b"y" * (LIMIT + 1))
    assert (await error_of(stream.read())).code is grpc.StatusCode.RESOURCE_EXHAUSTED
    await soon(served.opened[0].is_closed.wait())


@pytest.mark.also_tls
async def test_generated_servicer_errors_map_to_statuses(served: Served, caplog: pytest.LogCaptureFixture) -> None:
    """A KvError becomes its status. Malformed requests and unknown methods get a status too, and log no traceback."""
    stub = rpc_pb2_grpc.ClusterStub(served.channel)

    async def said(call: Any) -> tuple[int, str | None]:
        status = await error_of(call)
        return status.code.value[0], status.details

    def unary(path: str, message: bytes) -> Any:
        return served.channel.unary_unary(path)(message)

    with caplog.at_level(logging.DEBUG):
        assert (await stub.MemberList(rpc_pb2.MemberListRequest())).members[0].ID == 7
        linearizable = rpc_pb2.MemberListRequest(linearizable=True)
        assert await said(stub.MemberList(linearizable)) == (COMPACTED.code, COMPACTED.message)
        assert await said(unary("/etcdserverpb.Cluster/MemberList", b"\xff\xff")) == (
            *(Code.INTERNAL, "grpc: error unmarshalling request: malformed message"),
        )
        assert await said(stub.MemberPromote(rpc_pb2.MemberPromoteRequest())) == (
            *(Code.UNIMPLEMENTED, "/etcdserverpb.Cluster/MemberPromote is not served by this version"),
        )
        assert await said(unary("/etcdserverpb.Cluster/Nope", b"")) == (
            *(Code.UNIMPLEMENTED, "unknown method Nope for service etcdserverpb.Cluster"),
        )
        assert await said(unary("/t.T/Nope", b"")) == (Code.UNIMPLEMENTED, "unknown method Nope for service t.T")
        assert await said(unary("/x.Y/Nope", b"")) == (Code.UNIMPLEMENTED, "unknown service x.Y")
        status = await error_of(stub.MemberRemove(rpc_pb2.MemberRemoveRequest(ID=5)))
        assert (status.code, status.details) == (grpc.StatusCode.NOT_FOUND, "no such member")
        assert ("x-id", "5") in status.trailing
    assert "Traceback" not in caplog.text


async def test_generated_servicers_can_stream(served: Served) -> None:
    snapshot = rpc_pb2_grpc.MaintenanceStub(served.channel).Snapshot(rpc_pb2.SnapshotRequest())
    assert [(await snapshot.read()).remaining_bytes for _ in range(5)] == list(range(5))
    status = await error_of(snapshot.read())
    assert (status.code.value[0], status.details) == (COMPACTED.code, COMPACTED.message)
    requests = [rpc_pb2.LeaseKeepAliveRequest(ID=number) for number in range(10)]
    kept = rpc_pb2_grpc.LeaseStub(served.channel).LeaseKeepAlive(iter(requests))
    assert [answer.TTL async for answer in kept] == list(range(1, 11))


@pytest.mark.also_tls
async def test_stream_echoes_in_order_and_closes_after_a_half_close(served: Served) -> None:
    call = served.chat()
    messages = [b"%d" % i for i in range(200)]
    for message in messages:
        await call.write(message)
    await call.done_writing()
    assert [message async for message in call] == [*messages, b"goodbye"]
    assert await call.code() is grpc.StatusCode.OK
    [handler] = served.opened
    await soon(handler.is_closed.wait())
    assert (handler.got, handler.half_closed_count) == (messages, 1)


async def test_stream_exposes_its_metadata_and_peer(served: Served) -> None:
    call = served.channel.stream_stream("/t.T/Chat")(metadata=[("hasleader", "true")])
    await call.write(b"a")
    await call.read()
    [handler] = served.opened
    assert handler.stream.metadata["hasleader"] == "true"
    assert handler.stream.peer.startswith("ipv4:127.0.0.1:")
    call.cancel()
    await soon(handler.is_closed.wait())


async def test_stream_error_follows_the_queued_messages(served: Served) -> None:
    call = served.chat()
    await call.write(b"error")
    assert [await call.read() for _ in range(50)] == [b"last"] * 50
    status = await error_of(call.read())
    assert (status.code, status.details) == (grpc.StatusCode.OUT_OF_RANGE, COMPACTED.message)
    await soon(served.opened[0].is_closed.wait())


async def test_stream_can_fail_before_its_first_message(served: Served) -> None:
    call = served.chat()
    await call.write(b"refuse")
    status = await error_of(call.read())
    assert (status.code, status.details) == (grpc.StatusCode.OUT_OF_RANGE, COMPACTED.message)
    await soon(served.opened[0].is_closed.wait())


async def test_exception_in_a_stream_handler_fails_the_stream_with_internal(served: Served) -> None:
    call = served.chat()
    await call.write(b"boom")
    assert (await error_of(call.read())).code is grpc.StatusCode.INTERNAL
    await soon(served.opened[0].is_closed.wait())


@pytest.mark.also_tls
async def test_queued_bytes_grow_while_the_client_does_not_read(served: Served) -> None:
    call = served.chat()
    await call.write(b"one")
    assert await call.read() == b"one"
    [handler] = served.opened
    await call.write(b"flood")
    # A client that does not read receives at most its window. grpcio's window grows to 4 MiB or more by itself.
    await until(lambda: handler.stream.queued_bytes > 1_000_000)
    before = handler.drained_count
    for _ in range(100):
        assert len(await call.read()) == 65536
    await until(lambda: not handler.stream.queued_bytes)
    await until(lambda: handler.drained_count > before)
    await call.write(b"two")
    assert await call.read() == b"two"


async def test_drained_is_called_once_each_time_the_queue_empties(served: Served) -> None:
    call = served.chat()
    for number in range(1, 6):
        await call.write(b"x")
        assert await call.read() == b"x"
        await until(lambda number=number: served.opened[0].drained_count == number)


async def test_client_cancellation_closes_the_stream_handler(served: Served, caplog: pytest.LogCaptureFixture) -> None:
    calls = [served.chat() for _ in range(20)]
    for call in calls:
        await call.write(b"x")
        await call.read()
        call.cancel()
    for handler in served.opened:
        await soon(handler.is_closed.wait())
        handler.stream.send([b"to nobody"])
        handler.stream.close()
        assert handler.stream.queued_bytes == 0
    assert len(served.opened) == 20
    assert "Traceback" not in caplog.text


async def test_stop_fails_calls_that_outlast_the_grace_period(served: Served, ends: Ends) -> None:
    call = served.ask(b"hold")
    await until(lambda: bool(served.held))
    await asyncio.wait_for(served.server.stop(0.05), SECONDS)
    status = await error_of(call)
    assert status.code is grpc.StatusCode.UNAVAILABLE
    if ends.pair.server == NATIVE:
        assert status.details == STOPPED.message


async def test_stop_closes_streams_without_waiting_for_them(served: Served, caplog: pytest.LogCaptureFixture) -> None:
    call = served.chat()
    await call.write(b"x")
    await call.read()
    await asyncio.wait_for(served.server.stop(1000), SECONDS)
    await soon(served.opened[0].is_closed.wait())
    status = await error_of(call.read())
    assert (status.code, status.details) == (grpc.StatusCode.UNAVAILABLE, STOPPED.message)
    assert "Traceback" not in caplog.text


@pytest.mark.also_tls
async def test_stop_lets_calls_in_flight_finish(served: Served) -> None:
    asked = served.ask(b"hold")
    await until(lambda: served.held)
    stopping = asyncio.ensure_future(served.server.stop(1000))
    await asyncio.sleep(0)
    served.held[0].reply(b"done")
    assert await soon(asked) == b"done"
    await soon(stopping)
    assert (await error_of(served.ask(b"late"))).code is grpc.StatusCode.UNAVAILABLE


async def test_refusal_hook_rejects_every_kind_of_call(served: Served) -> None:
    """The server consults `refusal` for each batch of calls, each stream and each call to a generated servicer."""
    asked: list[str] = []

    def refusal(method: str) -> KvError | None:
        asked.append(method)
        return KvError(Code.UNAVAILABLE, f"not now: {method}")

    assert await served.ask(b"before") == b"before"
    served.server.refusal = refusal
    stub = rpc_pb2_grpc.ClusterStub(served.channel)
    calls = {
        "/t.T/Echo": served.ask(b"x"),
        "/t.T/Chat": served.chat().read(),
        "/etcdserverpb.Cluster/MemberList": stub.MemberList(rpc_pb2.MemberListRequest()),
    }
    for path, call in calls.items():
        status = await error_of(call)
        assert (status.code, status.details) == (grpc.StatusCode.UNAVAILABLE, f"not now: {path}")
    assert set(asked) == set(calls)
    assert served.batches == [[b"before"]]
    assert not served.opened
    served.server.refusal = lambda method: None
    assert await served.ask(b"after") == b"after"


async def test_stuck_stream_does_not_block_other_calls_on_its_connection(served: Served) -> None:
    stuck = served.chat()
    await stuck.write(b"flood")
    assert len(await stuck.read()) == 65536
    for number in range(50):
        assert await served.ask(b"%d" % number, timeout=SECONDS) == b"%d" % number
    other = served.chat()
    await other.write(b"hello")
    assert await other.read() == b"hello"
    await other.done_writing()
    assert [await other.read(), await other.read()] == [b"goodbye", EOF]

"""Tests which requests the client retries after a failure, by counting the requests that fake members receive."""

import asyncio
import select
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import pytest

from kvstore.client import Client, errors, txn
from kvstore.client.calls import hedge
from kvstore.client.errors import ClientError
from kvstore.errors import Code
from kvstore.pb.tasks_pb2 import (
    Task,
    TaskCompleteManyResponse,
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskCompletion,
)
from tests.kvstore.client.fake import FakeMember, die, hang, refuse
from tests.support.clock import skip_ahead
from tests.support.ports import free_ports
from tests.support.waiting import until

UNAVAILABLE = refuse(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out")

Call = Callable[[Client], Awaitable[Any]]
MUTATIONS: dict[str, Call] = {
    "put": lambda c: c.put("k", "v"),
    "delete": lambda c: c.delete("k"),
    "txn": lambda c: c.txn(then=[txn.get("k"), txn.txn(otherwise=[txn.put("k", "v")])]),
    "compact": lambda c: c.compact(5),
}
READS: dict[str, Call] = {
    "get": lambda c: c.get("k"),
    "serializable": lambda c: c.get("k", serializable=True),
    "txn": lambda c: c.txn([txn.version("k").equals(0)], [txn.get("k")], [txn.txn(then=[txn.get("j")])]),
}


@pytest.mark.parametrize("call", MUTATIONS.values(), ids=MUTATIONS)
@pytest.mark.parametrize("script", [die, UNAVAILABLE], ids=["connection lost", "unavailable"])
async def test_mutation_without_an_idempotency_key_is_not_resent_once_it_has_arrived(call: Call, script: Any) -> None:
    async with FakeMember(script) as first, FakeMember() as second, Client([first.url, second.url]) as client:
        with pytest.raises(errors.Unavailable) as caught:
            await call(client)
        assert caught.value.outcome_unknown
        assert not isinstance(caught.value, errors.NotConnected)
        assert (len(first.arrived), len(second.arrived)) == (1, 0)
        # The next call goes to the other member.
        await client.put("k", "v")
        assert (len(first.arrived), len(second.arrived)) == (1, 1)


@pytest.mark.parametrize("call", READS.values(), ids=READS)
@pytest.mark.parametrize("script", [die, UNAVAILABLE], ids=["connection lost", "unavailable"])
async def test_failed_read_is_retried_at_another_member(call: Call, script: Any) -> None:
    async with FakeMember(script) as first, FakeMember() as second, Client([first.url, second.url]) as client:
        await call(client)
        assert (len(first.arrived), len(second.arrived)) == (1, 1)


async def test_task_submission_is_retried_at_another_member() -> None:
    async with FakeMember(die) as first, FakeMember() as second, Client([first.url, second.url]) as client:
        await client.tasks.submit([Task()])
        assert first.arrived == second.arrived


@pytest.mark.parametrize("script", [hang, refuse(grpc.StatusCode.FAILED_PRECONDITION, "no")], ids=["silent", "no"])
async def test_submit_outcome_is_unknown_after_a_lost_response(script: Any) -> None:
    async with FakeMember(die) as first, FakeMember(script) as second, Client([first.url, second.url]) as client:
        submitting = asyncio.create_task(client.tasks.submit([Task()], timeout=1000))
        await until(lambda: first.arrived and second.arrived)
        if script is hang:
            skip_ahead(1000)
        with pytest.raises(ClientError) as caught:
            await submitting
        assert caught.value.outcome_unknown
    async with FakeMember(refuse(grpc.StatusCode.FAILED_PRECONDITION, "no")) as only, Client([only.url]) as client:
        with pytest.raises(ClientError) as caught:
            await client.tasks.submit([Task()])
        assert not caught.value.outcome_unknown


@pytest.mark.parametrize("is_refused", [False, True])
async def test_concurrent_completions_are_batched_into_one_request(is_refused: bool) -> None:
    """A completion is resent alone if the member rejects it, or the whole batch."""

    async def member(_: FakeMember, request: Any, context: Any) -> Any:
        done = TaskCompleteResponse(completed=True)
        if isinstance(request, TaskCompleteRequest):
            return done
        if is_refused:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "kvstore: a malformed request")
        refused = TaskCompletion(code=Code.UNAVAILABLE, error="etcdserver: leader changed")
        found = [refused if one.token == 2 else TaskCompletion(response=done) for one in request.attempts]
        return TaskCompleteManyResponse(attempts=found)

    async with FakeMember(member) as only, Client([only.url]) as client:
        found = await asyncio.gather(*[client.tasks.complete("t", token) for token in (1, 2, 3)])
        assert all(one.completed for one in found)
        together, *alone = only.arrived
        assert [one.token for one in together.attempts] == [1, 2, 3]
        assert sorted(one.token for one in alone) == ([1, 2, 3] if is_refused else [2])


async def test_read_fails_over_from_an_unresponsive_member() -> None:
    async with FakeMember(hang) as first, FakeMember() as second:
        async with Client([first.url, second.url], timeout=30, dial_timeout=30) as client:
            reading = asyncio.create_task(client.get("k"))
            await until(lambda: first.arrived)
            skip_ahead(hedge.ATTEMPT_SECONDS)
            await reading
        assert (len(first.arrived), len(second.arrived)) == (1, 1)


async def test_mutation_without_a_response_fails_at_its_deadline() -> None:
    async with FakeMember(hang) as first, FakeMember() as second, Client([first.url, second.url]) as client:
        putting = asyncio.create_task(client.put("k", "v", timeout=1000))
        await until(lambda: first.arrived)
        skip_ahead(1000)
        with pytest.raises(errors.DeadlineExceeded) as caught:
            await putting
        assert caught.value.outcome_unknown
        assert (len(first.arrived), len(second.arrived)) == (1, 0)


@pytest.mark.parametrize("call", MUTATIONS.values(), ids=MUTATIONS)
async def test_mutation_fails_over_if_the_connection_is_refused(call: Call) -> None:
    [port] = free_ports(1)
    async with FakeMember() as second, Client([f"127.0.0.1:{port}", second.url]) as client:
        await call(client)
        assert len(second.arrived) == 1


async def test_mutation_fails_over_if_the_connection_closes_before_the_handshake() -> None:
    """The server closes each connection before HTTP/2 has begun, so no request can have been sent."""

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    listener = await asyncio.start_server(hang_up, "127.0.0.1", 0)
    url = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    async with listener, FakeMember() as second, Client([url, second.url]) as client:
        await client.put("k", "v")
        assert len(second.arrived) == 1


async def test_mutation_fails_over_if_the_connection_is_never_accepted() -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen(0)
        url = f"127.0.0.1:{silent.getsockname()[1]}"
        async with FakeMember() as second, Client([url, second.url], dial_timeout=1000) as client:
            putting = asyncio.create_task(client.put("k", "v", timeout=2000))
            await until(lambda: select.select([silent], [], [], 0)[0], "the client's connection")
            skip_ahead(500)  # a member gets half of the time
            await putting
            assert len(second.arrived) == 1


async def test_call_raises_not_connected_if_no_member_is_reachable() -> None:
    urls = [f"127.0.0.1:{port}" for port in free_ports(2)]
    async with Client(urls, dial_timeout=0.3) as client:
        for call in (client.put("k", "v"), client.get("k")):
            with pytest.raises(errors.NotConnected) as caught:
                await call
            assert not caught.value.outcome_unknown


async def test_call_waits_for_a_member_that_starts_late() -> None:
    async with FakeMember() as second:
        [port] = free_ports(1)
        async with Client([f"127.0.0.1:{port}"], timeout=5.0, dial_timeout=5.0) as client:
            put = asyncio.create_task(client.put("k", "v"))
            await asyncio.sleep(0.1)
            late = FakeMember()
            late.server.add_insecure_port(f"127.0.0.1:{port}")
            async with late:
                await put
                assert (len(late.arrived), len(second.arrived)) == (1, 0)


@pytest.mark.parametrize(
    ("code", "text", "expected", "unknown"),
    [
        (11, "etcdserver: mvcc: required revision has been compacted", errors.Compacted, False),
        (11, "etcdserver: mvcc: required revision is a future revision", errors.FutureRevision, False),
        (3, "etcdserver: request is too large", errors.RequestTooLarge, False),
        (3, "etcdserver: key is not provided", errors.InvalidRequest, False),
        (3, "etcdserver: key not found", errors.KeyNotFound, False),
        (5, "etcdserver: requested lease not found", errors.LeaseNotFound, False),
        (8, "etcdserver: mvcc: database space exceeded", errors.NoSpace, False),
        (8, "etcdserver: too many requests", errors.Overloaded, False),
        # gRPC also reports this if the response is too large to receive, in which case the request was applied.
        (8, "Received message larger than max", ClientError, True),
        (8, "grpc: received message larger than max (3000000000 vs. 2147483647)", ClientError, True),
        (8, "grpc: trying to send message larger than max (3000000 vs. 2097152)", ClientError, True),
        (8, "grpc: received message larger than max (3000000 vs. 2097152)", errors.RequestTooLarge, False),
        (8, "SERVER: Received message larger than max (3000000 vs. 2097152)", errors.RequestTooLarge, False),
        (8, "CLIENT: Received message larger than max (5000000 vs. 4194304)", ClientError, True),
        (12, "unknown method", errors.Unimplemented, False),
        (14, "etcdserver: leader changed", errors.Unavailable, True),
        (2, "", ClientError, True),
        (13, "", ClientError, True),
    ],
)
async def test_each_grpc_status_maps_to_its_error_class(
    code: int, text: str, expected: type[ClientError], unknown: bool
) -> None:
    status = next(status for status in grpc.StatusCode if status.value[0] == code)
    async with FakeMember(refuse(status, text)) as member, Client([member.url]) as client:
        with pytest.raises(ClientError) as caught:
            await client.put("k", "v")
        assert type(caught.value) is expected
        assert (caught.value.code, caught.value.message) == (code, text)
        assert caught.value.outcome_unknown is unknown
        assert len(member.arrived) == 1


async def test_an_empty_list_of_endpoints_is_refused() -> None:
    with pytest.raises(ValueError, match="at least one endpoint"):
        Client([])


async def test_endpoints_can_be_a_comma_separated_string() -> None:
    async with FakeMember(die) as first, FakeMember() as second, Client(f"{first.url}, {second.url}") as client:
        await client.get("k")
        assert (len(first.arrived), len(second.arrived)) == (1, 1)

"""How calls and streams leave a member that is not fit or that hangs, directly and through a load balancer."""

import asyncio
from collections import defaultdict
from itertools import count, cycle
from unittest.mock import Mock

import grpc
import pytest

from kvstore.client import Client, errors
from kvstore.client.calls import hedge
from kvstore.client.calls.attempts import RetriedCall
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.failover.budget import HEDGED_CALLS_MAX
from kvstore.client.calls.failover.diversions import DIVERSIONS_MAX, MAY_FAIL_OVER
from kvstore.client.calls.failover.silence import EARLY_GIVE_UPS_MAX, POLL_SECONDS, SilenceTimer
from kvstore.client.calls.statuses import to_client_error
from kvstore.client.errors import Unavailable
from kvstore.common.idempotency import RETENTION_MS
from kvstore.common.levels import FLOOR
from kvstore.errors import DIVERTED, NOT_SUPPORTED_FOR_LEARNER, REASON
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from kvstore.pb.peer_pb2 import FeaturesResponse
from kvstore.pb.tasks_pb2 import Task, TaskGetResponse
from tests.kvstore.client.fake import FakeMember, answer, hang, refuse
from tests.kvstore.client.keyed_member import Member
from tests.support.ports import free_ports
from tests.support.waiting import until

HUNG = 9
PATIENT = {"timeout": 3600, "dial_timeout": 3600}
CALLS = {
    "put": lambda client: client.put("key", "value"),
    "get": lambda client: client.get("key"),
    "range": lambda client: client.get("key", prefix=True),
    "submit": lambda client: client.tasks.submit([Task(name="job")]),
}


async def slow(member, request, context):
    if MAY_FAIL_OVER in context.invocation_metadata():
        await context.abort(grpc.StatusCode.UNAVAILABLE, DIVERTED + "m1 is slow: fsync takes 600 ms")
    return await answer(member, request, context)


class Balancer(FakeMember, rpc_pb2_grpc.AuthServicer):
    """Responds as each of the members in turn, for each kind of request by itself, since grpcio may reorder them."""

    def __init__(self, *member_ids):
        super().__init__(self._respond)
        self._member_ids = defaultdict(lambda: cycle(member_ids))
        rpc_pb2_grpc.add_AuthServicer_to_server(self, self.server)

    async def _route(self, response, is_probe=False):
        response.header.member_id = next(self._member_ids[type(response), is_probe])
        if response.header.member_id == HUNG:
            await asyncio.Event().wait()
        return response

    async def _respond(self, member, request, context):
        return await self._route(await answer(member, request, context))

    async def Features(self, request, context):
        return await self._route(FeaturesResponse(level=FLOOR, retention_ms=RETENTION_MS), request.linearizable)

    async def Authenticate(self, request, context):
        return await self._route(rpc_pb2.AuthenticateResponse(token="token"))


@pytest.mark.parametrize("call", CALLS)
async def test_call_leaves_a_slow_member_and_skips_an_unreachable_one(call, monkeypatch):
    monkeypatch.setattr("kvstore.client.calls.failover.diversions.CONNECT_SECONDS", 60)
    [unused] = free_ports(1)
    async with (
        FakeMember(slow) as first,
        FakeMember() as second,
        Client([first.url, f"127.0.0.1:{unused}", second.url], **PATIENT) as client,
    ):
        await CALLS[call](client)
        assert second.arrived


async def test_slow_member_serves_a_client_that_knows_no_other():
    async with FakeMember(slow) as only, Client(only.url, **PATIENT) as client:
        for _ in range(3):
            await client.put("key", "value")
        assert len(only.arrived) == DIVERSIONS_MAX + 3


async def test_client_returns_to_a_slow_member_if_the_next_is_unreachable():
    [unused] = free_ports(1)
    async with FakeMember(slow) as first, Client([first.url, f"127.0.0.1:{unused}"], **PATIENT) as client:
        await client.put("key", "value")
        assert len(first.arrived) == 2


async def test_read_fails_over_from_a_learner():
    script = refuse(grpc.StatusCode.FAILED_PRECONDITION, NOT_SUPPORTED_FOR_LEARNER.message)
    async with FakeMember(script) as learner, FakeMember() as voter, Client([learner.url, voter.url]) as client:
        await client.get("key", prefix=True, timeout=60)
        assert voter.arrived


async def test_call_that_ends_at_a_learner_reports_the_outage_of_the_voters(monkeypatch):
    outage = refuse(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
    refusal = refuse(grpc.StatusCode.FAILED_PRECONDITION, NOT_SUPPORTED_FOR_LEARNER.message)
    async with FakeMember(outage) as voter, FakeMember(refusal) as learner:
        monkeypatch.setattr(RetriedCall, "_seconds_left", property(lambda _: 0 if learner.arrived else 3600))
        async with Client([voter.url, learner.url], **PATIENT) as client:
            with pytest.raises(Unavailable):
                await client.get("key", prefix=True)
        assert learner.arrived


@pytest.mark.parametrize(("call", "user"), [("put", ""), ("range", ""), ("submit", ""), ("get", "root")])
async def test_calls_pass_a_hung_member_behind_a_load_balancer(call, user, monkeypatch):
    monkeypatch.setattr("kvstore.client.calls.failover.hangs.MEMORY_SECONDS", 3600)
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 0.05)
    async with Balancer(HUNG, 1, 2) as balancer, Client(balancer.url, user=user, password=user, **PATIENT) as client:
        await CALLS[call](client)
        await until(client._pool.probe_for_alternative)
        monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 3600)
        for _ in range(6):
            await CALLS[call](client)


@pytest.mark.parametrize("is_other_silent", [False, True])
async def test_refusal_of_a_pair_is_certain_only_if_both_copies_get_it(is_other_silent, monkeypatch):
    async def respond(*call):
        return await next(scripts)(*call)

    denied = refuse(grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")
    scripts = iter([denied, hang if is_other_silent else denied])
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 3600)
    monkeypatch.setattr("kvstore.client.calls.failover.balancer.PAIR_SECONDS", 0.01 if is_other_silent else 60)
    async with Member(respond) as proxy, Client(proxy.url, **PATIENT) as client:
        client._pool.preferred.balancer.is_present = True
        client._pool.preferred.balancer.has_hung_member = lambda: True
        with pytest.raises(errors.PermissionDenied) as caught:
            await CALLS["submit"](client)
        assert caught.value.outcome_unknown is is_other_silent


async def test_call_is_not_hedged_at_a_single_member(monkeypatch):
    monkeypatch.setattr("kvstore.client.calls.failover.balancer.PROBES", 20)
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 0.05)
    async with Balancer(HUNG, *[1] * 100) as member, Client(member.url, **PATIENT) as client:
        reading = asyncio.create_task(client.get("key"))
        await until(lambda: member.arrived and not client._pool.may_have_alternative)
        assert len(member.arrived) == 1
        reading.cancel()


async def test_call_is_not_hedged_through_a_load_balancer_if_all_members_are_slow(monkeypatch):
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 0.05)
    monkeypatch.setattr("kvstore.client.calls.failover.hangs.ROUND_SECONDS", 3600)
    async with Balancer(HUNG) as proxy, Client(proxy.url, **PATIENT) as client:
        balancer = client._pool.preferred.balancer
        balancer.is_present = True
        reading = asyncio.create_task(client.get("key"))
        await until(lambda: proxy.arrived and balancer._detector._probed_at > 0 and not balancer._detector._rounds)
        assert not balancer.has_hung_member()
        assert len(proxy.arrived) == 1
        reading.cancel()


@pytest.mark.parametrize("call", ["range", "submit"])
async def test_call_with_a_long_timeout_does_not_wait_for_half_of_it_at_a_hung_member(call, monkeypatch):
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 0.05)
    async with Balancer(HUNG) as first, Balancer(1) as second, Client([first.url, second.url], **PATIENT) as client:
        await CALLS[call](client)
        assert len(second.arrived) == 1


async def test_streamed_read_leaves_a_member_whose_login_hangs_for_longer_than_the_dial_timeout(monkeypatch):
    async def stream(member, request, context):
        yield rpc_pb2.RangeStreamResponse()

    monkeypatch.setattr(Balancer, "RangeStream", stream)
    monkeypatch.setattr("kvstore.client.calls.attempts.LOGIN_SECONDS", 0.2)
    options = {"user": "root", "password": "secret", "timeout": 3600, "dial_timeout": 0.05}
    async with Balancer(HUNG) as first, Balancer(1) as second, Client([first.url, second.url], **options) as client:
        for endpoint in client._pool.endpoints:
            await endpoint.channel.channel_ready()
        assert [kv async for kv in client.get_stream("key")] == []


async def test_wait_for_a_task_may_use_its_whole_timeout_at_a_healthy_member(monkeypatch):
    deadlines = []

    async def get(member, request, context):
        deadlines.append(context.time_remaining())
        return TaskGetResponse()

    monkeypatch.setattr(FakeMember, "Get", get)
    async with FakeMember() as first, FakeMember() as second, Client([first.url, second.url], **PATIENT) as client:
        for _ in range(2):  # the second call takes the fast path
            await client.tasks.get("id", wait=True)
    assert min(deadlines) > 0.75 * PATIENT["timeout"]


def seconds_until_given_up(silence, has_heartbeat=False):
    silence.begin()
    if has_heartbeat:
        silence.note_heartbeat()
    return POLL_SECONDS * next(polls for polls in count(1) if silence.poll())


@pytest.mark.parametrize(("urls", "seconds"), [("a:1,b:1", 2.5), ("a:1", 15)])
async def test_stream_gives_up_early_only_if_there_is_another_member(urls, seconds):
    pool = EndpointPool(urls, None)
    pool.probe_for_hang = Mock(return_value=False)
    silence = SilenceTimer(pool)
    assert [seconds_until_given_up(silence, has_heartbeat=True) for _ in range(2)] == [seconds, 2 * seconds]


@pytest.mark.parametrize("has_failed", [False, True])
async def test_reopened_stream_without_a_response_looks_for_a_balancer(has_failed):
    pool = EndpointPool("a:1", None)
    probe = pool.preferred.balancer.probe = Mock()
    if has_failed:
        pool.failed(pool.preferred)
    assert not SilenceTimer(pool).poll()
    assert probe.called == has_failed


async def test_new_streams_get_only_a_moment_while_a_member_hangs_behind_a_balancer():
    pool = EndpointPool("a:1,b:1", None)
    pool.preferred.balancer.has_hung_member = lambda: True
    pool.probe_for_hang = Mock(return_value=False)
    silence = SilenceTimer(pool)
    waits = [seconds_until_given_up(silence) for _ in range(EARLY_GIVE_UPS_MAX + 2)]
    assert waits == [*[POLL_SECONDS] * EARLY_GIVE_UPS_MAX, 2.5, 5]


@pytest.mark.parametrize(
    ("code", "text", "reason", "expected"),
    [
        ("INTERNAL", "a text of a proxy that nobody has seen yet", "", errors.Unavailable),
        ("INTERNAL", "a text of a later release", "other", errors.ClientError),
        ("INTERNAL", "etcdserver: internal error", "", errors.ClientError),
        ("UNKNOWN", "Received http2 header with status: 413", "", errors.ClientError),
        ("PERMISSION_DENIED", "RBAC: access denied", "", errors.PermissionDenied),
        ("RESOURCE_EXHAUSTED", "a text of a later release", "quota-exceeded", errors.QuotaExceeded),
    ],
)
def test_end_of_a_stream(code, text, reason, expected):
    trailers = grpc.aio.Metadata((REASON, reason)) if reason else grpc.aio.Metadata()
    failure = grpc.aio.AioRpcError(grpc.StatusCode[code], grpc.aio.Metadata(), trailers, text)
    assert type(to_client_error(failure, "a:1", mutation=False, is_stream=True)) is expected


async def test_only_a_few_slow_calls_are_hedged_at_a_time(monkeypatch):
    async def respond_later(*call):
        await may_respond.wait()
        return await answer(*call)

    may_respond = asyncio.Event()
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 0.05)
    async with (
        FakeMember(hang) as first,
        FakeMember(respond_later) as second,
        Client([first.url, second.url], **PATIENT) as client,
    ):
        client._pool.probe_for_hang = Mock(return_value=False)
        reads = asyncio.gather(*[client.get("key") for _ in range(3 * HEDGED_CALLS_MAX)])
        await until(
            lambda: (
                client._pool.probe_for_hang.call_count > 4 * HEDGED_CALLS_MAX
                and len(second.arrived) >= HEDGED_CALLS_MAX
            )
        )
        assert len(second.arrived) == HEDGED_CALLS_MAX
        may_respond.set()
        await reads

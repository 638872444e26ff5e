"""Tests retries of writes with idempotency keys, and the handling of rate limits, against scripted members."""

import asyncio
import time
from typing import Any

import pytest

from kvstore import errors as table
from kvstore.client import errors
from kvstore.client.calls import hedge, keyed_write
from kvstore.common.idempotency import KEY_OUT_OF_TIME
from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.client.fake import Script, answer, die, hang
from tests.kvstore.client.keyed_member import LEADER_CHANGED, Member, connect, fail
from tests.support.clock import skip_ahead
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def short_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyed_write, "RETRY_SECONDS_MAX", 0.01)


@pytest.fixture
def quick_hedges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 0.05)


async def error_of(call: Any) -> errors.ClientError:
    with pytest.raises(errors.ClientError) as caught:
        await call
    return caught.value


@pytest.mark.parametrize("script", [die, LEADER_CHANGED, hang], ids=["killed", "leader changed", "paused"])
async def test_write_fails_over_with_the_same_idempotency_key(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 100.0)  # an early hedge could win before the first attempt is sent
    async with Member(script) as first, Member() as second, connect(first, second) as client:
        putting = asyncio.create_task(client.put("k", "v", timeout=1000))
        await until(lambda: first.keys, "the first attempt")
        if script is hang:
            skip_ahead(100)
        await putting
        assert (first.arrived[0], first.keys[0]) == (second.arrived[0], second.keys[0])
        assert first.keys[0].startswith("@00100000")


async def test_concurrent_first_writes_share_one_query() -> None:
    async with Member() as member, connect(member) as client:
        await asyncio.gather(*(client.put(f"k{number}", "v") for number in range(20)))
        assert member.queries == 1
        assert len(set(member.keys)) == 20


async def test_closing_the_client_fails_the_writes_that_wait_for_a_query() -> None:
    async with Member() as member, connect(member) as client:
        await client.get("k")
        writes = asyncio.gather(*(client.put("k", "v") for _ in range(5)), return_exceptions=True)
        await asyncio.sleep(0)
        await client.close()
        assert [(type(error), error.outcome_unknown) for error in await writes] == [(errors.Unavailable, False)] * 5


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.usefixtures("quick_hedges")
async def test_a_get_does_not_wait_for_a_paused_member(is_connected: bool) -> None:
    async with Member(*[answer] * is_connected, hang) as first, Member() as second, connect(first, second) as client:
        for _ in range(1 + is_connected):
            await client.get("k", timeout=3600)
        assert second.arrived
        await until(lambda: not first.open_calls, "the end of the slow attempt")


@pytest.mark.parametrize("script", [die, LEADER_CHANGED, hang], ids=["killed", "leader changed", "paused"])
async def test_write_on_an_established_connection_keeps_its_key_on_failover(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Member(answer, script) as first, Member() as second, connect(first, second) as client:
        await client.put("k", "v")
        monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 0.05)
        await client.put("k", "w", timeout=3600)
        # The first member gets further attempts if the second is slow to respond.
        await until(lambda: len(first.keys) >= 2 and not first.open_calls, "the end of the first attempt")
        assert first.keys[0] != second.keys[-1]
        assert set(first.keys[1:]) == {second.keys[-1]}


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.parametrize("script", [LEADER_CHANGED, hang], ids=["leader changed", "paused"])
@pytest.mark.usefixtures("quick_hedges")
async def test_idempotent_write_has_a_key_from_its_first_attempt(script: Script, retry_writes: bool) -> None:
    async with Member(script) as first, Member(script, answer) as second, Member() as third:
        async with connect(first, second, third, retry_writes=retry_writes) as client:
            await client.tasks.submit([Task(name="job")])
        [key] = {*first.keys, *second.keys, *third.keys}
        assert key is not None


@pytest.mark.parametrize("is_connected", [False, True])
async def test_idempotent_write_without_a_key_is_not_hedged(is_connected: bool) -> None:
    first = Member(*[answer] * is_connected, hang)
    async with first, Member() as second, connect(first, second, timeout=1000) as client:
        first.features.retention_ms = second.features.retention_ms = 0
        client._pool.probe_for_hang = lambda *_: True
        if is_connected:
            await client.put("k", "v")
        submitting = asyncio.create_task(client.tasks.submit([Task(name="job")]))
        await until(lambda: len(first.arrived) > is_connected)
        skip_ahead(100)
        await client.get("k")  # this later call is hedged
        assert len(second.arrived) == 1
        skip_ahead(400)
        await submitting


async def test_idempotent_write_is_not_reported_as_refused_after_an_internal_error() -> None:
    async with (
        Member(fail(KvError(table.Code.INTERNAL, "kvstore: internal error"))) as member,
        connect(member) as client,
    ):
        assert (await error_of(client.tasks.submit([Task(name="job")]))).outcome_unknown


async def test_write_waits_until_the_proxy_has_a_route() -> None:
    no_route = fail(KvError(table.Code.UNIMPLEMENTED, ""))
    async with Member(no_route, answer) as proxy, connect(proxy, retry_writes=False) as client:
        await client.put("k", "v")


async def test_each_write_has_its_own_key_and_features_are_queried_once() -> None:
    async with Member() as member, connect(member) as client:
        for _ in range(3):
            await client.put("k", "v")
        await client.get("k")
        assert len(set(member.keys[:3]) - {None}) == 3
        assert (member.keys[3], member.queries) == (None, 1)


@pytest.mark.usefixtures("quick_hedges")
async def test_slow_attempt_can_still_succeed_and_no_member_has_two_attempts_open() -> None:
    release = asyncio.Event()

    async def slow(*arguments: Any) -> Any:
        await release.wait()
        return await answer(*arguments)

    first = Member(slow)
    second = Member(hang)
    third = Member(LEADER_CHANGED)
    async with first, second, third, connect(first, second, third) as client:
        put = asyncio.create_task(client.put("k", "v"))
        await until(lambda: len(third.arrived) > 3, "retries at the third member")
        release.set()
        await put
        assert len(first.arrived) == 1
        assert len(second.arrived) == 1
        await until(lambda: not second.open_calls, "the end of the other attempt")


@pytest.mark.usefixtures("quick_hedges")
async def test_write_is_retried_at_a_follower_while_the_partitioned_leader_hangs() -> None:
    async def forwarded(*arguments: Any) -> Any:
        await leader.arrival.wait()
        await LEADER_CHANGED(*arguments)

    async with Member(forwarded, answer) as follower, Member(hang) as leader, connect(follower, leader) as client:
        await client.put("k", "v", timeout=10)
        assert (len(follower.arrived), len(leader.arrived)) == (2, 1)


@pytest.mark.usefixtures("quick_hedges")
async def test_a_cancelled_write_is_not_retried_in_the_background() -> None:
    async with Member(hang) as first, Member(hang) as second, connect(first, second) as client:
        put = asyncio.create_task(client.put("k", "v"))
        await until(lambda: first.arrived and second.arrived, "both attempts")
        put.cancel()
        await until(lambda: not first.open_calls + second.open_calls, "the end of all attempts")
        assert put.cancelled()


@pytest.mark.parametrize("script", [LEADER_CHANGED, hang, die], ids=["no leader", "paused", "killed"])
async def test_without_a_majority_the_outcome_is_unknown_at_the_deadline(script: Script) -> None:
    async with Member(answer, script) as first, Member(script) as second, connect(first, second) as client:
        await client.put("k", "v")
        putting = asyncio.create_task(client.put("k", "v", timeout=1000))
        await until(lambda: len(first.arrived) > 1)
        skip_ahead(900)
        await until(lambda: second.arrived)
        assert not putting.done()
        skip_ahead(100)
        error = await error_of(putting)
        assert error.outcome_unknown
        assert isinstance(error, errors.Unavailable)
        assert not isinstance(error, errors.NotConnected)


@pytest.mark.parametrize(
    ("refusal", "is_unknown"),
    [
        (table.LEASE_NOT_FOUND, False),
        (table.PERMISSION_DENIED, True),
        (table.USER_EMPTY, True),
        (table.NO_SPACE, True),
        (table.quota_exceeded("full"), True),
        (table.rate_limited("too many", 60_000), True),
        (KEY_OUT_OF_TIME, True),
    ],
    ids=str,
)
async def test_outcome_stays_unknown_unless_the_retry_fails_with_a_recorded_error(
    refusal: KvError, is_unknown: bool
) -> None:
    async with Member(LEADER_CHANGED, fail(refusal)) as member, connect(member) as client:
        error = await error_of(client.put("k", "v"))
        assert (error.message, error.outcome_unknown, len(member.arrived)) == (refusal.message, is_unknown, 2)


@pytest.mark.parametrize("refusal", [table.TOO_MANY_REQUESTS, table.NOT_SUPPORTED_FOR_LEARNER], ids=str)
async def test_transient_rejection_is_retried_only_if_an_earlier_attempt_is_in_doubt(refusal: KvError) -> None:
    async with Member(fail(refusal), LEADER_CHANGED, fail(refusal), answer) as member, connect(member) as client:
        assert not (await error_of(client.put("k", "v"))).outcome_unknown
        await client.put("k", "v")


async def test_write_fails_over_from_a_learner_to_a_voter() -> None:
    async with Member(fail(table.NOT_SUPPORTED_FOR_LEARNER)) as learner, Member() as voter:
        async with connect(learner, voter) as client:
            await client.put("k", "v")
        assert (len(learner.arrived), len(voter.arrived)) == (1, 1)


async def test_write_is_not_repeated_if_it_was_applied_but_its_response_was_dropped() -> None:
    applied = table.applied_without_response(7, table.RESPONSE_DROPPED)
    async with Member(fail(applied)) as member, connect(member) as client:
        assert (await error_of(client.put("k", "v"))).revision == 7
        assert len(member.arrived) == 1


@pytest.mark.usefixtures("quick_hedges")
async def test_dropped_response_of_a_repeat_ends_the_wait_for_a_slow_member() -> None:
    applied = table.applied_without_response(7, table.RESPONSE_DROPPED)
    async with Member(hang) as first, Member(fail(applied)) as second, connect(first, second) as client:
        error = await error_of(client.put("k", "v", timeout=3600))
        assert (type(error), error.revision) == (errors.ResponseDropped, 7)


async def test_key_with_a_wrong_timestamp_is_replaced_if_nothing_was_applied() -> None:
    async with Member(answer, fail(KEY_OUT_OF_TIME), answer) as member, connect(member) as client:
        await client.put("k", "v")
        member.features.log_time_ms *= 2
        await client.put("k", "v")
        assert [key[:5] for key in member.keys] == ["@0010", "@0010", "@0020"]


async def test_idempotent_write_that_outlasts_its_key_raises() -> None:
    async def long_outage(member: Member, *arguments: Any) -> None:
        member.features.log_time_ms *= 2
        await LEADER_CHANGED(member, *arguments)

    async with Member(long_outage, fail(KEY_OUT_OF_TIME), answer) as member, connect(member) as client:
        error = await error_of(client.tasks.submit([Task(name="job")]))
        assert isinstance(error, errors.IdempotencyKeyExpired)
        assert error.outcome_unknown
        assert len(set(member.keys)) == 1


@pytest.mark.parametrize(("level", "retry_writes"), [(2, True), (3, False)])
async def test_write_is_sent_once_if_retries_are_unsupported_or_disabled(level: int, retry_writes: bool) -> None:
    async with Member(LEADER_CHANGED, level=level) as first, Member() as second:
        async with connect(first, second, retry_writes=retry_writes) as client:
            assert (await error_of(client.put("k", "v"))).outcome_unknown
        assert (first.keys, second.keys) == ([None], [])


async def test_call_without_idempotency_support_is_sent_once() -> None:
    async with Member(LEADER_CHANGED) as member, connect(member) as client:
        assert (await error_of(client.member_add(["http://127.0.0.1:1"]))).outcome_unknown
        assert member.keys == [None]


@pytest.mark.parametrize("other", [{"level": 2}, {"cluster_id": 2}], ids=["older", "restored"])
async def test_write_is_not_retried_at_an_older_or_restored_cluster(
    other: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 30)  # so that the first member gets the write, however slow it is
    async with Member(die) as first, Member(**other) as second, connect(first, second) as client:
        putting = asyncio.create_task(client.put("k", "v", timeout=1000))
        await until(lambda: putting.done() or second.queries > 1)  # the client has rejected the first response
        skip_ahead(1000)
        assert (await error_of(putting)).outcome_unknown
        assert second.queries
        assert not second.arrived


async def test_idempotency_key_stays_the_same_after_a_token_refresh() -> None:
    async with Member(LEADER_CHANGED, fail(table.INVALID_AUTH_TOKEN), answer) as member:
        async with connect(member, user="ann", password="secret") as client:
            await client.put("k", "v")
        assert (member.tokens, len(set(member.keys))) == (["token0", "token0", "token2"], 1)


@pytest.mark.usefixtures("quick_hedges")
async def test_a_login_at_a_partitioned_member_does_not_hold_up_the_write() -> None:
    first = Member(answer, fail(table.INVALID_AUTH_TOKEN))
    second = Member()
    async with first, second, connect(first, second, user="ann", password="secret") as client:
        await client.put("k", "v")
        first.logins.append(hang)
        await client.put("k", "v")


async def test_a_write_is_not_repeated_as_another_user() -> None:
    """Idempotency keys are scoped to a user, and here authentication is enabled between the two attempts."""
    async with Member(LEADER_CHANGED, fail(table.USER_EMPTY), answer) as member:
        member.logins.append(fail(table.AUTH_NOT_ENABLED))
        async with connect(member, user="ann", password="secret") as client:
            assert (await error_of(client.put("k", "v"))).outcome_unknown
        assert member.tokens == [None, None]


@pytest.mark.parametrize("call", ["get", "put"])
@pytest.mark.parametrize("level", [2, 3])
async def test_rate_limited_call_waits_and_retries_at_the_same_member(call: str, level: int) -> None:
    limited = fail(table.rate_limited("too many", 50))
    async with Member(limited, answer, level=level) as first, Member() as second, connect(first, second) as client:
        started = time.monotonic()
        await getattr(client, call)("k")
        assert time.monotonic() - started >= 0.049
        assert (len(first.arrived), len(second.arrived)) == (2, 0)


async def test_full_quota_and_rate_limit_beyond_the_deadline_raise_immediately() -> None:
    refusals = fail(table.rate_limited("too many", 60_000)), fail(table.quota_exceeded("full"))
    async with Member(*refusals) as member, connect(member) as client:
        limited = await error_of(client.put("k", "v"))
        full = await error_of(client.put("k", "v"))
        assert (type(limited), limited.retry_after, limited.outcome_unknown) == (errors.RateLimited, 60, False)
        assert (type(full), full.outcome_unknown, len(member.arrived)) == (errors.QuotaExceeded, False, 2)

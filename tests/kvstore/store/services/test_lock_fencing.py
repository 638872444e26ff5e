"""Tests the orders in which two Lock or Campaign calls with one lease, and their cleanup, can reach the log."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.store.services.lock_queue import Queue, Waiters
from kvstore.store.services.loopback import InnerClient
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

HOLDER, CALLER, RIVAL = 1, 2, 3  # leases


class Anonymous:
    """The ServicerContext of a caller without credentials."""

    invocation_metadata = list
    peer = str
    auth_context = dict


class Call:
    """A call at a member that stalls after `prompt_txns` txns, until `recover`."""

    def __init__(self, client: InnerClient, lease: int, prompt_txns: int = 100) -> None:
        self._client = client
        self._prompt_txns = prompt_txns
        self._recovered = asyncio.Event()
        self._waiters = Waiters()
        self._is_blocked = False
        self.range = client.range
        self.has_lock = asyncio.create_task(self._lock(lease))

    async def _lock(self, lease: int) -> bool:
        queue = Queue(self._waiters, cast(InnerClient, self), b"a")
        self.header = await queue.wait_first(await queue.join(lease, None))
        return self.header is not None

    async def txn(self, request: pb.TxnRequest) -> pb.TxnResponse:
        self._prompt_txns -= 1
        if self._prompt_txns < 0:
            self._is_blocked = True
            await self._recovered.wait()
        return await self._client.txn(request)

    def watch(self, request: pb.WatchCreateRequest) -> Any:
        self._is_blocked = True
        return self._client.watch(request)

    async def blocked(self) -> Call:
        await until(lambda: self._is_blocked)
        return self

    async def abandoned(self) -> Call:
        await self.blocked()
        self.has_lock.cancel()
        await asyncio.wait([self.has_lock])
        return self

    async def recover(self) -> None:
        self._recovered.set()
        await self._waiters._background.stop(60)


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[InnerClient]:
    """A client of a member at which HOLDER has the lock."""
    async with RunningMember(tmp_path) as member:
        client = InnerClient(member.local, Anonymous())
        for lease in (HOLDER, CALLER, RIVAL):
            await client.lease_grant(pb.LeaseGrantRequest(ID=lease, TTL=300))
        assert await Call(client, HOLDER).has_lock
        yield client


async def unlock(client: InnerClient, lease: int) -> None:
    await client.delete_range(pb.DeleteRangeRequest(key=b"a/%x" % lease))


async def queued(client: InnerClient, revision: int = 0) -> list[int]:
    response = await client.range(pb.RangeRequest(key=b"a/", range_end=b"a0", sort_target="CREATE", revision=revision))
    return [kv.lease for kv in response.kvs]


late_txn = pytest.mark.parametrize("prompt_txns", [0, 1], ids=["late join", "late cleanup"])


@late_txn
async def test_repeat_keeps_its_lock(client: InnerClient, prompt_txns: int) -> None:
    first = await Call(client, CALLER, prompt_txns).abandoned()
    await unlock(client, HOLDER)
    assert await Call(client, CALLER).has_lock
    await first.recover()
    assert await queued(client) == [CALLER]


@late_txn
async def test_repeat_keeps_its_position_until_it_is_cancelled(client: InnerClient, prompt_txns: int) -> None:
    first = await Call(client, CALLER, prompt_txns).abandoned()
    repeat = await Call(client, CALLER).blocked()
    await first.recover()
    assert await queued(client) == [HOLDER, CALLER]
    await repeat.abandoned()
    await repeat.recover()
    assert await queued(client) == [HOLDER]


@late_txn
async def test_no_key_is_left_if_the_repeat_has_unlocked(client: InnerClient, prompt_txns: int) -> None:
    first = await Call(client, CALLER, prompt_txns).abandoned()
    await unlock(client, HOLDER)
    assert await Call(client, CALLER).has_lock
    await unlock(client, CALLER)
    await first.recover()
    assert await queued(client) == []


@pytest.mark.parametrize("prompt_txns", [0, 1, 2], ids=["late join", "late adoption", "late cleanup"])
async def test_abandoned_second_call_leaves_the_lock_of_the_first(client: InnerClient, prompt_txns: int) -> None:
    first = await Call(client, CALLER).blocked()
    second = await Call(client, CALLER, prompt_txns).abandoned()
    await unlock(client, HOLDER)
    assert await first.has_lock
    await second.recover()
    assert await queued(client) == [CALLER]


async def test_repeat_joins_again_if_the_key_is_withdrawn_before_its_adoption(client: InnerClient) -> None:
    first = await Call(client, CALLER, prompt_txns=1).abandoned()
    await unlock(client, HOLDER)
    repeat = await Call(client, CALLER, prompt_txns=1).blocked()
    await first.recover()
    await repeat.recover()
    assert await repeat.has_lock
    assert await queued(client) == [CALLER]


async def test_waiting_call_does_not_take_a_newer_key_of_its_lease_for_its_own(client: InnerClient) -> None:
    first = await Call(client, CALLER).blocked()
    rival = await Call(client, RIVAL).blocked()
    await unlock(client, CALLER)
    second = await Call(client, CALLER).blocked()
    await unlock(client, HOLDER)
    assert await rival.has_lock
    assert not await first.has_lock
    await unlock(client, RIVAL)
    assert await second.has_lock


async def test_no_key_is_left_if_its_turn_comes_after_both_calls_were_abandoned(client: InnerClient) -> None:
    first = await Call(client, CALLER, prompt_txns=1).abandoned()
    repeat = await Call(client, CALLER, prompt_txns=2).abandoned()
    await unlock(client, HOLDER)
    await first.recover()
    await repeat.recover()
    assert await queued(client) == []


async def test_repeat_returns_a_revision_at_which_it_holds_the_lock(client: InnerClient) -> None:
    first = await Call(client, CALLER, prompt_txns=1).abandoned()
    repeat = await Call(client, CALLER, prompt_txns=1).blocked()
    await unlock(client, HOLDER)
    await repeat.recover()
    assert await repeat.has_lock
    assert repeat.header
    await first.recover()
    assert await queued(client, repeat.header.revision) == [CALLER]

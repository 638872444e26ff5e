"""Tests leases on three members: any member serves them, and they survive leader changes and restarts."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvstore.client import Client, KeepAlive
from kvstore.client.errors import NotFound
from kvstore.pb.command_pb2 import LeaseRevoke
from kvstore.store.state.command import Op
from tests.kvstore.store.live import Live, LiveMember
from tests.support.waiting import until

LEASES = 100
PART = 25
TTL = 10  # much longer than an election, so a lease expires only if it is not renewed


@pytest.fixture
async def live(tmp_path: Path) -> AsyncIterator[Live]:
    async with Live(tmp_path, 3) as live:
        yield live


def client(*members: LiveMember) -> Client:
    return Client([member.url.removeprefix("http://") for member in members], timeout=20)


async def test_every_member_serves_leases(live: Live) -> None:
    await live.leader()
    async with client(*live.running) as any_member:
        lease = (await any_member.lease_grant(60)).id
        await any_member.put("k", "v", lease=lease)
        for member in live.running:
            async with client(member) as one:
                assert (await one.lease_keep_alive_once(lease)).ttl == 60
                found = await one.lease_time_to_live(lease, keys=True)
                assert (found.granted_ttl, found.keys) == (60, (b"k",))
                assert found.header.member_id == member.id
                assert (await one.lease_time_to_live(lease + 1)).ttl == -1
                with pytest.raises(NotFound):
                    await one.lease_keep_alive_once(lease + 1)
        await any_member.lease_revoke(lease)
        for member in live.running:
            async with client(member) as one:
                assert (await one.lease_time_to_live(lease)).ttl == -1
                with pytest.raises(NotFound):
                    await one.lease_keep_alive_once(lease)


@pytest.mark.slow
async def test_leases_survive_leader_changes(tmp_path: Path) -> None:
    """After a leadership transfer and a leader crash, renewed leases remain and all others expire."""
    async with Live(tmp_path, 3, heartbeat_interval=100, election_timeout=1000) as live:
        await through_two_leader_changes(live)


async def through_two_leader_changes(live: Live) -> None:
    async with client(*live.running) as user, AsyncExitStack() as stack:
        leases: list[int] = []
        kept: list[KeepAlive] = []
        while len(leases) < LEASES:
            new = [lease.id for lease in await asyncio.gather(*[user.lease_grant(TTL) for _ in range(PART)])]
            puts = [user.put(f"k{at:05}", lease=lease) for at, lease in enumerate(new, len(leases))]
            await asyncio.gather(*puts)
            kept += await asyncio.gather(*[stack.enter_async_context(user.lease_keep_alive(lease)) for lease in new])
            leases += new
        await (await live.leader()).server.leadership.move_to((await live.follower()).id)
        renewals = [one.renewals for one in kept]
        await until(lambda: all(one.renewals > before for one, before in zip(kept, renewals, strict=True)), "renewals")
        await (await live.leader()).stop()
        await until(lambda: any(member.leads for member in live.running), "another leader")
        leader = next(member for member in live.running if member.leads)
        renewals = [one.renewals for one in kept]
        await until(lambda: all(one.renewals > before for one, before in zip(kept, renewals, strict=True)), "renewals")
        assert leader.server.store.current_revision == LEASES + 1, "a lease was lost in a leader change"
        for one in kept[LEASES // 2 :]:
            one.close()
        del kept[LEASES // 2 :]
        renewals = [one.renewals for one in kept]
        await until(lambda: len(leader.server.leases.lessor) == LEASES // 2, "the others end")
        await until(lambda: all(one.renewals > before for one, before in zip(kept, renewals, strict=True)), "renewals")
        assert not any(one.is_lost for one in kept)
        found = await user.get("k", prefix=True, keys_only=True)
        assert [kv.key for kv in found.kvs] == [f"k{at:05}".encode() for at in range(LEASES // 2)]


async def test_remaining_ttl_stays_valid_during_leader_changes(live: Live) -> None:
    """S-59: the remaining TTL is never negative or above the granted TTL, and the lease never disappears."""
    async with client(*live.running) as user:
        lease = (await user.lease_grant(60)).id
        moving = True

        async def ask() -> int:
            asked = 0
            while moving:
                assert 0 <= (await user.lease_time_to_live(lease)).ttl <= 60
                assert (await user.lease_keep_alive_once(lease)).ttl == 60
                asked += 1
            return asked

        asking = [asyncio.create_task(ask()) for _ in range(3)]
        for _ in range(4):
            await (await live.leader()).server.leadership.move_to((await live.follower()).id)
        moving = False
        assert sum(await asyncio.gather(*asking)) > 0


async def test_revocation_proposed_by_a_deposed_leader_has_no_effect(live: Live) -> None:
    """S-58: a leader stalls with a list of expired leases, and proposes their revocation after it was deposed."""
    old = await live.leader()
    term = old.server.replica.raft_term
    async with client(*live.running) as user:
        lease = (await user.lease_grant(60)).id
        await user.put("k", lease=lease)
        await old.server.leadership.move_to((await live.follower()).id)
        await live.leader()
        revoke = LeaseRevoke(ids=[lease], term=term)
        await old.server.replica.propose_one(Op.LEASE_REVOKE, revoke.SerializeToString())
        assert (await user.get("k")).value == b""
        assert (await user.lease_keep_alive_once(lease)).ttl == 60
        assert not old.server.leases.lessor.term


@pytest.mark.slow
async def test_restarted_members_know_all_leases(live: Live) -> None:
    await live.leader()
    async with client(*live.running) as user:
        ids = {(await user.lease_grant(60)).id for _ in range(200)}
    await asyncio.gather(*[member.stop() for member in live.running])
    for member in live.members.values():
        live.members[member.config.name] = LiveMember(member.config)
    await asyncio.gather(*[member.start() for member in live.members.values()])
    await live.leader()
    assert all(set(member.server.leases.lessor.ids()) == ids for member in live.running)


async def test_keep_alive_detects_a_revoked_lease(live: Live) -> None:
    await live.leader()
    async with client(*live.running) as user:
        lease = (await user.lease_grant(2)).id
        async with user.lease_keep_alive(lease) as kept:
            await user.lease_revoke(lease)
            await asyncio.wait_for(kept.lost(), 20)
            assert [renewal async for renewal in kept] == []
        with pytest.raises(NotFound):
            async with user.lease_keep_alive(lease):
                pass


async def test_lease_requests_wait_while_the_leader_loads_leases_from_a_snapshot(live: Live) -> None:
    leader = await live.leader()
    leases = leader.server.leases
    may_load = asyncio.Event()

    async def reload_slowly() -> None:
        leases.lessor.clear()
        await may_load.wait()
        await leases.load()

    async with client(leader) as one:
        lease = (await one.lease_grant(60)).id
        leases._loader._reload = asyncio.create_task(reload_slowly())
        asked = asyncio.gather(one.lease_keep_alive_once(lease), one.lease_time_to_live(lease))
        await asyncio.wait([asked], timeout=0.5)  # gives a premature response time to arrive
        may_load.set()
        renewed, found = await asked
    assert (renewed.ttl, found.granted_ttl) == (60, 60)


@pytest.mark.slow
@pytest.mark.plain_only("it replaces a function that compiled code calls directly")
async def test_user_renews_a_lease_through_a_follower_while_no_member_applies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_apply = asyncio.Event()

    async def hold(_failpoint: str) -> None:
        await may_apply.wait()

    async with Live(tmp_path, 3, heartbeat_interval=100, election_timeout=1000) as live:
        leader = await live.leader()
        async with client(leader) as admin:
            lease = (await admin.lease_grant(60)).id
            await admin.put("key", lease=lease)
            for name in ("root", "team"):
                await admin.auth.role_add(name)
                await admin.auth.user_add(name, "password")
                await admin.auth.user_grant_role(name, name)
            await admin.auth.role_grant_permission("team", "readwrite", "key")
            await admin.auth.enable()

        async with Client((await live.follower()).url, user="team", password="password", timeout=60) as user:
            await user.get("key")
            monkeypatch.setattr("kvstore.store.state.applier.fail_async", hold)
            put = asyncio.create_task(user.put("key", lease=lease))
            try:
                await until(
                    lambda: leader.server.replica.status().commit > leader.server.store.applied_index, "the commit"
                )
                assert (await user.lease_keep_alive_once(lease)).ttl == 60
                assert not put.done()
            finally:
                may_apply.set()
            await put

"""Tests membership changes on real members: which are allowed, which are refused, and how removed members exit."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore import errors
from kvstore.client import Client
from kvstore.errors import Code
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.data.directory import BootstrapError
from kvstore.store.membership.leader_calls import KEEP_ALIVE_LEASES
from kvstore.store.membership.rejections import LOST_DATA, REMOVED
from raft.errors import PeerRefused
from tests.kvstore.store.live import Live, LiveMember, refused
from tests.support.ports import free_ports
from tests.support.waiting import until


async def names(member: LiveMember) -> list[str]:
    answer = await member.cluster.MemberList(pb.MemberListRequest(linearizable=True))
    return sorted(f"{one.name}{'?' * one.isLearner}" for one in answer.members)


async def put(member: LiveMember, key: bytes, value: bytes = b"v") -> None:
    await member.kv.Put(pb.PutRequest(key=key, value=value))


async def caught_up(live: Live) -> None:
    leader = await live.leader()
    index = leader.server.store.applied_index
    await until(lambda: all(one.server.store.applied_index >= index for one in live.running), "all caught up")


@pytest.mark.slow
async def test_learner_is_added_and_promoted_and_the_leader_is_removed(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        asked = await live.follower()  # the follower forwards the change to the leader
        await put(asked, b"before")
        new = await live.add("m4", learner=True, via=asked)
        assert await names(asked) == ["m1", "m2", "m3", "m4?"]
        assert new.server.peers.is_learner
        assert (await new.maintenance.Status(pb.StatusRequest())).isLearner
        await put(asked, b"between")
        await caught_up(live)
        answer = await asked.cluster.MemberPromote(pb.MemberPromoteRequest(ID=new.id))
        assert [one.isLearner for one in answer.members] == [False] * 4
        assert answer.header.revision == 0
        leader = await live.leader()
        answer = await leader.cluster.MemberRemove(pb.MemberRemoveRequest(ID=leader.id))
        assert leader.id not in [one.ID for one in answer.members]
        await until(lambda: leader.failed is not None, "the removed leader ends")
        assert REMOVED in str(leader.failed)
        await leader.stop()
        assert new.id in [one.id for one in live.running]
        await put(new, b"after")
        await caught_up(live)
        for member in live.running:
            keys = await member.kv.Range(pb.RangeRequest(key=b"\0", range_end=b"\0", serializable=True))
            assert [kv.key for kv in keys.kvs] == [b"after", b"before", b"between"]
            assert await names(member) == sorted(one.config.name for one in live.running)


async def test_new_learner_knows_its_role_before_it_has_applied_its_addition(tmp_path: Path) -> None:
    """Otherwise the learner would serve requests like a voter until it applies that entry."""
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        peer_url = f"http://127.0.0.1:{free_ports(1)[0]}"
        await leader.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[peer_url], isLearner=True))
        new = LiveMember(live.config("m2", peer_url, initial_cluster_state="existing"))
        await new.open()
        assert new.server.peers.own is None
        assert new.server.peers.is_learner
        new.member.store.close()
        new.member.release()


async def test_learner_serves_only_serializable_reads(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        await put(leader, b"k")
        new = await live.add("m2", learner=True)
        await caught_up(live)
        found = await new.kv.Range(pb.RangeRequest(key=b"k", serializable=True))
        assert found.count == 1
        learner = errors.NOT_SUPPORTED_FOR_LEARNER
        assert await refused(new.kv.Range(pb.RangeRequest(key=b"k"))) == learner
        assert await refused(new.kv.Put(pb.PutRequest(key=b"k"))) == learner
        assert await refused(new.kv.Txn(pb.TxnRequest())) == learner
        assert await refused(new.cluster.MemberList(pb.MemberListRequest())) == learner
        assert await refused(new.maintenance.HashKV(pb.HashKVRequest())) == learner
        watch = new.stub_watch.Watch(iter([pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))]))
        assert await refused(watch.read()) == learner
        await leader.cluster.MemberPromote(pb.MemberPromoteRequest(ID=new.id))
        await until(lambda: not new.server.peers.is_learner, "the learner knows that it is a voter")
        assert (await new.kv.Range(pb.RangeRequest(key=b"k"))).count == 1


@pytest.mark.slow
async def test_invalid_membership_changes_fail_with_the_errors_of_etcd(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        cluster = leader.cluster
        ports = free_ports(3)
        first, second, third = [f"http://127.0.0.1:{port}" for port in ports]
        urls = {one.id: one.server.config.initial_advertise_peer_urls[0] for one in live.running}
        for bad in ([], ["x"], ["http://a"], ["http://a:1/"], ["ftp://a:1"], ["unix://a:1"]):
            assert await refused(cluster.MemberAdd(pb.MemberAddRequest(peerURLs=bad))) == errors.MEMBER_BAD_URLS
        taken = pb.MemberAddRequest(peerURLs=[urls[leader.id]])
        assert await refused(cluster.MemberAdd(taken)) == errors.PEER_URL_EXISTS
        for call in (
            cluster.MemberRemove(pb.MemberRemoveRequest(ID=1)),
            cluster.MemberPromote(pb.MemberPromoteRequest(ID=1)),
            cluster.MemberUpdate(pb.MemberUpdateRequest(ID=1, peerURLs=[first])),
        ):
            assert await refused(call) == errors.MEMBER_NOT_FOUND
        assert await refused(cluster.MemberPromote(pb.MemberPromoteRequest(ID=leader.id))) == errors.NOT_A_LEARNER
        other = next(one for one in urls if one != leader.id)
        moved = pb.MemberUpdateRequest(ID=leader.id, peerURLs=[urls[other]])
        assert await refused(cluster.MemberUpdate(moved)) == errors.PEER_URL_EXISTS
        assert await refused(leader.maintenance.MoveLeader(pb.MoveLeaderRequest(targetID=1))) == (
            errors.BAD_LEADER_TRANSFEREE
        )
        # Add a learner that never starts.
        learner = (await cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[first], isLearner=True))).member.ID
        assert await refused(cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[second], isLearner=True))) == (
            errors.TOO_MANY_LEARNERS
        )
        assert await refused(leader.maintenance.MoveLeader(pb.MoveLeaderRequest(targetID=learner))) == (
            errors.BAD_LEADER_TRANSFEREE
        )
        await put(leader, b"k", b"v" * 100)
        assert await refused(cluster.MemberPromote(pb.MemberPromoteRequest(ID=learner))) == errors.LEARNER_NOT_READY
        await cluster.MemberRemove(pb.MemberRemoveRequest(ID=learner))
        assert await refused(cluster.MemberRemove(pb.MemberRemoveRequest(ID=learner))) == errors.MEMBER_NOT_FOUND
        # Add voters that never start. The three running members must remain a quorum.
        voters = [(await cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[url]))).member.ID for url in (second, third)]
        assert learner not in voters
        assert await refused(cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[first]))) == errors.NOT_ENOUGH_STARTED
        for voter in voters:
            await cluster.MemberRemove(pb.MemberRemoveRequest(ID=voter))
        assert await names(leader) == ["m1", "m2", "m3"]


@pytest.mark.slow
async def test_members_are_added_while_others_are_down(tmp_path: Path) -> None:
    """An addition is allowed as long as the connected members are a quorum of the enlarged cluster."""
    async with Live(tmp_path, 5, max_learners=2) as live:
        leader = await live.leader()

        async def stop_one() -> LiveMember:
            down = next(one for one in live.running if one is not leader)
            await down.stop()
            await until(lambda: leader.server.peers.connected_since(down.id) is None, "the leader sees it go")
            return down

        async def add(port: int, *, learner: bool) -> int:
            request = pb.MemberAddRequest(peerURLs=[f"http://127.0.0.1:{port}"], isLearner=learner)
            return int((await leader.cluster.MemberAdd(request)).member.ID)

        membership = leader.server.membership
        await until(
            lambda: membership._checks._connected_voters(membership._checks._health_seconds) == 5,
            "all connected for long enough",
        )
        ports = free_ports(3)
        await stop_one()
        await add(ports[0], learner=True)
        added = await add(ports[1], learner=False)
        await put(leader, b"four of six")
        await leader.cluster.MemberRemove(pb.MemberRemoveRequest(ID=added))
        await stop_one()
        for learner in (True, False):
            assert await refused(add(ports[2], learner=learner)) == errors.UNHEALTHY
        unknown = pb.MemberPromoteRequest(ID=1)
        assert await refused(leader.cluster.MemberPromote(unknown)) == errors.MEMBER_NOT_FOUND
        await put(leader, b"three of five")


async def test_last_voter_cannot_be_removed(tmp_path: Path) -> None:
    async with Live(tmp_path, 2) as live:
        leader = await live.leader()
        follower = await live.follower()
        away = pb.MemberRemoveRequest(ID=follower.id)
        await leader.cluster.MemberRemove(away)
        await until(lambda: follower.failed is not None, "the removed follower ends")
        assert await refused(leader.cluster.MemberRemove(pb.MemberRemoveRequest(ID=leader.id))) == (
            errors.NOT_ENOUGH_STARTED
        )
        urls = [f"http://127.0.0.1:{port}" for port in free_ports(2)]
        await leader.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=urls[:1], isLearner=True))
        await put(leader, b"still writable")


async def test_member_add_without_a_quorum_fails_with_a_specific_error(tmp_path: Path) -> None:
    """No member can be added without a quorum, and without this check the caller would see only a timeout."""
    async with Live(tmp_path, 1) as live:
        alone = await live.leader()
        urls = [f"http://127.0.0.1:{port}" for port in free_ports(2)]
        await alone.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=urls[:1]))  # never started
        voter, learner = [pb.MemberAddRequest(peerURLs=urls[1:], isLearner=learner) for learner in (False, True)]
        assert await refused(alone.cluster.MemberAdd(voter)) == errors.NOT_ENOUGH_STARTED
        assert await refused(alone.cluster.MemberAdd(learner)) == errors.UNHEALTHY


async def test_single_member_cluster_can_add_a_second_voter(tmp_path: Path) -> None:
    """The new quorum needs both members, so MemberAdd must respond before the second member has started."""
    async with Live(tmp_path, 1) as live:
        first = await live.leader()
        await put(first, b"before")
        second = await live.add("m2")
        assert await names(second) == ["m1", "m2"]
        await live.leader()
        third = await live.add("m3", via=second)
        await put(third, b"after")
        await caught_up(live)
        assert first.server.replica.cluster.members() == third.server.replica.cluster.members()


async def test_member_added_to_a_single_member_cluster_is_listed_before_it_starts(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        first = await live.leader()
        added = await first.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"]))
        listed = await first.cluster.MemberList(pb.MemberListRequest())
        assert list(listed.members) == list(added.members)
        assert len(listed.members) == 2


async def test_concurrent_membership_changes_all_succeed_one_at_a_time(tmp_path: Path) -> None:
    async with Live(tmp_path, 3, max_learners=3) as live:
        asked = await live.follower()
        ports = free_ports(3)
        answers = await asyncio.gather(
            *[
                member.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[f"http://127.0.0.1:{port}"], isLearner=True))
                for member, port in zip(live.running, ports, strict=True)
            ]
        )
        listed = await asked.cluster.MemberList(pb.MemberListRequest(linearizable=True))
        assert {answer.member.ID for answer in answers} < {one.ID for one in listed.members}
        assert sorted(len(answer.members) for answer in answers) == [4, 5, 6]


async def test_member_removed_while_down_exits_when_its_peers_refuse_it(tmp_path: Path) -> None:
    """No leader replicates to the removed member, so it cannot learn of its removal from the log."""
    async with Live(tmp_path, 3) as live:
        gone = await live.follower()
        leader = await live.leader()
        await gone.stop()
        await until(lambda: leader.server.peers.connected_since(gone.id) is None, "the leader sees it go")
        await leader.cluster.MemberRemove(pb.MemberRemoveRequest(ID=gone.id))
        again = LiveMember(gone.config)
        live.members[gone.config.name] = again
        starting = asyncio.create_task(again.start())
        await until(lambda: again.failed is not None, "the removed member ends")
        assert REMOVED in str(again.failed)
        await starting
        term = leader.server.replica.raft_term
        await again.stop()
        await put(await live.leader(), b"k")
        assert leader.server.replica.raft_term == term  # the removed member caused no election


@pytest.mark.slow
async def test_lagging_member_discovers_an_unknown_leader(tmp_path: Path) -> None:
    """All peers that the member knows are gone, so the new members must send it their addresses (Raft thesis 4.2.1)."""
    async with Live(tmp_path, 3, strict_reconfig_check=False) as live:
        behind = await live.follower()
        await behind.stop()
        old = live.running
        for name in ("m4", "m5"):
            new = await live.add(name, learner=True, via=await live.leader(healthy=False))
            await until(lambda one=new: one.server.peers.own is not None, "it has reached its own addition")
            promote = pb.MemberPromoteRequest(ID=new.id)
            await (await live.leader(healthy=False)).cluster.MemberPromote(promote)
        for member in old:
            leader = await live.leader(healthy=False)
            await leader.cluster.MemberRemove(pb.MemberRemoveRequest(ID=member.id))
            await until(lambda gone=member: gone.failed is not None, "the removed member ends")
            await member.stop()
        leader = await live.leader(healthy=False)
        await put(leader, b"k")
        again = live.members[behind.config.name] = LiveMember(behind.config)
        await again.start()
        assert sorted(one.config.name for one in live.running) == sorted(["m4", "m5", again.config.name])
        await caught_up(live)
        assert await names(again) == sorted(["m4", "m5", again.config.name])


@pytest.mark.slow
async def test_member_that_joins_after_log_compaction_gets_a_snapshot(tmp_path: Path) -> None:
    small: dict[str, int] = {
        "snapshot_count": 20,
        "snapshot_catchup_entries": 5,
        "snapshot_catchup_bytes": 10_000,
        "log_segment_bytes": 1 << 20,
    }
    async with Live(tmp_path, 1, **small) as live:
        leader = await live.leader()
        first = await live.add("m2", learner=True)
        await leader.cluster.MemberPromote(pb.MemberPromoteRequest(ID=first.id))
        for number in range(60):
            await put(leader, b"k%d" % number, b"v" * 64_000)
        await until(lambda: leader.server.replica.status().first_index > 1, "the log is compacted")
        new = await live.add("m3", learner=True)
        assert new.server.replica.status().first_index > 1
        assert await names(leader) == ["m1", "m2", "m3?"]
        await caught_up(live)
        assert new.server.replica.cluster.members() == leader.server.replica.cluster.members()
        assert [member.name for member in new.server.replica.cluster.first()] == ["m1"]
        await leader.cluster.MemberPromote(pb.MemberPromoteRequest(ID=new.id))
        await (await live.leader()).cluster.MemberRemove(pb.MemberRemoveRequest(ID=first.id))
        await put(new, b"after")
        await until(lambda: leader.server.store.current_revision == new.server.store.current_revision)
        hashes = [await one.maintenance.HashKV(pb.HashKVRequest()) for one in (leader, new)]
        assert len({(answer.header.revision, answer.hash) for answer in hashes}) == 1


async def test_wiped_and_unknown_members_are_refused_with_instructions(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        wiped = await live.follower()
        await wiped.stop()
        shutil.rmtree(wiped.config.data_dir)
        existing = replace(wiped.config, initial_cluster_state="existing")
        with pytest.raises(BootstrapError, match="started from another data directory before") as refusal:
            await LiveMember(existing).start()
        [peer_url] = wiped.config.initial_advertise_peer_urls
        others = [one for one in live.members.values() if one is not wiped]
        urls = ",".join(
            url for one in sorted(others, key=lambda one: one.id) for url in one.config.advertise_client_urls
        )
        assert (
            f": kvctl member remove {wiped.id:x} --endpoints={urls} && "
            f"kvctl member add {wiped.config.name} --peer-urls={peer_url} --endpoints={urls}; then start it with"
        ) in str(refusal.value)
        shutil.rmtree(wiped.config.data_dir, ignore_errors=True)
        # The wiped member bootstraps again with its old ID, and the others detect that it has lost its data.
        again = live.members[wiped.config.name] = LiveMember(wiped.config)
        starting = asyncio.create_task(again.start())
        await until(lambda: again.failed is not None, "the wiped member ends")
        assert f"kvctl member remove {wiped.id:x} --endpoints=http://127.0.0.1:" in str(again.failed)
        assert f"kvctl member add {wiped.config.name} --peer-urls={peer_url} --endpoints=http" in str(again.failed)
        await starting
        await again.stop()
        stranger = live.config("m9", f"http://127.0.0.1:{free_ports(1)[0]}", initial_cluster_state="existing")
        with pytest.raises(BootstrapError, match=r"no member of cluster .*kvctl member add m9 --peer-urls="):
            await LiveMember(stranger).start()
        alone = replace(stranger, initial_cluster=((("m9", stranger.initial_advertise_peer_urls),)))
        with pytest.raises(BootstrapError, match="needs an --initial-cluster that lists this member"):
            await LiveMember(alone).start()


async def test_member_catches_up_after_its_peer_url_is_updated(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        moving = await live.follower()
        leader = await live.leader()
        await moving.stop()
        url = f"http://127.0.0.1:{free_ports(1)[0]}"
        answer = await leader.cluster.MemberUpdate(pb.MemberUpdateRequest(ID=moving.id, peerURLs=[url]))
        assert [url] in [list(one.peerURLs) for one in answer.members]
        moved = live.members[moving.config.name] = LiveMember(
            replace(moving.config, listen_peer_urls=(url,), initial_cluster_given=False)
        )
        await moved.start()
        await put(leader, b"k")
        await caught_up(live)


@pytest.mark.slow
async def test_membership_change_fails_without_a_quorum(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        for member in live.running:
            if member is not leader:
                await member.stop()
        call = leader.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"]))
        error = await refused(call)
        assert error.code is Code.UNAVAILABLE, error


async def test_member_exits_on_cluster_id_mismatches_but_not_on_member_id_mismatches(tmp_path: Path) -> None:
    """Member IDs may differ for a good reason: a restarted member's list is only as recent as its last flush."""
    async with Live(tmp_path, 3) as live:
        member = await live.follower()

        def told_by_all(reason: str) -> bool:
            """Make every peer refuse the member for `reason`, and return whether the member decides to exit."""
            for other in live.running:
                if other is not member:
                    where = f"{other.id:x} at {other.config.name}"
                    member.server.peers.rejections.on_refused(PeerRefused(f"{where} refused this node: {reason}"))
            member.server.peers.rejections.exit_if_rejected()
            return member.server.replica._failed.done()

        assert not told_by_all("FAILED_PRECONDITION: this node is 7, not 8")
        assert told_by_all("FAILED_PRECONDITION: this node belongs to cluster 7, not to 8")
        await until(lambda: member.failed is not None, "it ends")
        assert "kvctl member add" in str(member.failed)
        await member.stop()


@pytest.mark.parametrize("reason", [REMOVED, LOST_DATA], ids=["removed", "lost data"])
async def test_client_of_a_rejected_member_renews_its_lease_at_another(tmp_path: Path, reason: str) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        rejected = await live.follower()
        async with Client([rejected.url, leader.url]) as client:
            lease = await client.lease_grant(600)
            refusals = []
            # Only these calls are rejected, so the member does not learn of it and exit, as it soon would.
            leader.server.leader_calls._refusal = lambda method, _: (
                refusals.append(method) or reason if method == KEEP_ALIVE_LEASES else None
            )
            async with client.lease_keep_alive(lease.id) as kept:
                assert kept.renewals
            assert refusals


# The refusal messages of older releases. Members of those releases recognize a refusal by these texts.
OLD_REMOVED = (
    "this member has been removed from the cluster, for ever; move its data directory away. To bring it back, add "
    "it as a new one (kvctl member add) and start it with an empty --data-dir and --initial-cluster-state=existing"
)
OLD_LOST_DATA = (
    "this member has started from another data directory before: what it had acknowledged is lost, so it must stay "
    "out; put the old data directory back"
)


@pytest.mark.parametrize(("old", "new"), [(OLD_REMOVED, REMOVED), (OLD_LOST_DATA, LOST_DATA)])
async def test_refusal_messages_are_recognised_across_releases(tmp_path: Path, old: str, new: str) -> None:
    assert old in new
    assert "kvctl member add NAME --peer-urls=URL" in new
    async with Live(tmp_path, 1) as live:
        [member] = live.running
        member.server.peers.rejections.on_refused(
            PeerRefused(f"7 at http://a:1 refused this node: FAILED_PRECONDITION: {old}")
        )
        await until(lambda: member.failed is not None, "it ends")

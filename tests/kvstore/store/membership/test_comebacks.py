"""Tests members that return with an older copy of their data, as a clone, at another address, or as a learner."""

import logging
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.settings.config import resolve
from kvstore.settings.values import SettingsError
from kvstore.store.data.directory import BootstrapError, open_member
from kvstore.store.data.rollback import RolledBack
from tests.kvstore.store.live import Live, LiveMember
from tests.support.ports import free_ports
from tests.support.waiting import until


def free_url() -> str:
    return f"http://127.0.0.1:{free_ports(1)[0]}"


async def restart(member: LiveMember) -> None:
    member.failed = None
    await member.start()
    await until(member.server.replica.published.is_set, "it serves")


async def reset_to_older_copy(member: LiveMember, copy: Path) -> None:
    """Stop the member, and roll its data directory back to before its last start and an acknowledged write."""
    await member.stop()
    shutil.copytree(member.config.data_dir, copy)
    await restart(member)
    await member.kv.Put(pb.PutRequest(key=b"forgotten"))
    await member.stop()
    shutil.rmtree(member.config.data_dir)
    copy.rename(member.config.data_dir)


async def test_member_that_lost_acknowledged_entries_exits_and_refuses_to_restart(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        member = await live.follower()
        await reset_to_older_copy(member, tmp_path / "copy")
        await member.start()
        await until(lambda: member.failed is not None, "it exits")
        assert f"kvctl member remove {member.id:x} --endpoints=" in str(member.failed)
        await member.stop()
        with pytest.raises(BootstrapError, match="lost log entries that it had acknowledged"):
            await open_member(member.config)
        await leader.kv.Put(pb.PutRequest(key=b"the others go on"))


async def test_rolled_back_member_exits_once_and_then_works_if_a_new_leader_catches_it_up(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        member = await live.follower()
        await reset_to_older_copy(member, tmp_path / "copy")
        await leader.server.leadership.move_to(next(one.id for one in live.running if one is not leader))
        await member.start()
        await until(lambda: member.failed is not None, "it exits")
        assert isinstance(member.failed, RolledBack)
        assert "start it again" in str(member.failed)
        # The log has a publish entry from the start that was rolled back. The member must not take it for its own.
        assert not member.server.replica.published.is_set()
        await member.stop()
        await restart(member)
        await member.kv.Put(pb.PutRequest(key=b"new"))
        assert (await member.kv.Range(pb.RangeRequest(key=b"a", range_end=b"z"))).count == 2


@pytest.mark.slow
async def test_cloned_member_is_logged_as_running_twice_but_a_restarted_member_is_not(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.ERROR, "raft.transport")
    async with Live(tmp_path, 3) as live:
        member = await live.follower()
        for _ in range(2):
            await member.stop()
            shutil.copytree(member.config.data_dir, tmp_path / "clone", dirs_exist_ok=True)
            await restart(member)
        assert "runs twice" not in caplog.text
        elsewhere = {"listen_peer_urls": (free_url(),), "listen_client_urls": (free_url(),)}
        clone = live.members["clone"] = LiveMember(replace(member.config, data_dir=tmp_path / "clone", **elsewhere))  # type: ignore[arg-type]
        await clone.start()
        await until(lambda: f"member {member.id:x} runs twice" in caplog.text, "the clone is named")
        await clone.stop()
        assert member.failed is None


@pytest.mark.slow
async def test_a_member_that_was_moved_while_it_was_down_starts_at_its_new_address(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        member = await live.follower()
        url = free_url()
        await member.stop()
        await leader.cluster.MemberUpdate(pb.MemberUpdateRequest(ID=member.id, peerURLs=[url]))
        member.config = live.config(member.config.name, url, listen_client_urls=(member.url,))
        await restart(member)
        await member.kv.Put(pb.PutRequest(key=b"moved"))


async def test_outdated_initial_cluster_is_an_error_only_for_a_member_without_data(tmp_path: Path) -> None:
    flags = {"name": "m1", "data-dir": str(tmp_path / "m1"), "initial-cluster": f"m1={free_url()}"}
    flags["initial-advertise-peer-urls"] = free_url()
    with pytest.raises(SettingsError, match="both must be the same"):
        resolve(flags, {})
    async with Live(tmp_path, 1):
        assert resolve(flags, {}).name == "m1"


async def test_learner_forwards_requests_only_if_it_was_a_voter_before(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        added = await live.add("m2", learner=True)
        assert not added.server.peers.forwards_as_learner
        await until(lambda: added.server.store.applied_index == leader.server.store.applied_index, "it has caught up")
        await leader.cluster.MemberPromote(pb.MemberPromoteRequest(ID=added.id))
        await until(lambda: added.server.peers.forwards_as_learner, "it knows that it votes")
        assert (added.config.data_dir / "was-voter").exists()
        await added.stop()
        added.config = replace(added.config, demoted_forwards=False)
        await restart(added)
        assert not added.server.peers.forwards_as_learner

"""The leader decides the cluster version. A downgrade lowers it, and cancelling the downgrade raises it again."""

import asyncio
from pathlib import Path

import pytest

from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.data.directory import BootstrapError, open_member
from kvstore.store.membership import peers, versions
from kvstore.store.state.cluster.versions import Versions
from tests.kvstore.store.live import Live, refused
from tests.support.waiting import until

ENABLE = pb.DowngradeRequest.ENABLE
CANCEL = pb.DowngradeRequest.CANCEL


def all_at(live: Live, cluster: tuple[int, int], target: tuple[int, int] | None = None) -> bool:
    return all(member.server.versions.state == Versions(cluster, target) for member in live.running)


@pytest.mark.slow
async def test_downgrade_lowers_the_cluster_version_and_cancel_restores_it(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        await until(lambda: all_at(live, (3, 7)), "a cluster version")
        follower = await live.follower()
        wrong = await refused(follower.maintenance.Downgrade(pb.DowngradeRequest(version="3.7")))
        assert wrong == KvError(wrong.code, "etcdserver: invalid downgrade target version")
        answer = await follower.maintenance.Downgrade(pb.DowngradeRequest(action=ENABLE, version="3.6"))
        assert (answer.version, answer.header.member_id, answer.header.revision) == ("3.7", follower.id, 1)
        await until(lambda: all_at(live, (3, 6), (3, 6)), "the lower version")
        status = await follower.maintenance.Status(pb.StatusRequest())
        assert (status.storageVersion, status.downgradeInfo.enabled, status.downgradeInfo.targetVersion) == (
            "3.6.0",
            True,
            "3.6.0",
        )
        await follower.maintenance.Downgrade(pb.DowngradeRequest(action=CANCEL))
        await until(lambda: all_at(live, (3, 7)), "the version that all have")
        status = await follower.maintenance.Status(pb.StatusRequest())
        assert not status.downgradeInfo.enabled
        again = await follower.maintenance.Downgrade(pb.DowngradeRequest(action=CANCEL, version="x"))
        assert (again.version, again.header.member_id) == ("3.7", follower.id)
        assert all_at(live, (3, 7))


async def test_concurrent_cancellations_of_a_downgrade_all_succeed(tmp_path: Path) -> None:
    """Later cancellations find the downgrade already cancelled, either at once or when they are applied."""
    async with Live(tmp_path, 1) as live:
        [member] = live.running
        await until(lambda: all_at(live, (3, 7)), "a cluster version")
        await member.maintenance.Downgrade(pb.DowngradeRequest(action=ENABLE, version="3.6"))
        answers = await asyncio.gather(
            *[member.maintenance.Downgrade(pb.DowngradeRequest(action=CANCEL)) for _ in range(5)]
        )
        assert {answer.version for answer in answers} <= {"3.6", "3.7"}
        await until(lambda: all_at(live, (3, 7)), "no downgrade")


async def test_downgrade_completes_when_all_members_run_the_target_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The 3.6 members are simulated by patching the version that the members report."""
    monkeypatch.setattr(versions, "POLL_SECONDS", 0.1)
    async with Live(tmp_path, 3) as live:
        await until(lambda: all_at(live, (3, 7)), "a cluster version")
        leader = await live.leader()
        await leader.maintenance.Downgrade(pb.DowngradeRequest(action=ENABLE, version="3.6"))
        await until(lambda: all_at(live, (3, 6), (3, 6)), "the lower version")
        monkeypatch.setattr(versions, "OWN_VERSION", (3, 6))
        monkeypatch.setattr(peers, "ETCD_VERSION", "3.6.0")
        await until(lambda: all_at(live, (3, 6)), "the end of the downgrade")


async def test_cluster_version_rises_once_all_members_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers, "ETCD_VERSION", "3.6.0")
    async with Live(tmp_path, 3) as live:
        await until(lambda: all_at(live, (3, 6)), "the older members' version")
        monkeypatch.undo()
        await (await live.leader()).server.versions.advance_if_leading()
        await until(lambda: all_at(live, (3, 7)), "the newer version")


async def test_downgrades_are_refused_while_the_cluster_version_is_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers, "ETCD_VERSION", "")  # like members that are too old to report a version
    monkeypatch.setattr(versions, "RETRY_SECONDS", 0.02)
    async with Live(tmp_path, 3) as live:
        leader = await live.leader()
        enable = pb.DowngradeRequest(action=ENABLE, version="3.6")
        error = await refused(leader.maintenance.Downgrade(enable))
        assert error.message == "etcdserver: cluster version not found during downgrade"
        monkeypatch.setattr(peers, "ETCD_VERSION", "3.7.0")
        await until(lambda: all_at(live, (3, 7)), "a cluster version")
        await leader.maintenance.Downgrade(enable)


async def test_member_older_than_the_cluster_version_does_not_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Live(tmp_path, 1) as live:
        (member,) = live.running
        await until(lambda: all_at(live, (3, 7)), "a cluster version")
        await member.stop()
        monkeypatch.setattr("kvstore.store.data.log_and_store.ETCD_VERSION", "3.6.9")
        with pytest.raises(BootstrapError, match=r"at version 3\.7\.0 and this member at 3\.6\.9"):
            await open_member(member.config)

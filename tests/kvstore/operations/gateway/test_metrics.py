"""Tests that /metrics gives etcd's alert rules and dashboards the values that they expect."""

import asyncio
import random
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.errors import FUTURE_REVISION, LEASE_NOT_FOUND
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.membership.traffic import PeerTraffic
from raft.messages import Heartbeat, HeartbeatResponse
from raft.snapshot import SnapshotFailed
from tests.kvstore.operations.gateway.asgi import app_of, ask, metrics_of
from tests.kvstore.store.live import Live, LiveMember, refused
from tests.support.waiting import until

QUOTA = 4 << 20
VALUE = random.Random(0).randbytes(64 << 10)  # incompressible, and large enough to be stored in a blob file


async def scrape(member: LiveMember) -> dict[str, float]:
    return metrics_of((await ask(app_of(member), "/metrics")).body.decode())


async def size(member: LiveMember) -> float:
    """Return the database size, after checking that Status and /metrics agree and that no alert rule would fire."""
    found = await scrape(member)
    total = found["etcd_mvcc_db_total_size_in_bytes"]
    in_use = found["etcd_mvcc_db_total_size_in_use_in_bytes"]
    status = await member.maintenance.Status(pb.StatusRequest())
    assert (status.dbSize, status.dbSizeInUse) == (total, in_use)
    assert total / found["etcd_server_quota_backend_bytes"] <= 0.95  # the alert rule etcdDatabaseQuotaLowSpace
    assert 0.5 <= in_use / total <= 1  # the alert rule etcdDatabaseHighFragmentationRatio
    return total


@pytest.mark.slow
async def test_database_size_counts_only_data_that_is_not_compacted(tmp_path: Path) -> None:
    """Ten times the quota is written to one key. The history keeps part of that data, which must trigger no alert."""
    async with Live(tmp_path, 1, quota_backend_bytes=QUOTA) as live:
        member = await live.leader()
        empty = await size(member)
        assert empty > 0
        written = 0
        while written < 10 * QUOTA:
            before = await size(member)
            for _ in range(40):
                put = await member.kv.Put(pb.PutRequest(key=b"k", value=VALUE))
                written += len(VALUE)
            # The size grows steadily, so an alert rule can extrapolate it
            assert await size(member) >= before + 39 * len(VALUE)
            await member.kv.Compact(pb.CompactionRequest(revision=put.header.revision))
            assert len(VALUE) < await size(member) < 2 * len(VALUE)
        await member.maintenance.Defragment(pb.DefragmentRequest())
        compacted = await size(member)
        assert len(VALUE) < compacted < 2 * len(VALUE)
        assert compacted < (await scrape(member))["kvstore_store_disk_bytes"] < written / 2

        await member.stop()
        await member.start()
        await live.leader()
        assert compacted <= await size(member) < 2 * len(VALUE)
        assert compacted < (await scrape(member))["kvstore_store_disk_bytes"] < written / 2
        deleted = await member.kv.DeleteRange(pb.DeleteRangeRequest(key=b"k"))
        await member.kv.Compact(pb.CompactionRequest(revision=deleted.header.revision))
        assert await size(member) == empty


async def test_metrics_of_newer_etcd_releases_are_exposed(tmp_path: Path) -> None:
    """Types, labels and buckets are those of etcd 3.7.4."""
    async with Live(tmp_path, 1, lease_checkpoint=True) as live:
        member = await live.leader()
        app = app_of(member)
        before = metrics_of((await ask(app, "/metrics")).body.decode())

        def grown(name: str) -> float:
            return found[name] - before.get(name, 0)

        await asyncio.gather(*[member.kv.Put(pb.PutRequest(key=b"%d" % number)) for number in range(20)])
        assert await refused(member.kv.Put(pb.PutRequest(key=b"k", lease=5))) == LEASE_NOT_FOUND
        await member.stub_lease.LeaseGrant(pb.LeaseGrantRequest(TTL=60))
        for serializable in (True, False):
            await member.kv.Range(pb.RangeRequest(key=b"1", serializable=serializable))
        everything = pb.RangeRequest(key=b"\0", range_end=b"\0", sort_order=pb.RangeRequest.DESCEND)
        assert (await member.kv.Range(everything)).count == 20
        assert await refused(member.kv.Range(pb.RangeRequest(key=b"1", revision=99))) == FUTURE_REVISION
        read = pb.RequestOp(request_range=everything)
        await member.kv.Txn(pb.TxnRequest(success=[read]))
        assert (await ask(app, "/livez")).status == (await ask(app, "/readyz/non_learner")).status == 200
        text = (await ask(app, "/metrics")).body.decode()
        found = metrics_of(text)

        requests = "etcd_server_request_duration_seconds"
        for type_, success, count in (
            ("Put", "true", 21),  # includes the put that was rejected when it was applied
            ("LeaseGrant", "true", 1),
            ("Range", "true", 3),
            ("Range", "false", 1),
            ("ReadonlyTxn", "true", 1),
        ):
            assert grown(f'{requests}_count{{success="{success}",type="{type_}"}}') == count, (type_, success)
        assert f'{requests}_bucket{{le="8.192",success="true",type="Put"}}' in found
        assert f'{requests}_count{{success="true",type="ClusterMemberAttrSet"}}' in found
        assert grown(f'{requests}_sum{{success="true",type="Put"}}') > 0
        assert grown('etcd_server_range_duration_seconds_count{success="true"}') == 3
        assert grown('etcd_server_range_duration_seconds_count{success="false"}') == 1
        assert 'etcd_server_range_duration_seconds_bucket{le="52.4288",success="true"}' in found
        assert grown("etcd_disk_wal_write_duration_seconds_count") >= 3
        assert 'etcd_disk_wal_write_duration_seconds_bucket{le="0.001"}' in found
        assert found['etcd_server_healthcheck{name="serializable_read",type="livez"}'] == 1
        assert found['etcd_server_healthchecks_total{name="non_learner",status="success",type="readyz"}'] == 1
        assert found['etcd_server_feature_enabled{name="LeaseCheckpoint",stage="ALPHA"}'] == 1
        assert found['etcd_server_feature_enabled{name="CompactHashCheck",stage="ALPHA"}'] == 0
        assert found[f'etcd_network_known_peers{{Local="{member.id:x}",Remote="{member.id:x}"}}'] == 1
        for name, kind in (
            (requests, "histogram"),
            ("etcd_server_healthcheck", "gauge"),
            ("etcd_server_healthchecks_total", "counter"),
        ):
            assert f"# TYPE {name} {kind}" in text


def snapshots_rest(member: LiveMember) -> bool:
    return [one.under_way for one in member.server.peers.traffic.snapshots.values()] == [0]


async def test_snapshot_transfers_are_counted_by_sender_and_receiver(tmp_path: Path) -> None:
    small = {"snapshot_count": 20, "snapshot_catchup_entries": 5, "snapshot_catchup_bytes": 10_000}
    async with Live(tmp_path, 1, log_segment_bytes=1 << 20, **small) as live:
        leader = await live.leader()
        for _ in range(60):
            await leader.kv.Put(pb.PutRequest(key=b"k", value=VALUE))
        await until(lambda: leader.server.replica.status().first_index > 1, "the log is compacted")
        new = await live.add("m2", learner=True)
        for member, way, label in (
            (leader, "send", f'{{To="{new.id:x}"}}'),
            (new, "receive", f'{{From="{leader.id:x}"}}'),
        ):
            name = f"etcd_network_snapshot_{way}"
            await until(partial(snapshots_rest, member), "it has arrived")
            found = await scrape(member)
            assert found[f"{name}_success{label}"] == found[f"{name}_total_duration_seconds_count{label}"] >= 1
            assert found[f"{name}_inflights_total{label}"] == 0
            assert f"{name}_failures{label}" in found
        known = f'etcd_network_known_peers{{Local="{leader.id:x}",Remote="{new.id:x}"}}'
        assert (await scrape(leader))[known] == 1
        await leader.cluster.MemberRemove(pb.MemberRemoveRequest(ID=new.id))
        assert (await scrape(leader))[known] == 0


def test_failed_snapshot_transfer_is_counted() -> None:
    transport: Any = SimpleNamespace()
    traffic = PeerTraffic(transport)
    transfers = traffic.snapshots["send", 7]
    with suppress(SnapshotFailed), transport.on_snapshot("send", 7):
        assert transfers.under_way == 1
        raise SnapshotFailed("the disk is full")
    assert (transfers.under_way, transfers.failures, sum(transfers.seconds.counts)) == (0, 1, 0)


def test_peer_round_trip_is_measured_only_by_the_response_to_the_timed_heartbeat() -> None:
    transport: Any = SimpleNamespace()
    traffic = PeerTraffic(transport)

    def send(*rounds: int) -> None:
        for number in rounds:
            transport.on_sent(7, [Heartbeat(7, 1, 3, 0, number)], 1)

    def respond(number: int) -> int:
        transport.on_received(7, [HeartbeatResponse(1, 7, 3, number)], 1)
        return sum(traffic.round_trips[7].counts)

    send(1, 2)
    assert respond(1) == 1
    send(3)
    assert [respond(2), respond(3)] == [1, 2]
    send(4, 5)
    assert respond(5) == 2, "the timed heartbeat was lost"
    send(6)
    assert respond(6) == 3

"""Fills the small quota of three members from several clients (scenario S-70).

All members must reject writes but allow requests that free space, and writes must resume after "compact, defrag,
disarm". The members hold the same data at all times.
"""

import threading
from pathlib import Path

import grpc

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import rpc_pb2_grpc
from tests.e2e.calls import alarms, disarm, hashes, maintenance, refusal
from tests.support.cluster import Cluster
from tests.support.waiting import wait_for

QUOTA = 2 << 20
VALUE = b"v" * 20_000
NO_SPACE = "etcdserver: mvcc: database space exceeded"


def fill(cluster: Cluster, client: int, refused: list[str]) -> None:
    """Put keys through one member until a put is rejected, and append the error to `refused`."""
    kv = cluster.kv(cluster.members[client % 3])
    for number in range(1000):
        try:
            kv.Put(pb.PutRequest(key=b"fill/%d/%d" % (client, number % 5), value=VALUE), timeout=10)
        except grpc.RpcError as error:
            refused.append(f"{error.code().name} {error.details()}")
            return


def test_s70_full_store_rejects_writes_until_space_is_freed(tmp_path: Path) -> None:
    with Cluster(3, tmp_path, flags=[f"--quota-backend-bytes={QUOTA}", "--auto-compaction-at-quota=false"]) as cluster:
        first, second, third = cluster.members
        refused: list[str] = []
        clients = [threading.Thread(target=fill, args=(cluster, number, refused)) for number in range(6)]
        for client in clients:
            client.start()
        for client in clients:
            client.join()
        assert refused == [f"RESOURCE_EXHAUSTED {NO_SPACE}"] * 6
        hashes(cluster)
        # Once a client has seen the error, every member reports the alarm.
        raised = alarms(second)
        assert raised
        assert {kind for _, kind in raised} == {pb.AlarmType.NOSPACE}
        for member in cluster.members:
            status = member.status()
            assert status is not None
            assert status.dbSizeQuota == QUOTA
            assert QUOTA - 2 * len(VALUE) < status.dbSizeInUse <= status.dbSize
            wait_for(lambda one=member: any("alarm:NOSPACE " in text for text in one.status().errors), "told by Status")
            put = pb.PutRequest(key=b"small")
            assert refusal(cluster.kv(member).Put, put) == NO_SPACE
            grant = rpc_pb2_grpc.LeaseStub(member.channel).LeaseGrant
            assert refusal(grant, pb.LeaseGrantRequest(TTL=60)) == NO_SPACE
            assert cluster.kv(member).Range(pb.RangeRequest(key=b"fill/", range_end=b"fill0"), timeout=5).count == 30
        # If the alarm is disarmed without freeing space, the next write raises it again.
        disarm(second)
        # Until a member has applied the disarm, it rejects writes without raising a new alarm.
        wait_for(lambda: not third.status().errors, "the third member knows")
        assert refusal(cluster.kv(third).Put, pb.PutRequest(key=b"x", value=VALUE)) == NO_SPACE
        assert alarms(first)
        # A full store still allows compaction and deletes, including a delete guarded by a compare (etcd#13429).
        compare = pb.Compare(key=b"fill/0/0", target=pb.Compare.VERSION, result=pb.Compare.GREATER)
        delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"fill/0/0"))
        assert cluster.kv(third).Txn(pb.TxnRequest(compare=[compare], success=[delete]), timeout=5).succeeded
        deleted = cluster.kv(second).DeleteRange(pb.DeleteRangeRequest(key=b"fill/1", range_end=b"fill0"), timeout=5)
        assert deleted.deleted == 25
        hashes(cluster)
        cluster.kv(first).Compact(pb.CompactionRequest(revision=deleted.header.revision), timeout=5)
        for member in cluster.members:
            maintenance(member).Defragment(pb.DefragmentRequest(), timeout=30)
        assert refusal(cluster.kv(first).Put, pb.PutRequest(key=b"x")) == NO_SPACE  # the alarm is still active
        disarm(first)
        for member in cluster.members:
            cluster.kv(member).Put(pb.PutRequest(key=b"after", value=VALUE), timeout=5)
        assert alarms(third) == []
        hashes(cluster)

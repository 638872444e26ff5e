"""Single requests to real members: keys, hashes, alarms and HTTP pages."""

from urllib.error import HTTPError
from urllib.request import urlopen

import grpc

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from kvstore.pb import rpc_pb2 as pb
from tests.support.cluster import Cluster, Member
from tests.support.waiting import WAIT_SECONDS, wait_for


def put(cluster: Cluster, key: bytes, value: bytes, member: Member | None = None, timeout: float = 10) -> int:
    """Put a key and return the revision."""
    response = cluster.kv(member).Put(rpc_pb2.PutRequest(key=key, value=value), timeout=timeout)
    return int(response.header.revision)


def get(
    cluster: Cluster, key: bytes, member: Member | None = None, *, serializable: bool = False, timeout: float = 10
) -> bytes | None:
    request = rpc_pb2.RangeRequest(key=key, serializable=serializable)
    response = cluster.kv(member).Range(request, timeout=timeout)
    return bytes(response.kvs[0].value) if response.kvs else None


def everything(cluster: Cluster, member: Member, *, serializable: bool = False) -> dict[bytes, bytes]:
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", serializable=serializable)
    response = cluster.kv(member).Range(request, timeout=20)
    return {bytes(kv.key): bytes(kv.value) for kv in response.kvs}


def same_hash(cluster: Cluster) -> bool:
    """Return whether all members report the same hash, revision and compact revision."""
    from kvstore.pb import rpc_pb2_grpc

    hashes = set()
    for member in cluster.members:
        response = rpc_pb2_grpc.MaintenanceStub(member.channel).HashKV(rpc_pb2.HashKVRequest(), timeout=20)
        hashes.add((response.hash, response.hash_revision, response.compact_revision))
    return len(hashes) == 1


def maintenance(member: Member) -> rpc_pb2_grpc.MaintenanceStub:
    return rpc_pb2_grpc.MaintenanceStub(member.channel)


def alarms(member: Member) -> list[tuple[int, int]]:
    found = maintenance(member).Alarm(pb.AlarmRequest(), timeout=5).alarms
    return [(alarm.memberID, alarm.alarm) for alarm in found]


def hashes(cluster: Cluster) -> None:
    """Wait until all members report the same hash at the current revision."""
    revision = cluster.kv().Range(pb.RangeRequest(key=b"x"), timeout=5).header.revision

    def equal() -> bool:
        try:
            found = [maintenance(one).HashKV(pb.HashKVRequest(revision=revision), timeout=5) for one in cluster.members]
        except grpc.RpcError:
            return False  # a member has not reached the revision yet
        one = {(answer.hash, answer.compact_revision) for answer in found}
        assert len({compact for _, compact in one}) > 1 or len(one) == 1, found
        return len(one) == 1

    wait_for(equal, "equal hashes")


def disarm(member: Member) -> None:
    """Disarm all active alarms one by one, as etcdctl does."""
    for owner, kind in alarms(member):
        off = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=owner, alarm=kind)  # type: ignore[arg-type]
        maintenance(member).Alarm(off, timeout=5)


def refusal(call: object, request: object) -> str:
    try:
        call(request, timeout=5)  # type: ignore[operator]
    except grpc.RpcError as error:
        return str(error.details())
    return ""


def page(member: Member, path: str) -> str:
    try:
        response = urlopen(member.client_url + path, timeout=WAIT_SECONDS)
    except HTTPError as error:
        response = error
    with response:
        return response.read().decode()

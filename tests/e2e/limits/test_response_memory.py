"""A member with a memory limit survives clients that request far more data than that and never read it."""

import re
import socket
import sys
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import Message

from kvstore.pb import rpc_pb2 as pb
from tests.kvstore.rpc import raw
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for

MEMORY_BYTES = 1 << 30
VALUE = b"x" * 1_500_000
LIMITED = f"""
import resource
resource.setrlimit(resource.RLIMIT_DATA, ({MEMORY_BYTES}, {MEMORY_BYTES}))
from kvstore.cli.main import main
main()
"""


def stall(member: Member, method: str, request: Message, count: int, flags: int) -> socket.socket:
    """Open a connection that sends requests and never reads."""
    head = [(name, f"/etcdserverpb.{method}".encode() if name == b":path" else value) for name, value in raw.REQUEST]
    frames = [raw.PREFACE, raw.frame(raw.SETTINGS)]
    for stream in range(1, 2 * count, 2):
        frames += (raw.headers(stream, head), raw.data(stream, raw.message(request.SerializeToString()), flags))
    connection = socket.create_connection(("127.0.0.1", member.client_port))
    connection.sendall(b"".join(frames))
    return connection


@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux applies RLIMIT_DATA to all allocations")
def test_a_member_survives_requests_for_more_than_its_memory(tmp_path: Path) -> None:
    with Cluster(1, tmp_path, program=[sys.executable, "-c", LIMITED, "serve"]) as cluster, ExitStack() as stalled:
        member = cluster.wait_leader()
        kv = cluster.kv()
        for number in range(10):
            kv.Put(pb.PutRequest(key=b"k%d" % number, value=VALUE), timeout=60)
        everything = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", range_end=b"l"))
        with pytest.raises(grpc.RpcError, match=f"{MEMORY_BYTES // 4} bytes of --max-response-memory-bytes"):
            kv.Txn(pb.TxnRequest(success=[everything] * 128), timeout=60)

        watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k0", watch_id=1, start_revision=2))
        stalled.enter_context(stall(member, "Watch/Watch", watch, 800, 0))
        stalled.enter_context(stall(member, "KV/Range", pb.RangeRequest(key=b"k0"), 800, raw.END_STREAM))
        ranges = 'grpc_server_handled_total{.*grpc_method="Range"'
        wait_for(lambda: total(member, ranges) >= 800, "all reads to be handled", timeout=120, interval=0.25)
        # Only the sum is checked, because the member's speed decides whether a response is refused or is dropped after
        # five seconds.
        assert total(member, "kvstore_response_memory_(refused|dropped)_total") >= 800 - MEMORY_BYTES // 4 // len(VALUE)
        kv.Put(pb.PutRequest(key=b"small", value=b"v"), timeout=60)
        assert kv.Range(pb.RangeRequest(key=b"small"), timeout=60).count == 1
        stalled.close()
        assert kv.Range(pb.RangeRequest(key=b"k0"), timeout=60).kvs[0].value == VALUE
        assert "MemoryError" not in member.log()


def total(member: Member, pattern: str) -> float:
    """Return the sum of the metrics that begin with the pattern."""
    connection = HTTPConnection("127.0.0.1", member.client_port, timeout=60)
    with closing(connection):
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().decode().splitlines()
    return sum([float(line.split()[-1]) for line in lines if re.match(pattern, line)])

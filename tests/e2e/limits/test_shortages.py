"""Tests that a member keeps serving when file descriptors are scarce, and repairs a corrupt store in one start."""

import json
import resource
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from urllib.request import urlopen

import grpc
import pytest

from kvstore.rpc.http2.frames import PREFACE
from tests.e2e.calls import get, put
from tests.e2e.startup_failures import assert_refused
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, Member
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

MakeCluster = Callable[..., Cluster]
LIMIT = 256
HTTP2 = PREFACE + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])  # the preface and an empty SETTINGS frame

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the tests read /proc")


def start_limited(member: Member, soft: int = LIMIT) -> None:
    member.wrapper = ["sh", "-c", f'ulimit -n {LIMIT}; ulimit -S -n {soft}; exec "$@"', "sh"]
    member.start()
    member.wait_ready()


@contextmanager
def idle_connections(ports: list[int], greeting: bytes) -> Iterator[None]:
    """Open more connections to each port than the member's descriptor limit, and wait until it refuses the last one."""
    with ExitStack() as stack:
        for port in ports:
            for _ in range(LIMIT + 10):
                last = stack.enter_context(socket.create_connection(("127.0.0.1", port), 30))
                with suppress(ConnectionError):
                    last.sendall(greeting)
            with suppress(ConnectionError):
                assert last.recv(1) == b""
        yield


def open_files(member: Member) -> int:
    return len(list(Path(f"/proc/{member.pid}/fd").iterdir()))


@pytest.mark.parametrize("flag", ["--rpc=native", "--rpc=grpcio", pytest.param("--relays=1", marks=pytest.mark.long)])
def test_idle_connections_leave_descriptors_for_storage_and_probes(make_cluster: MakeCluster, flag: str) -> None:
    http, metrics = free_ports(2)
    ports = [f"--listen-client-http-urls=http://127.0.0.1:{http}", f"--listen-metrics-urls=http://127.0.0.1:{metrics}"]
    cluster = make_cluster(1, flags=[flag, "--log-segment-bytes=4096", *ports])
    [member] = cluster.members
    start_limited(member, soft=LIMIT // 2)
    assert resource.prlimit(member.pid, resource.RLIMIT_NOFILE) == (LIMIT, LIMIT)
    put(cluster, b"first", b"its connection stays")
    with idle_connections([member.client_port], HTTP2):
        with urlopen(f"http://127.0.0.1:{metrics}/livez") as response:
            assert response.status == 200
        with idle_connections([http, metrics, member.peer_port], HTTP2[:1]):
            assert open_files(member) <= LIMIT - LIMIT // 4
            for number in range(10):  # each write needs a new log segment
                put(cluster, b"%d" % number, b"x" * 5000)
    wait_for(lambda: open_files(member) < LIMIT // 4, "the connections are closed")
    with grpc.insecure_channel(member.target, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        grpc.channel_ready_future(channel).result(30)
    assert "refusing connections" in member.log()


def json_watch(stack: ExitStack, member: Member) -> HTTPResponse:
    connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", member.client_port, timeout=30)))
    connection.request("POST", "/v3/watch", b'{"create_request": {"key": "YQ=="}}')
    return stack.enter_context(connection.getresponse())


@pytest.mark.parametrize("flag", ["--relays=0", pytest.param("--relays=1", marks=pytest.mark.long)])
def test_json_watches_leave_descriptors_for_health_checks_and_grpc(make_cluster: MakeCluster, flag: str) -> None:
    cluster = make_cluster(1, flags=[flag])
    [member] = cluster.members
    start_limited(member)
    with ExitStack() as stack:
        watches = [json_watch(stack, member) for _ in range(LIMIT)]
        assert (watches[LIMIT // 4].status, watches[-1].status) == (200, 503)
        for path in ("health", "livez", "readyz", "metrics"):
            with urlopen(f"http://127.0.0.1:{member.client_port}/{path}") as response:
                assert response.status == 200
        put(cluster, b"a", b"over gRPC")
        assert member.stop() == 0
        _, event, last = map(json.loads, watches[0].read().splitlines())
    assert (len(event["result"]["events"]), last["error"]["grpc_code"]) == (1, 14)
    assert "HTTP/1.1 connections are open" in member.log()


def test_connections_without_a_tls_handshake_count_towards_the_limit(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(1, tls=Certificates(tmp_path))
    [member] = cluster.members
    start_limited(member)
    with idle_connections([member.client_port], b""):
        assert open_files(member) <= LIMIT // 2 + 1
    wait_for(lambda: open_files(member) < LIMIT // 4, "failed handshakes return their descriptors")
    assert "Traceback" not in member.log()


@pytest.mark.parametrize("has_exited", [True, pytest.param(False, marks=pytest.mark.long)])
def test_one_start_with_repair_from_peers_repairs_a_corrupt_store(make_cluster: MakeCluster, has_exited: bool) -> None:
    with make_cluster(3) as cluster:
        member = cluster.members[0]
        member.expected.append("corrupt")
        put(cluster, b"key", b"value" * 2000, member)
        member.stop()
        member.arguments.append(f"--repair-from-peers={not has_exited}")
        # A wrapper forces a normal start instead of a fork, so the member can re-execute itself
        member.wrapper = ["env"]
        member.start()
        member.wait_ready()
        for blob in member.data_dir.glob("state-*/*.blob"):  # a start does not read or check the blob files
            with blob.open("r+b") as file:
                file.seek(blob.stat().st_size // 2)
                file.write(b"corrupt")
        with pytest.raises(grpc.RpcError):
            get(cluster, b"key", member, serializable=True)
        if has_exited:
            assert_refused(member, "--repair-from-peers")
            member.arguments.append("--repair-from-peers")
            member.start()
        wait_for(lambda: "ready to serve" in member.log().partition("this member is repaired")[2], member.log)
        grpc.channel_ready_future(member.channel).result(30)
        assert get(cluster, b"key", member) == b"value" * 2000

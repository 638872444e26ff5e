"""Tests a member whose clients connect through relays."""

import socket
import urllib.request

import grpc
import psutil
import pytest

from kvstore.pb import rpc_pb2 as pb
from tests.support.cluster import Cluster
from tests.support.processes import has_exited
from tests.support.waiting import wait_for


@pytest.fixture
def cluster(tmp_path):
    with Cluster(1, tmp_path, flags=["--relays=2"]) as cluster:
        cluster.kv().Put(pb.PutRequest(key=b"k", value=b"v" * 1_000_000))
        yield cluster


def relays_of(member):
    found = psutil.Process(member.pid).children()
    assert len(found) == 2
    return found


def has_value(cluster):
    try:
        return cluster.kv().Range(pb.RangeRequest(key=b"k"), timeout=10).kvs[0].value == b"v" * 1_000_000
    except grpc.RpcError:
        return False


def test_relays_serve_grpc_and_http_and_are_replaced_when_killed(cluster):
    [member] = cluster.members
    assert has_value(cluster)
    for relay in relays_of(member):
        relay.kill()
    wait_for(lambda: member.log().count("a relay has exited") == 2, "the member has noticed")
    wait_for(lambda: has_value(cluster), "served again")
    with urllib.request.urlopen(f"http://{member.target}/health") as answer:
        assert b"true" in answer.read()


@pytest.mark.parametrize("how", ["kill", "stop"])
def test_relays_exit_with_their_member(cluster, how):
    [member] = cluster.members
    relays = relays_of(member)
    getattr(member, how)()
    wait_for(lambda: all(has_exited(relay.pid) for relay in relays), "no relay is left")
    assert "Traceback" not in member.log()


def test_relay_stops_reading_while_its_member_is_suspended(cluster):
    [member] = cluster.members
    process = psutil.Process(member.pid)
    process.suspend()
    try:
        with socket.create_connection(member.target.split(":"), timeout=2) as client, pytest.raises(TimeoutError):
            client.sendall(bytes(100 << 20))
    finally:
        process.resume()
    assert has_value(cluster)


@pytest.mark.skipif(not psutil.LINUX, reason="changes the limit of another process")
def test_member_logs_that_a_relay_refuses_connections(cluster):
    [member] = cluster.members
    host, port = member.target.rsplit(":", 1)
    for relay in relays_of(member):
        relay.rlimit(psutil.RLIMIT_NOFILE, (3, 3))
    with socket.create_connection((host, int(port))):
        wait_for(lambda: "refusing connections" in member.log(), "the warning")

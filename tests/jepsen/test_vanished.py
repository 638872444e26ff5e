"""Tests clients that disappear during a partition, without their connections being closed."""

import socket
import struct
from pathlib import Path

import pytest

from tests.jepsen.checkers.resources import use_of
from tests.jepsen.network import Network
from tests.jepsen.run import make_system
from tests.kvstore.rpc.raw import PING, PREFACE, SETTINGS, frame
from tests.support.cluster import Member
from tests.support.waiting import wait_for

# The time allowed for a member to close the connection. It needs about 20 s. Without the member's probes, the kernel
# would keep the connection for 15 minutes or forever.
GIVEN_UP_SECONDS = 60.0


def connected(network: Network, member: Member) -> socket.socket:
    """Return an HTTP/2 client socket whose SETTINGS frame the member has answered."""

    def connect() -> socket.socket:
        client = socket.create_connection((network.address[member.name], member.client_port), 5.0)
        client.sendall(PREFACE + frame(SETTINGS))
        assert client.recv(4096)
        return client

    return network.inside("clients", connect)


@pytest.mark.long
@pytest.mark.timeout(180)
@pytest.mark.parametrize("owed", [False, True], ids=["idle", "owed an answer"])
def test_member_closes_the_connection_of_a_vanished_client(netns: dict[str, str], tmp_path: Path, owed: bool) -> None:
    """If the member did not close it, the connection could stay open for 2 hours.

    The `set` workload with the fault `clients-cut` also exposes such a leak.
    """
    with Network(["m1", "clients"]) as network, make_system(network, 1, tmp_path) as system:
        [member] = system.cluster.members
        member.wait_ready()
        before = use_of(member).sockets
        client = connected(network, member)
        wait_for(lambda: use_of(member).sockets > before, "the client's connection")
        if owed:
            network.cut({("m1", "clients")})
            client.sendall(frame(PING, payload=bytes(8)))
        network.cut({("m1", "clients"), ("clients", "m1")})
        # Close with a single RST, which the partition drops
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        assert use_of(member).sockets > before
        wait_for(lambda: use_of(member).sockets == before, "the member notices that it is gone", GIVEN_UP_SECONDS)

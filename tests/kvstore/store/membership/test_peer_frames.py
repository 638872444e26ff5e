"""Tests the frames that the peers' transport writes to a native channel, which needs no task for them."""

from collections.abc import AsyncIterator
from functools import partial

import pytest

from kvstore.rpc import ChannelTls, ServerTls, make_peer_channel, make_peer_server
from raft.codec import MESSAGES_MAX, decode_batch, encode_hello
from raft.messages import HeartbeatResponse
from raft.transport.grpc import GrpcTransport, PeerIdentity
from raft.types import NodeId
from tests.raft.transports import CLUSTER, GrpcWorld, beat, until
from tests.support.certificates import Certificates


class NativeWorld(GrpcWorld):
    server_tls: ServerTls | None = None
    channel_tls: ChannelTls | None = None

    def make(self, node_id: NodeId, queue_bytes_max: int) -> GrpcTransport:
        return GrpcTransport(
            PeerIdentity(CLUSTER, node_id, 1),
            self.urls(node_id),
            server_factory=partial(make_peer_server, implementation="native", tls=self.server_tls),
            channel_factory=partial(make_peer_channel, implementation="native", tls=self.channel_tls),
        )

    def urls(self, node_id: NodeId) -> list[str]:
        scheme = "https" if self.server_tls else "http"
        return [f"{scheme}://127.0.0.1:{self.ports[node_id]}"]


@pytest.fixture
async def world() -> AsyncIterator[NativeWorld]:
    made = NativeWorld()
    yield made
    for node_id in list(made.transports):
        await made.stop(node_id)


async def test_frame_may_still_need_the_loop_under_tls(world: NativeWorld, certificates: Certificates) -> None:
    world.server_tls = ServerTls(cert_file=certificates.server.cert, key_file=certificates.server.key)
    world.channel_tls = ChannelTls(ca_file=certificates.ca)
    await world.connect(1, 2)
    assert not world.transports[1].send([beat(2, 1, 7)])
    await until(lambda: world.commits(2) == [7])


async def test_no_frame_has_more_messages_than_a_peer_accepts(world: NativeWorld) -> None:
    await world.connect(1, 2)
    world.transports[1].send([HeartbeatResponse(2, 1, 1)] * (MESSAGES_MAX + 1))
    await until(lambda: len(world.received[2]) > MESSAGES_MAX)


async def test_peer_gets_protobuf_again_after_a_downgrade(world: NativeWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    await world.connect(1, 2)
    await world.stop(2)
    await until(lambda: not world.transports[1].connected())

    monkeypatch.setattr("raft.transport.grpc.encode_hello", lambda *identity, **newer: encode_hello(*identity))
    monkeypatch.setattr("raft.transport.grpc.unpack", lambda frame, to, sender: decode_batch(frame))
    await world.connect(2)
    world.transports[1].send([beat(2, 1, 7)])
    await until(lambda: world.commits(2) == [7])

"""Tests when the native server acknowledges the pings with which grpc-go estimates the bandwidth."""

from kvstore.rpc.http2.connection import BANDWIDTH_PING
from kvstore.rpc.server.connection import ping_ack
from tests.kvstore.rpc.raw import DATA, PING, Socket, call, frame, headers, message


def is_pong(found):
    return found.kind == PING


async def test_bandwidth_probe_is_acknowledged_after_later_pings(raw):
    async with await Socket.open((await raw()).port) as peer:
        for stream_id in (1, 3):
            peer.send(frame(PING, 0, 0, BANDWIDTH_PING), frame(PING, 0, 0, b"ordinary"))
            assert [(await peer.until(is_pong)).payload for _ in range(2)] == [b"ordinary", BANDWIDTH_PING]
            peer.send(call(stream_id))  # a response resets the server's ping limit
            await peer.until(lambda found: found.kind == DATA)


async def test_bandwidth_probe_is_acknowledged_when_a_response_is_blocked_by_flow_control(raw, monkeypatch):
    monkeypatch.setattr(ping_ack, "PING_ACK_DELAY_SECONDS", 3600)
    async with await Socket.open((await raw()).port) as peer:
        peer.send(frame(PING, 0, 0, BANDWIDTH_PING), headers(1))
        body = message(bytes(70_000))
        peer.send(*[frame(DATA, 0, 1, body[at : at + 16_000]) for at in range(0, len(body), 16_000)], frame(DATA, 1, 1))
        assert (await peer.until(is_pong)).payload == BANDWIDTH_PING

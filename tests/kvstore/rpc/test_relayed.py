"""A relay passes on the client's address and its backpressure, as well as its bytes."""

import struct

import pytest

from tests.kvstore.rpc.raw import DATA, SETTINGS, WINDOW, Socket, call, frame
from tests.support.waiting import until


@pytest.mark.slow
async def test_unread_response_stays_queued_in_the_member_rather_than_the_relay(raw):
    served = await raw(relays=1)
    served.answers[b"large"] = bytes(64 << 20)
    async with await Socket.open(served.port) as peer:
        peer.send(frame(SETTINGS, 0, 0, struct.pack(">HI", 4, 1 << 30)), frame(WINDOW, 0, 0, b"\x40\0\0\0"))
        peer.send(call(1, b"large"))
        await until(lambda: served.batches)
        [session] = served.server._shared.sessions
        for _ in range(200):  # without backpressure, each call would flush another part of the large response
            assert await served.ask(b"other") == b"other"
        assert session.outbox.queued_bytes > 32 << 20
        assert session.peer.startswith("ipv4:127.0.0.1:")
        size = 0
        while size <= 64 << 20:
            size += len((await peer.until(lambda found: found.kind == DATA)).payload)
        assert size == (64 << 20) + 5
    await until(lambda: session.is_closed)

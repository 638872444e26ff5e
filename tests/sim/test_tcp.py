"""Tests the simulated TCP."""

import asyncio

from raft.testing.loop import SimLoop
from tests.sim.member.options import Options
from tests.sim.member.tcp import Tcp


class Sender(asyncio.Protocol):
    def connection_made(self, transport):
        transport.write(b"first")
        asyncio.get_running_loop().call_later(1, transport.write, b"second")
        asyncio.get_running_loop().call_later(2, transport.close)


class PausingReader(asyncio.Protocol):
    def __init__(self):
        self.events = []

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.events.append(data)
        self.transport.pause_reading()

    def connection_lost(self, error):
        self.events.append("closed")


def test_paused_reader_gets_data_and_the_close_only_after_it_resumes():
    async def main():
        reader = PausingReader()
        tcp = Tcp(Options(), loop)
        tcp.listen("server", lambda: reader)
        await tcp.connect("server", Sender)
        for expected in [b"first"], [b"first", b"second"], [b"first", b"second", "closed"]:
            await asyncio.sleep(10)
            assert reader.events == expected
            reader.transport.resume_reading()

    loop = SimLoop()
    try:
        loop.run_until_complete(main())
    finally:
        loop.bury()

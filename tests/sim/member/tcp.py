"""Simulated TCP, over which clients talk to the real RPC servers of the members.

Each direction of a connection delivers its bytes in order. It may be held up, as when packets are lost and sent again,
and a connection may be reset. A paused process still accepts connections, because its kernel does.
"""

import asyncio
import errno
import math
import socket
from collections.abc import Callable
from itertools import count
from typing import Any, Final, NamedTuple, final

from raft.testing.loop import SECOND, Process, SimLoop
from tests.sim.member.options import Options

ProtocolFactory = Callable[[], Any]

_SLOW_BYTES_PER_SECOND: Final = 150_000  # for each connection of a slow link
_SLOW_PIECE_BYTES: Final = 16_384


class _Port(NamedTuple):
    process: Process
    accept: ProtocolFactory


class _NoSocket:
    """A socket about which the kernel has no statistics."""

    family = socket.AF_UNIX

    def fileno(self) -> int:
        raise OSError(errno.EBADF, "the socket is simulated")


@final
class Tcp:
    def __init__(self, options: Options, loop: SimLoop) -> None:
        self.loop = loop
        self.ends: dict[End, None] = {}  # the open ones
        self.slow_links: set[Process] = set()
        self.deaf_until: dict[Process, int] = {}  # nothing arrives at the process before that time
        self.mute_until: dict[Process, int] = {}  # nothing from the process arrives before that time
        self.last_arrival = 0  # when all that has been sent so far will have arrived
        self.grain = options.client_grain
        self.end_numbers = count()
        self._ports: dict[str, _Port] = {}
        self._port_numbers = count(10_000)
        self._mean_delay = options.client_delay
        self._rng = options.stream("tcp")

    def delay(self) -> int:
        return int(self._mean_delay * (0.5 + self._rng.random()))

    def listen(self, address: str, accept: ProtocolFactory) -> None:
        """Accept connections for as long as the calling process lives."""
        if address in self._ports:  # after a power cut, connections stay silent until the machine is back
            self.reset(self._ports[address].process)
        self._ports[address] = _Port(self.loop.current, accept)

    def is_listening(self, address: str) -> bool:
        return address in self._ports and self._ports[address].process.alive

    async def connect(self, address: str, make_protocol: ProtocolFactory, first_index: int = 0) -> None:
        """Stands in for `kvstore.rpc.address.connect`."""
        await asyncio.sleep(2 * self.delay() / 1e9)
        if not self.is_listening(address):
            raise ConnectionRefusedError(errno.ECONNREFUSED, address)
        port = self._ports[address]
        near = End(self, self.loop.current, make_protocol())
        self.loop.current = port.process  # the acceptor's timers belong to the server
        far = End(self, port.process, port.accept())
        self.loop.current = near.process
        near.connect_to(far, 2379)
        far.connect_to(near, next(self._port_numbers))
        near.read()
        port.process.call_soon(far.read)

    def ends_of(self, process: Process | None) -> list[End]:
        return [end for end in self.ends if end.process is process]

    def reset(self, process: Process) -> None:
        """Close the connections of a process."""
        for end in self.ends_of(process):
            end.close()


@final
class End(asyncio.Transport):
    """One end of a connection."""

    peer: End

    def __init__(self, tcp: Tcp, process: Process, protocol: Any) -> None:
        super().__init__({"socket": _NoSocket()})
        self.process = process
        self._tcp = tcp
        self._protocol = protocol
        self._is_announced = False
        self._is_reading = True
        self._unread = b""
        self._has_peer_closed = False
        self._last_arrival = 0  # when the bytes that this end wrote last will arrive
        self._bytes_under_way = 0
        self._bytes_under_way_max = 65536
        self._is_full = False
        self.bytes_until_reset = math.inf  # the connection breaks after this end has written so many more
        self._number = next(tcp.end_numbers)
        tcp.ends[self] = None

    def __hash__(self) -> int:
        """A stopping server closes a set of transports, whose order must not depend on their addresses."""
        return self._number

    def connect_to(self, peer: End, port: int) -> None:
        self.peer = peer
        self._extra["peername"] = peer.process.name, port

    def hold_up(self, until: int) -> None:
        """Let nothing that this end writes from now on arrive before `until`."""
        self._last_arrival = max(self._last_arrival, until)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self.process.alive or self.is_closing():
            return
        if len(data) > self.bytes_until_reset:
            self._send(bytes(data[: self.bytes_until_reset]))
            self.close()
            return
        self.bytes_until_reset -= len(data)
        if self._tcp.slow_links.isdisjoint((self.process, self.peer.process)):
            self._send(bytes(data))
        else:
            for start in range(0, len(data), _SLOW_PIECE_BYTES):
                piece = bytes(data[start : start + _SLOW_PIECE_BYTES])
                self._send(piece, len(piece) * SECOND // _SLOW_BYTES_PER_SECOND)
        self._bytes_under_way += len(data)
        if self._bytes_under_way > self._bytes_under_way_max and not self._is_full:
            self._is_full = True
            self._protocol.pause_writing()

    def close(self) -> None:
        if not self.is_closing():
            del self._tcp.ends[self]
            self._send(None)
            self.process.call_soon(self._protocol.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return self not in self._tcp.ends

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self.process.call_soon(self.read)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._bytes_under_way_max = high or self._bytes_under_way_max

    def get_write_buffer_size(self) -> int:
        return self._bytes_under_way

    def _send(self, data: bytes | None, duration: int = 0) -> None:
        """Send bytes, or None for the end of the connection."""
        tcp = self._tcp
        busy_until = self.process.busy_until if self.process.alive else 0  # a kill also ends a hanging fsync
        self.hold_up(max(tcp.loop.now, busy_until) + tcp.delay())
        self.hold_up(max(tcp.mute_until.get(self.process, 0), tcp.deaf_until.get(self.peer.process, 0)))
        self._last_arrival += duration
        arrival = -(-self._last_arrival // tcp.grain) * tcp.grain
        tcp.last_arrival = max(tcp.last_arrival, arrival)
        tcp.loop.at(arrival, self.peer._arrive, data, context=tcp.loop.root.context)

    def _acknowledge(self, size: int) -> None:
        self._bytes_under_way -= size
        if self._is_full and self._bytes_under_way <= self._bytes_under_way_max // 4:
            self.process.call_soon(self._resume_writing)

    def _resume_writing(self) -> None:
        if self._is_full and not self.is_closing():
            self._is_full = False
            self._protocol.resume_writing()

    def _arrive(self, data: bytes | None) -> None:
        if data is None:
            self._has_peer_closed = True
        else:
            self._unread += data
            self.peer._acknowledge(len(data))
        self.process.call_soon(self.read)

    def read(self) -> None:
        """Tell the protocol what has happened since the process last ran."""
        if self.is_closing() or not self._is_reading:
            return
        if not self._is_announced:
            self._is_announced = True
            self._protocol.connection_made(self)
        data = self._unread
        self._unread = b""
        if data and not self.is_closing():
            self._protocol.data_received(data)
        if self._has_peer_closed and self._is_reading:
            self.close()

"""The socket between a member and one of its relays, which carries small messages called notes.

All notes of one event loop iteration are sent in one write.

A relay is a child process that owns client sockets and handles their TLS. On the link, a write is its size (8 bytes)
and a marshalled list of notes.
"""

import asyncio
import marshal
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, cast

from kvstore.rpc.tls import ServerTls

Note: TypeAlias = tuple[int, int, Any]  # (kind, connection ID, value)
NO_CONNECTION: Final = 0  # fills in the ID of a note that concerns the whole relay

DATA: Final = 0  # sent in both directions; the value is the connection's bytes
# From the relay
OPENED: Final = 1  # the value is the index of the listening port, and the connection's extra info
WRITTEN: Final = 2  # the value is the number of bytes that have been forwarded to the client
LOST: Final = 3  # the client's connection has closed
WARNING: Final = 9  # for the member's log; the value has the event and its fields
REFUSED: Final = 10  # a TLS handshake has failed; the value has the arguments of TlsRefusals.add
# From the member
READING: Final = 4  # the value says whether the relay should read from the client
CLOSE: Final = 5
ABORT: Final = 6
STOP_LISTENING: Final = 7
RELOAD: Final = 8  # reload the certificates

# The member stops writing to a connection while the relay has more than this many bytes buffered for it.
UNWRITTEN_BYTES_MAX: Final = 512 * 1024
_SIZE_BYTES: Final = 8


@dataclass(frozen=True)
class RelayConfig:
    """The startup parameters of a relay."""

    link: int  # the file descriptor of the socket to the member
    ports: list[tuple[int, ServerTls | None]]  # the file descriptor and the TLS settings of each listening socket
    backlog: int
    handshake_seconds: float


class Link(asyncio.Protocol):
    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport
        self._notes: list[Note] = []
        self._received = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        self._transport.set_write_buffer_limits(high=8 * UNWRITTEN_BYTES_MAX)

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        while len(received) >= _SIZE_BYTES:
            end = _SIZE_BYTES + int.from_bytes(received[:_SIZE_BYTES], "big")
            if len(received) < end:
                return
            notes = marshal.loads(received[_SIZE_BYTES:end])
            del received[:end]
            self.handle(notes)

    def handle(self, notes: list[Note]) -> None:
        raise NotImplementedError

    def send(self, kind: int, connection_id: int, value: Any = None) -> None:
        if not self._notes:
            self.loop.call_soon(self._flush)
        self._notes.append((kind, connection_id, value))

    def close(self) -> None:
        self._flush()
        self._transport.close()

    def _flush(self) -> None:
        notes = self._notes
        self._notes = []
        if notes and not self._transport.is_closing():
            message = marshal.dumps(notes)
            self._transport.write(len(message).to_bytes(_SIZE_BYTES, "big") + message)

"""Cuts the bytes of a connection into pieces for httptools, none of which reaches into the next request.

httptools parses all that it is given, and has no limits: it would start every pipelined request at once, and keep a
header of any length. So it gets a head only when that is complete, and then no more than the head's body.
"""

import re
from typing import Final, final

_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_CHUNK_SIZE: Final = re.compile(rb"[0-9a-fA-F]+")
# httptools skips the body of a request that offers an upgrade, as Java's client does to h2c. Such offers are ignored.
_OTHER_UPGRADE: Final = re.compile(rb"\nupgrade:(?![ \t]*+websocket[ \t]*+\n)[^\n]*+", re.IGNORECASE)


class Malformed(Exception):
    """The request is invalid or too long."""


@final
class Pieces:
    """The connection reports what its parser finds in each piece: `begin_body`, `begin_chunk` and so on."""

    def __init__(self, head_bytes_max: int) -> None:
        """The limit holds for a head, and also for what lies between the chunks of a body or after them."""
        self.buffer = bytearray()
        self.is_in_body = False
        self._head_bytes_max = head_bytes_max
        self._searched = 0  # the end of the head is not before this offset
        self._body_bytes_left: int | None = None  # None if the body has chunks
        self._last_line = b""
        self._chunk_bytes_left = 0
        self._framing_bytes = 0  # the chunk headers and trailers that the parser got since the last content

    @property
    def held_bytes(self) -> int:
        """The bytes that are here or in the parser, and belong to no request's content yet."""
        return len(self.buffer) + self._framing_bytes

    @property
    def is_full(self) -> bool:
        """Whether so many pipelined requests wait that the next head must be among them."""
        return len(self.buffer) >= self._head_bytes_max

    def add(self, data: bytes | memoryview) -> None:
        self.buffer += data

    def begin_body(self, length: int | None) -> None:
        self.is_in_body = True
        self._body_bytes_left = length

    def begin_chunk(self) -> None:
        """The parser has accepted the last line as a chunk's header."""
        self._chunk_bytes_left = int(_CHUNK_SIZE.findall(self._last_line)[0], 16)

    def note_content(self) -> None:
        self._framing_bytes = 0

    def end_body(self) -> None:
        self.is_in_body = False
        self._framing_bytes = 0

    def take(self) -> bytes:
        """Return the next piece of the buffer, which must not be empty, or b"" if it must grow. Raises Malformed."""
        if not self.is_in_body:
            return self._head()
        if self._chunk_bytes_left:
            piece = self._cut(self._chunk_bytes_left)
            self._chunk_bytes_left -= len(piece)
            return piece
        if self._body_bytes_left is None:
            return self._line()
        piece = self._cut(self._body_bytes_left)
        self._body_bytes_left -= len(piece)
        return piece

    def _head(self) -> bytes:
        if self.buffer[0] <= ord(" "):  # a client that speaks TLS would wait in vain
            raise Malformed("a request begins with its method")
        end = _END_OF_HEAD.search(self.buffer, self._searched, self._head_bytes_max)
        if end is None:
            if self.is_full:
                raise Malformed("the head is too long")
            self._searched = max(0, len(self.buffer) - len(b"\n\r"))
            return b""

        self._searched = 0
        # As in etcd, a head's lines may lack the CR. httptools could allow that only for chunks too, which is unsafe.
        lines = self._cut(end.end()).replace(b"\r\n", b"\n")
        return _OTHER_UPGRADE.sub(b"", lines).replace(b"\n", b"\r\n")

    def _line(self) -> bytes:
        """Return one whole line of what lies around the chunks, since the body may end with it."""
        room = self._head_bytes_max - self._framing_bytes
        end = self.buffer.find(b"\n", 0, room) + 1
        if not end and len(self.buffer) >= room:
            raise Malformed("a chunk's header or the trailers are too long")
        self._last_line = self._cut(end)
        self._framing_bytes += end
        return self._last_line

    def _cut(self, size: int) -> bytes:
        piece = bytes(memoryview(self.buffer)[:size])
        del self.buffer[:size]
        return piece

"""Splits a stream of bytes into the JSON documents in it.

A document is not parsed here. To find its end, the braces and brackets outside of strings are counted.
"""

import re
from typing import Final, final

from kvstore.rpc.wire.framing import too_large

_MARKS: Final = re.compile(rb'["{}\[\]]')  # outside a string: a quote, a brace or a bracket
_STRING_MARKS: Final = re.compile(rb'["\\]')  # inside a string: a quote or a backslash
_SPACE: Final = b" \t\r\n"


@final
class Documents:
    def __init__(self, bytes_max: int) -> None:
        """`bytes_max` is the size limit for an incomplete document."""
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._offset = 0  # the offset in _buffer up to which it has been scanned
        self._depth = 0  # the number of open braces and brackets
        self._in_string = False

    def feed(self, piece: bytes) -> list[bytes]:
        """Add bytes and return the documents that they complete. Raises KvError if a document is too long.

        Text that is neither an object nor an array has no detectable end. Only `rest` returns such text.
        """
        self._buffer += piece
        documents: list[bytes] = []
        while (end := self._scan_to_end()) is not None:
            documents.append(bytes(self._buffer[:end]))
            del self._buffer[:end]
            self._offset = 0
        if len(self._buffer) > self._bytes_max:
            raise too_large(len(self._buffer), self._bytes_max)
        return documents

    @property
    def buffered_bytes(self) -> int:
        return len(self._buffer)

    def discard(self) -> None:
        """Free the incomplete document. Do not call `feed` afterwards."""
        self._buffer.clear()

    def rest(self) -> bytes:
        """Return the text after the last complete document, or b"" if it is only whitespace."""
        return bytes(self._buffer).strip(_SPACE)

    def _scan_to_end(self) -> int | None:
        """Continue scanning. Return the offset at which the first document ends, or None if it is incomplete."""
        buffer = self._buffer
        while True:
            pattern = _STRING_MARKS if self._in_string else _MARKS
            mark = pattern.search(buffer, self._offset)
            if mark is None:
                self._offset = len(buffer)
                return None

            self._offset = mark.end()
            byte = mark.group()
            if self._in_string:
                if byte == b'"':
                    self._in_string = False
                elif self._offset < len(buffer):
                    self._offset += 1  # skip the escaped character
                else:
                    self._offset -= 1  # the escaped character has not arrived yet
                    return None
            elif byte == b'"':
                self._in_string = True
            elif byte in b"{[":
                self._depth += 1
            else:
                self._depth = max(0, self._depth - 1)
                if not self._depth:
                    return self._offset

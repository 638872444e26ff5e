"""Splits a stream of bytes into the JSON documents in it.

A document is not parsed here. To find its end, the braces and brackets outside of strings are counted.
"""

import re
from typing import Final, final

from kvstore.rpc.wire.framing import too_large

_MARKS: Final = re.compile(rb'["{}\[\]]')
_IN_TEXT: Final = re.compile(rb'["\\]')
_SPACE: Final = b" \t\r\n"


@final
class Documents:
    def __init__(self, bytes_max: int) -> None:
        """bytes_max: the size limit for an incomplete document."""
        self._bytes_max = bytes_max
        self._held = bytearray()
        self._at = 0  # the offset in _held up to which it has been scanned
        self._depth = 0
        self._in_text = False

    def feed(self, piece: bytes) -> list[bytes]:
        """Add bytes and return the documents that they complete. Raises KvError if a document is too long.

        Text that is neither an object nor an array has no detectable end. Only `rest` returns such text.
        """
        self._held += piece
        found: list[bytes] = []
        while (end := self._next_end()) is not None:
            found.append(bytes(self._held[:end]))
            del self._held[:end]
            self._at = 0
        if len(self._held) > self._bytes_max:
            raise too_large(len(self._held), self._bytes_max)
        return found

    @property
    def held_bytes(self) -> int:
        return len(self._held)

    def discard(self) -> None:
        """Free the incomplete document. Do not call `feed` afterwards."""
        self._held.clear()

    def rest(self) -> bytes:
        """Return the text after the last complete document, or b"" if it is only whitespace."""
        return bytes(self._held).strip(_SPACE)

    def _next_end(self) -> int | None:
        held = self._held
        while True:
            mark = (_IN_TEXT if self._in_text else _MARKS).search(held, self._at)
            if mark is None:
                self._at = len(held)
                return None
            self._at = mark.end()
            byte = mark.group()
            if self._in_text:
                if byte == b'"':
                    self._in_text = False
                elif self._at < len(held):
                    self._at += 1  # skip the escaped character
                else:
                    self._at -= 1  # the escaped character has not arrived yet
                    return None
            elif byte == b'"':
                self._in_text = True
            elif byte in b"{[":
                self._depth += 1
            else:
                self._depth = max(0, self._depth - 1)
                if not self._depth:
                    return self._at

"""HPACK header compression (RFC 7541).

The static table and the Huffman code come from the hpack package. Its decoder is not used, because it takes longer for
the headers of a call than a member takes for the whole call.
"""

from typing import Final, final

from hpack.huffman_table import HUFFMAN_COMPLETE, HUFFMAN_EMIT_SYMBOL, HUFFMAN_FAIL, HUFFMAN_TABLE
from hpack.table import HeaderTable

from kvstore.rpc.http2.frames import Reason, Violation
from kvstore.rpc.wire.metadata import ENTRY_BYTES, Header, Headers

TABLE_BYTES_MAX: Final = 4096  # the default size of the dynamic table, which we do not change

HEADERS_MAX: Final = 1024  # the most headers in one block
NO_TABLE: Final = b"\x20"  # the instruction that sets the size of the dynamic table to 0

_LONG_BYTES: Final = 32
_STATIC: Final[list[Header]] = [(b"", b""), *HeaderTable.STATIC_TABLE]  # indexed from 1
_NEWEST: Final = len(_STATIC)
_INDEXES: Final = {header: index for index, header in enumerate(_STATIC)}
_NAMES: Final = {name: index for index, (name, _) in enumerate(_STATIC)}
_STEPS: Final[dict[int, tuple[int, bytes, bool]]] = {}  # caches the results of _step; there are at most 65,536


def encode(headers: Headers) -> bytes:
    """Encode headers without the dynamic table, so that the block is valid on any connection at any time."""
    parts = []
    for name, value in headers:
        if index := _INDEXES.get((name, value)):
            parts.append(bytes([0x80 | index]))
        elif index := _NAMES.get(name):
            parts += [_integer(index, 0x0F), _integer(len(value), 0x7F), value]
        else:
            parts += [b"\0", _integer(len(name), 0x7F), name.lower(), _integer(len(value), 0x7F), value]
    return b"".join(parts)


def _integer(value: int, mask: int) -> bytes:
    """Encode an integer whose first byte has only the bits of `mask` available (RFC 7541 section 5.1)."""
    if value < mask:
        return bytes([value])

    parts = [mask]
    value = value - mask
    while value >= 0x80:
        parts.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*parts, value])


def _invalid(what: str) -> Violation:
    return Violation(f"a header block has {what}", Reason.COMPRESSION_ERROR)


def decode_huffman(coded: bytes) -> bytes:
    """Decode a Huffman-coded string, one byte at a time. Raises Violation."""
    state = 0
    may_end = True
    parts = []
    for byte in coded:
        key = state + byte
        state, part, may_end = _STEPS[key] if key in _STEPS else _step(key)
        parts.append(part)
    if not may_end:
        raise _invalid("a Huffman code that is cut off")
    return b"".join(parts)


def _step(key: int) -> tuple[int, bytes, bool]:
    """Decode one byte with hpack's state machine, which reads four bits per step. `key` is state * 256 + byte."""
    state = key >> 8
    flags = 0
    part = b""
    for bits in (key >> 4 & 15, key & 15):
        state, flags, symbol = HUFFMAN_TABLE[state * 16 + bits]
        if flags & HUFFMAN_FAIL:
            raise _invalid("an invalid Huffman code")
        if flags & HUFFMAN_EMIT_SYMBOL:
            part += bytes([symbol])
    step = _STEPS[key] = (state << 8, part, bool(flags & HUFFMAN_COMPLETE))
    return step


@final
class Decoder:
    """Decodes the header blocks of one connection, which must be passed in order."""

    def __init__(self) -> None:
        self.changes = 0  # counts table changes; a decoded block may be cached until the next change
        self._table = list(_STATIC)  # the static table, followed by the dynamic table
        self._bytes = 0
        self._bytes_max = TABLE_BYTES_MAX
        self._offset = 0  # the position in the block that is being read
        # The last long string is cached, because some clients resend their token in every call.
        self._long_encoded = b""
        self._long_decoded = b""

    def decode(self, block: bytes) -> list[Header]:
        """Decode a header block. Raises Violation."""
        headers: list[Header] = []
        table = self._table
        offset = 0
        end = len(block)

        try:
            while offset < end:
                first = block[offset]
                if 0x80 < first < 0xFF:  # an index that fits into one byte
                    headers.append(table[first - 0x80])
                    offset += 1
                elif len(headers) > HEADERS_MAX:
                    break
                elif 0x40 < first < 0x7F and 0x80 < block[offset + 1] < 0x90:
                    # An indexed name with a short Huffman-coded value, such as a timeout.
                    start = offset + 2
                    offset = start + block[offset + 1] - 0x80
                    name, _ = table[first - 0x40]
                    self._insert((name, decode_huffman(block[start:offset])), headers)
                else:
                    self._offset = offset
                    self._instruction(block, first, headers)
                    offset = self._offset
        except IndexError:
            raise _invalid("no end, or an index beyond the table") from None

        if offset > end:
            raise _invalid("no end")
        if len(headers) > HEADERS_MAX:
            raise Violation(f"more than {HEADERS_MAX} headers", Reason.ENHANCE_YOUR_CALM)
        return headers

    def _instruction(self, block: bytes, first: int, headers: list[Header]) -> None:
        """Decode one instruction, whose kind is in the high bits of its first byte (RFC 7541 section 6)."""
        if first == 0x80:
            raise _invalid("the index 0")
        if first & 0x80:  # a header from the table
            headers.append(self._table[self._integer(block, 0x7F)])
        elif first & 0x40:  # a literal that is added to the table
            self._insert(self._literal(block, 0x3F), headers)
        elif first & 0x20:  # a new size of the table
            self._bytes_max = self._integer(block, 0x1F)
            is_late = len(headers) > 0 or self._offset > _LONG_BYTES
            if is_late or self._bytes_max > TABLE_BYTES_MAX:
                raise _invalid("a size of the table that is too large or comes too late")
            self._evict()
        else:  # a literal that is not added to the table
            headers.append(self._literal(block, 0x0F))

    def _insert(self, header: Header, headers: list[Header]) -> None:
        headers.append(header)
        self._table.insert(_NEWEST, header)
        name, value = header
        self._bytes += len(name) + len(value) + ENTRY_BYTES
        self._evict()

    def _evict(self) -> None:
        self.changes += 1
        while self._bytes > self._bytes_max:
            name, value = self._table.pop()
            self._bytes -= len(name) + len(value) + ENTRY_BYTES

    def _literal(self, block: bytes, mask: int) -> Header:
        index = self._integer(block, mask)
        name = self._table[index][0] if index else self._string(block)
        return name, self._string(block)

    def _string(self, block: bytes) -> bytes:
        is_coded = block[self._offset] & 0x80
        size = self._integer(block, 0x7F)
        raw = block[self._offset : self._offset + size]
        self._offset += size
        if not is_coded:
            return raw
        if not _LONG_BYTES <= size <= TABLE_BYTES_MAX:
            return decode_huffman(raw)
        if raw != self._long_encoded:
            self._long_decoded = decode_huffman(raw)
            self._long_encoded = raw
        return self._long_decoded

    def _integer(self, block: bytes, mask: int) -> int:
        value = block[self._offset] & mask
        self._offset += 1
        if value < mask:
            return value
        for shift in range(0, 35, 7):
            byte = block[self._offset]
            self._offset += 1
            value += (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise _invalid("a number that is too long")

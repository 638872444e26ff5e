"""HPACK header compression (RFC 7541).

The static table and the Huffman code come from the hpack package. Its decoder is not used, because it takes longer for
the headers of a call than a member takes for the whole call.

A header block is a series of instructions. The first byte of each has the kind in its high bits, and begins an integer:

    1xxxxxxx    indexed: the header at this index of the table
    01xxxxxx    a literal that is inserted into the table: the index of its name, and then its value as a string
    001xxxxx    resize: the new size limit of the dynamic table
    000.xxxx    a literal that is not inserted

In a literal, the index 0 means that the name follows as a string. A string is a Huffman flag, a length and the bytes.
An integer whose bits are all set continues in the following bytes, seven bits at a time.
"""

from typing import Final, final

from hpack.table import HeaderTable

from kvstore.rpc.http2.frames import Reason, Violation
from kvstore.rpc.http2.huffman import decode_huffman
from kvstore.rpc.wire.metadata import ENTRY_BYTES, Header, Headers

TABLE_BYTES_MAX: Final = 4096  # the default size of the dynamic table, which we do not change

HEADERS_MAX: Final = 1024  # the most headers in one block
NO_TABLE: Final = b"\x20"  # the instruction that sets the size of the dynamic table to 0

# The bit that marks each kind of instruction, and the mask of the integer in the same byte.
_INDEXED: Final = 0x80
_INDEXED_MASK: Final = 0x7F
_INSERTED: Final = 0x40
_INSERTED_MASK: Final = 0x3F
_RESIZE: Final = 0x20
_RESIZE_MASK: Final = 0x1F
_LITERAL_MASK: Final = 0x0F
_NEW_NAME: Final = b"\0"  # a literal that is not inserted, and whose name follows

# The first byte of a string.
_HUFFMAN: Final = 0x80
_LENGTH_MASK: Final = 0x7F

# The later bytes of an integer.
_CONTINUES: Final = 0x80
_DIGIT_MASK: Final = 0x7F

# Exclusive upper bounds for the bytes that `Decoder.decode` handles inline: an index must fit into the first byte, and
# a Huffman-coded value must be shorter than 16 bytes. The lower bound is the bare flag, whose index or length is 0.
_INDEXED_END: Final = _INDEXED | _INDEXED_MASK
_INSERTED_END: Final = _INSERTED | _INSERTED_MASK
_SHORT_HUFFMAN_END: Final = _HUFFMAN | 16

_RESIZE_OFFSET_MAX: Final = 32  # resize instructions must be within this many bytes of a block's start
_LONG_BYTES: Final = 32  # a string of at least this size is worth caching

_STATIC: Final[list[Header]] = [(b"", b""), *HeaderTable.STATIC_TABLE]  # indexed from 1
_FIRST_DYNAMIC_INDEX: Final = len(_STATIC)
_INDEX_BY_HEADER: Final = {header: index for index, header in enumerate(_STATIC)}
_INDEX_BY_NAME: Final = {name: index for index, (name, _) in enumerate(_STATIC)}


def encode(headers: Headers) -> bytes:
    """Encode headers without the dynamic table, so that the block is valid on any connection at any time."""
    parts = []
    for name, value in headers:
        if index := _INDEX_BY_HEADER.get((name, value)):
            parts.append(bytes([_INDEXED | index]))
            continue

        if name_index := _INDEX_BY_NAME.get(name):
            parts.append(_encode_integer(name_index, _LITERAL_MASK))
        else:
            name_length = _encode_integer(len(name), _LENGTH_MASK)
            parts += [_NEW_NAME, name_length, name.lower()]
        value_length = _encode_integer(len(value), _LENGTH_MASK)
        parts.append(value_length)
        parts.append(value)
    return b"".join(parts)


def _encode_integer(value: int, mask: int) -> bytes:
    """Encode an integer whose first byte has only the bits of `mask` available (RFC 7541 section 5.1)."""
    if value < mask:
        return bytes([value])

    parts = [mask]
    value = value - mask
    while value > _DIGIT_MASK:
        parts.append(value & _DIGIT_MASK | _CONTINUES)
        value >>= 7
    return bytes([*parts, value])


def _invalid(what: str) -> Violation:
    return Violation(f"a header block has {what}", Reason.COMPRESSION_ERROR)


@final
class Decoder:
    """Decodes the header blocks of one connection, which must be passed in order."""

    def __init__(self) -> None:
        self.changes = 0  # counts table changes; a decoded block may be cached until the next change
        self._table = list(_STATIC)  # the static table, followed by the dynamic table
        self._table_bytes = 0  # the size of the dynamic table
        self._table_bytes_max = TABLE_BYTES_MAX
        self._offset = 0  # the cursor of the `_read_*` methods within one instruction
        # The last long string is cached, because some clients resend their token in every call.
        self._long_encoded = b""
        self._long_decoded = b""

    def decode(self, block: bytes) -> list[Header]:
        """Decode a header block. The two commonest instructions are handled inline, for speed. Raises Violation."""
        headers: list[Header] = []
        table = self._table
        offset = 0  # where the next instruction starts; a local is faster than `self._offset`
        end = len(block)

        try:
            while offset < end:
                first_byte = block[offset]
                is_small_index = _INDEXED < first_byte < _INDEXED_END  # an index from 1 to 126
                if is_small_index:
                    headers.append(table[first_byte & _INDEXED_MASK])
                    offset += 1
                    continue

                if len(headers) > HEADERS_MAX:  # the block is refused below, so skip the costlier instructions
                    break

                inserts_known_name = _INSERTED < first_byte < _INSERTED_END  # the name's index is from 1 to 62
                inserts_short_value = inserts_known_name and _HUFFMAN < block[offset + 1] < _SHORT_HUFFMAN_END
                if inserts_short_value:  # 1 to 15 Huffman-coded bytes, such as a timeout
                    name, _ = table[first_byte & _INSERTED_MASK]
                    size = block[offset + 1] & _LENGTH_MASK
                    start = offset + 2
                    offset = start + size
                    header = (name, decode_huffman(block[start:offset]))
                    headers.append(header)
                    self._insert(header)
                else:
                    offset = self._read_instruction(block, offset, headers)
        except IndexError:  # from `block` if it is truncated, or from `table`
            raise _invalid("no end, or an index beyond the table") from None

        if offset > end:  # the last string is truncated, which slicing does not report
            raise _invalid("no end")
        if len(headers) > HEADERS_MAX:
            raise Violation(f"more than {HEADERS_MAX} headers", Reason.ENHANCE_YOUR_CALM)
        return headers

    def _read_instruction(self, block: bytes, offset: int, headers: list[Header]) -> int:
        """Decode any one instruction, append its header if it has one, and return the offset of the next."""
        self._offset = offset
        first_byte = block[offset]
        if first_byte == _INDEXED:
            raise _invalid("the index 0")
        if first_byte & _INDEXED:
            headers.append(self._table[self._read_integer(block, _INDEXED_MASK)])
        elif first_byte & _INSERTED:
            header = self._read_literal(block, _INSERTED_MASK)
            headers.append(header)
            self._insert(header)
        elif first_byte & _RESIZE:
            self._read_resize(block, follows_header=len(headers) > 0)
        else:  # a literal that is not added to the table
            headers.append(self._read_literal(block, _LITERAL_MASK))
        return self._offset

    def _read_resize(self, block: bytes, follows_header: bool) -> None:
        """Apply a new size limit of the dynamic table, which is valid only at the start of a block."""
        self._table_bytes_max = self._read_integer(block, _RESIZE_MASK)
        is_late = follows_header or self._offset > _RESIZE_OFFSET_MAX
        if is_late or self._table_bytes_max > TABLE_BYTES_MAX:
            raise _invalid("a size of the table that is too large or comes too late")
        self._on_table_changed()

    def _insert(self, header: Header) -> None:
        """Make the header the newest entry of the dynamic table."""
        self._table.insert(_FIRST_DYNAMIC_INDEX, header)
        name, value = header
        self._table_bytes += len(name) + len(value) + ENTRY_BYTES
        self._on_table_changed()

    def _on_table_changed(self) -> None:
        """Count a change of the dynamic table, and drop its oldest entries until it fits."""
        self.changes += 1
        while self._table_bytes > self._table_bytes_max:
            name, value = self._table.pop()
            self._table_bytes -= len(name) + len(value) + ENTRY_BYTES

    def _read_literal(self, block: bytes, mask: int) -> Header:
        index = self._read_integer(block, mask)
        name = self._table[index][0] if index else self._read_string(block)
        return name, self._read_string(block)

    def _read_string(self, block: bytes) -> bytes:
        is_huffman_coded = block[self._offset] & _HUFFMAN
        size = self._read_integer(block, _LENGTH_MASK)
        raw = block[self._offset : self._offset + size]
        self._offset += size
        if not is_huffman_coded:
            return raw
        is_worth_caching = _LONG_BYTES <= size <= TABLE_BYTES_MAX
        if not is_worth_caching:
            return decode_huffman(raw)
        if raw != self._long_encoded:
            self._long_decoded = decode_huffman(raw)
            self._long_encoded = raw
        return self._long_decoded

    def _read_integer(self, block: bytes, mask: int) -> int:
        value = block[self._offset] & mask
        self._offset += 1
        if value < mask:
            return value
        for shift in range(0, 35, 7):  # five bytes are enough for 32 bits
            byte = block[self._offset]
            self._offset += 1
            value += (byte & _DIGIT_MASK) << shift
            if not byte & _CONTINUES:
                return value
        raise _invalid("a number that is too long")

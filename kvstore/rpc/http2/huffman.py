"""Decode HPACK's Huffman code (RFC 7541 section 5.2).

The hpack package has a state machine that reads a nibble, which is four bits, at a time. This module combines two of
its transitions into a step for a whole byte. Steps are computed on first use, and cached in a table with one row for
each state and one column for each byte value.
"""

from typing import Final, final

from hpack.huffman_table import HUFFMAN_COMPLETE, HUFFMAN_EMIT_SYMBOL, HUFFMAN_FAIL, HUFFMAN_TABLE

from kvstore.rpc.http2.frames import Reason, Violation

_NIBBLE_VALUES: Final = 16
_ROW_LENGTH: Final = 256


@final
class _Step:
    """The effect of reading one byte in one state."""

    __slots__ = ("may_end", "next_row_start", "output")

    def __init__(self, next_state: int, output: bytes, may_end: bool) -> None:
        self.next_row_start = next_state * _ROW_LENGTH
        self.output = output
        self.may_end = may_end  # whether a string may end after this byte


_START: Final = _Step(next_state=0, output=b"", may_end=True)
_STEPS: Final[dict[int, _Step]] = {}  # by cell, which is state * _ROW_LENGTH + byte; at most 65,536 entries


def decode_huffman(coded: bytes) -> bytes:
    """Decode a Huffman-coded string. Raises Violation."""
    step = _START
    parts = []
    for byte in coded:
        cell = step.next_row_start + byte
        if cell not in _STEPS:
            _STEPS[cell] = _compute_step(cell)
        step = _STEPS[cell]
        parts.append(step.output)
    if not step.may_end:
        raise Violation("a header block has a Huffman code that is cut off", Reason.COMPRESSION_ERROR)
    return b"".join(parts)


def _compute_step(cell: int) -> _Step:
    state, byte = divmod(cell, _ROW_LENGTH)
    high_nibble, low_nibble = divmod(byte, _NIBBLE_VALUES)
    flags = 0
    output = b""
    for nibble in (high_nibble, low_nibble):
        state, flags, symbol = HUFFMAN_TABLE[state * _NIBBLE_VALUES + nibble]
        if flags & HUFFMAN_FAIL:
            raise Violation("a header block has an invalid Huffman code", Reason.COMPRESSION_ERROR)
        if flags & HUFFMAN_EMIT_SYMBOL:
            output += bytes([symbol])
    return _Step(state, output, may_end=bool(flags & HUFFMAN_COMPLETE))

"""The format of the log on disk: segments and their records (all numbers are little-endian).

    segment = prefix (magic, format, crc) | record SEGMENT or RESET | records ... | zeros

    record  = crc 4 | previous 4 | tag 8 | batch 4 | length 4 | type 1 | kind 1 | zero 2 | index 8 | term 8 | body
              crc       of all that follows, the body included
              previous  crc of the record before it, also across segments: it shows a record in the wrong place
              tag       a random number of the segment: records of other segments do not have it, nor do bytes
                        that a client has written to look like a record
              batch     the offset in this segment of the first record that was written with the same fsync

    type      index@term                      body
    SEGMENT   last entry before the segment   segment id, hard state, compacted index@term, configuration, context
    RESET     the log starts after this       the same; older segments no longer count
    ENTRY     of the entry                    its data
    STATE     commit@term                     vote
    TRUNCATE  last entry that stays           -
    COMPACT   last entry not needed           configuration at index, its context

`batch` distinguishes a torn write from corruption. The records of one fsync may reach the disk partially and in any
order, so after a power failure an invalid record may be followed by valid ones of its own batch. But if a valid record
of a later batch follows, the invalid record's fsync had already returned. That record was therefore on disk, and was
corrupted later.
"""

from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import Final
from zlib import crc32

from raft.types import Configuration, EntryKind, HardState, Index, Term

FORMAT: Final = 2
FORMATS: Final = (1, FORMAT)  # the formats that can be read; in format 1 every context is empty
MAGIC: Final = b"raft-log"
PREFIX: Final = Struct("<8sII")
HEAD: Final = Struct("<IIQIIBBHQQ")
HEAD_CRC: Final = Struct("<I")
HEAD_REST: Final = Struct("<IQIIBBHQQ")  # the part of the head that the CRC covers
VOTE: Final = Struct("<Q")
_ORIGIN: Final = Struct("<QQQQQQ")

HEAD_SIZE: Final = HEAD.size
_TAG_OFFSET: Final = 8
_ORIGIN_BYTES_MAX: Final = 1024 * 1024  # enough for 100,000 members; a larger size indicates corruption


class RecordType(IntEnum):
    SEGMENT = 1
    RESET = 2
    ENTRY = 3
    STATE = 4
    TRUNCATE = 5
    COMPACT = 6


ENTRY: Final = int(RecordType.ENTRY)  # a plain int, because it is compared for every record
KINDS: Final = frozenset(int(kind) for kind in EntryKind)


class Malformed(Exception):
    """The bytes are invalid. The caller decides whether that is a torn write or corruption."""


@dataclass(frozen=True, slots=True)
class Origin:
    """The first record of a segment. It repeats the log's state, so that older segments can be deleted."""

    segment_id: int
    tag: int
    is_reset: bool
    base_index: Index  # the index of the entry before the segment's first entry
    base_term: Term
    hard_state: HardState
    compacted_index: Index
    compacted_term: Term
    configuration: Configuration  # in force at compacted_index
    context: bytes


def encode_head(
    previous: int, tag: int, batch: int, type_: int, index: Index, term: Term, body: bytes = b"", kind: int = 0
) -> tuple[int, bytes]:
    """Return the CRC and the head of a record. On disk the body follows the head."""
    rest = HEAD_REST.pack(previous, tag, batch, len(body), type_, kind, 0, index, term)
    crc = crc32(body, crc32(rest))
    return crc, HEAD_CRC.pack(crc) + rest


def decode_configuration(body: bytes) -> tuple[Configuration, bytes]:
    """Return the configuration and the context that follows it. Raises Malformed."""
    try:
        return Configuration.unpack(body)
    except ValueError as error:
        raise Malformed(str(error)) from error


def encode_origin(origin: Origin, previous: int) -> tuple[int, bytes]:
    """Return the CRC of the origin record, which the next record repeats, and the first bytes of the segment."""
    state = origin.hard_state
    body = (
        _ORIGIN.pack(
            origin.segment_id, state.term, state.vote, state.commit, origin.compacted_index, origin.compacted_term
        )
        + origin.configuration.pack()
        + origin.context
    )
    type_ = RecordType.RESET if origin.is_reset else RecordType.SEGMENT
    crc, head = encode_head(previous, origin.tag, 0, type_, origin.base_index, origin.base_term, body)
    prefix = MAGIC + HEAD_CRC.pack(FORMAT)
    return crc, prefix + HEAD_CRC.pack(crc32(prefix)) + head + body


def decode_format(data: bytes) -> int:
    """Return the format number of a segment, which is at the same position in all formats."""
    if len(data) < PREFIX.size:
        raise Malformed("the file is too short")
    magic, format_, crc = PREFIX.unpack_from(data)
    if magic != MAGIC or crc != crc32(data[: PREFIX.size - 4]):
        raise Malformed("the file is not a log segment")
    return int(format_)


@dataclass(frozen=True, slots=True)
class OriginRead:
    origin: Origin
    previous: int  # must equal the last CRC of the previous segment
    crc: int  # the origin's CRC, which the next record repeats
    end: int  # the offset of the next record


def origin_size(data: bytes) -> int:
    """Return the size of a segment's origin, given the first PREFIX.size + HEAD_SIZE bytes of the segment."""
    if len(data) < PREFIX.size + HEAD_SIZE:
        raise Malformed("the file is too short")
    length = HEAD.unpack_from(data, PREFIX.size)[4]
    if length > _ORIGIN_BYTES_MAX:
        raise Malformed(f"first record of {length} bytes")
    return PREFIX.size + HEAD_SIZE + int(length)


def decode_origin(data: bytes) -> OriginRead:
    end = origin_size(data)
    if len(data) < end:
        raise Malformed("the file is too short")
    crc, previous, tag, _, length, type_, _, _, index, term = HEAD.unpack_from(data, PREFIX.size)
    if crc32(data[PREFIX.size + 4 : end]) != crc:
        raise Malformed("the checksum of the first record is wrong")
    if type_ not in (RecordType.SEGMENT, RecordType.RESET) or length < _ORIGIN.size:
        raise Malformed("the first record is of the wrong type")
    body = data[end - length : end]
    segment_id, state_term, vote, commit, compacted_index, compacted_term = _ORIGIN.unpack_from(body)
    configuration, context = decode_configuration(body[_ORIGIN.size :])
    origin = Origin(
        segment_id=segment_id,
        tag=tag,
        is_reset=type_ == RecordType.RESET,
        base_index=index,
        base_term=term,
        hard_state=HardState(state_term, vote, commit),
        compacted_index=compacted_index,
        compacted_term=compacted_term,
        configuration=configuration,
        context=context,
    )
    return OriginRead(origin, previous, crc, end)


def find_later_batch(data: bytes, offset: int, tag: int) -> int | None:
    """Return the offset of a valid record from an fsync batch that begins after `offset`, or None."""
    needle = tag.to_bytes(8, "little")
    view = memoryview(data)
    found = data.find(needle, offset + _TAG_OFFSET)
    while found >= 0:
        start = found - _TAG_OFFSET
        stop = start + HEAD_SIZE
        if stop <= len(data):
            crc, _, _, batch, length, _, _, _, _, _ = HEAD.unpack_from(data, start)
            stop += length
            if offset < batch <= start and stop <= len(data) and crc32(view[start + 4 : stop]) == crc:
                return start
        found = data.find(needle, found + 1)
    return None

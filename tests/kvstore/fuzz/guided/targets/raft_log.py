"""Fuzzes the Raft log on disk. Each piece of an input is a record, to which the target adds checksums, tag and length.

Recovery and the inspection reader must agree on whether the log is usable, and on its content. A recovered log must
accept another entry, and have the same content at the next start.
"""

import json
from pathlib import Path
from struct import Struct
from zlib import crc32

from kvstore.operations.debug import log as shown
from kvstore.pb.command_pb2 import MemberChange
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.state.command import Op, encode_batch, encode_request
from raft.errors import Corrupt, UnknownFormat
from raft.storage.directory import file_name
from raft.storage.dump import read_log
from raft.storage.record import FORMAT, HEAD, HEAD_CRC, MAGIC, RecordType, encode_head
from raft.storage.segmented import SegmentedStorage
from raft.types import INDEX_MAX, Configuration, Entry, EntryKind, HardState
from tests.kvstore.fuzz.guided.support import CUT, scratch

MODULES = (
    *(f"raft.storage.{name}" for name in ("dump", "record", "recovery", "segment")),
    "kvstore.operations.debug.log",
)
WORDS = (b"\xff" * 8, b"\xff" * 7 + b"\x7f")

PIECE = Struct("<BBBQQ")  # flags, type, kind, index, term
NEW_FILE = 1
NEW_BATCH = 2
DAMAGED = 4
RAW = 8
PREFIX = MAGIC + HEAD_CRC.pack(FORMAT)
SEGMENTS_MAX = 8


def seeds() -> list[bytes]:
    put = encode_batch(9, [encode_request(Op.PUT, PutRequest(key=b"k").SerializeToString(), 7, 1, 1)])
    change = Configuration((1, 2), (3,)).pack() + MemberChange(op=1).SerializeToString()
    found = []
    with scratch() as folder:
        storage = SegmentedStorage(folder, segment_bytes=400)
        storage.load()
        storage.reset(1, 1, Configuration((1, 2)))
        for term, first in ((1, 2), (2, 3), (2, 5), (3, 6)):
            entries = [
                Entry(first, term, put, EntryKind.COMMAND),
                Entry(first + 1, term, change, EntryKind.CONFIGURATION),
            ]
            storage.save(HardState(term, 1, first - 1), entries, True)
            if first == 6:
                storage.compact(5, Configuration((1, 2), (3,)))
            found.append(_pieces(folder))
        storage.close()
    return found


def _pieces(folder: Path) -> bytes:
    pieces = []
    for one in read_log(folder).records():
        batch = HEAD.unpack_from(one.path.read_bytes(), one.offset)[3]
        flags = NEW_FILE if one.type in (RecordType.SEGMENT, RecordType.RESET) else NEW_BATCH * (batch == one.offset)
        pieces.append(PIECE.pack(flags, one.type, one.kind, one.index, one.term) + one.body)
    return CUT.join(pieces)


def _write(folder: Path, data: bytes) -> None:
    files: dict[int, bytearray] = {}
    content = bytearray()
    chain = 0
    batch = 0
    for piece in data.split(CUT):
        flags, type_, kind, index, term = PIECE.unpack_from(piece.ljust(PIECE.size, b"\0"))
        body = piece[PIECE.size :]
        if flags & NEW_FILE and len(files) < SEGMENTS_MAX:
            content = files[int.from_bytes(body[:1])] = bytearray(PREFIX + HEAD_CRC.pack(crc32(PREFIX)))
            batch = 0
        elif flags & NEW_BATCH or not batch:
            batch = len(content)
        if flags & RAW:
            content += piece[1:]
        else:
            chain, head = encode_head(chain, 0x7A67_7A67_7A67_7A00 + len(files), batch, type_, index, term, body, kind)
            content += head + body
            content[-1] ^= flags & DAMAGED
    for number, content in files.items():
        (folder / file_name(number)).write_bytes(content)


def check(data: bytes) -> bool:
    with scratch() as folder:
        _write(folder, data)
        image = read_log(folder)
        entries = list(image.entries(0, 1 << 64))
        json.dumps([shown.summary(image), *shown.entries(image, 0, 1 << 64, True), *shown.records(image, 0, 1 << 64)])
        try:
            state, first, found = _recover(folder)
        except Corrupt, UnknownFormat:
            assert [problem for problem in image.problems if "torn at" not in problem]
            return False
        assert (first, found) == (image.first_index, entries)
        assert (state.term, state.vote) == (image.hard_state.term, image.hard_state.vote)
        assert state.commit == min(image.hard_state.commit, image.last_index)
        if found and found[-1].index < INDEX_MAX:
            assert _recover(folder) == (state, first, [*found, _next(found[-1])])
    return True


def _next(last: Entry) -> Entry:
    return Entry(last.index + 1, last.term, bytes(1 << 16), EntryKind.COMMAND)


def _recover(folder: Path) -> tuple[HardState, int, list[Entry]]:
    """Recover the log and append one entry. Return the hard state, first index and entries from before the append."""
    storage = SegmentedStorage(folder)
    state = storage.load().hard_state
    try:
        entries = storage.entries(storage.first_index, storage.last_index, 1 << 30)
        assert len(entries) == storage.last_index - storage.first_index + 1
        assert all(storage.term_at(entry.index) == entry.term for entry in entries)
        if entries and entries[-1].index < INDEX_MAX:
            storage.save(None, [_next(entries[-1])], True)
        return state, storage.first_index, entries
    finally:
        storage.close()

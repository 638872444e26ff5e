"""Encode and decode the messages of a snapshot transfer. Decoders raise MalformedMessage for invalid input.

Everything from a peer is bounded: the number of files, their names and sizes, and the size of a piece. A name is never
a path.
"""

import re
from dataclasses import dataclass
from typing import Final
from zlib import crc32

from google.protobuf.message import DecodeError

from raft.codec import encode_hello
from raft.core.membership import decode_configuration, encode_configuration
from raft.errors import MalformedMessage
from raft.pb import peer_pb2 as pb
from raft.snapshot import SnapshotFile, SnapshotHeader
from raft.types import INDEX_MAX, NodeId, SnapshotMeta

FILES_MAX: Final = 16_384
HEADER_BYTES_MAX: Final = 4 * 1024 * 1024
# Maximum size of a received piece. Older leaders send pieces of this size, and so do transfers with one RPC per piece.
PIECE_BYTES_MAX: Final = 256 * 1024
CHUNK_BYTES_MAX: Final = PIECE_BYTES_MAX + 256  # a piece with its other fields
SNAPSHOT_BYTES_MAX: Final = 2**46
_NAME: Final = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,199}")
_SHA256_BYTES: Final = 32
_REASON_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class Piece:
    file: int  # the file's position in the header's list
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Ack:
    hello: bytes  # in the first response: the receiver's identity
    offsets: list[int]  # in the first response: how much of each file the receiver has
    taken: int  # the bytes that the receiver has stored
    installed: bool
    failed: str  # the reason if the transfer has failed, and otherwise ""


def encode_header(header: SnapshotHeader) -> bytes:
    meta = header.meta
    files = [pb.SnapshotFile(name=f.name, size=f.size, sha256=bytes.fromhex(f.sha256)) for f in header.files]
    return pb.SnapshotChunk(
        header=pb.SnapshotHeader(
            term=header.term,
            index=meta.index,
            index_term=meta.term,
            configuration=encode_configuration(meta.configuration, meta.context),
            files=files,
        )
    ).SerializeToString()


def decode_header(data: bytes, sender: NodeId) -> SnapshotHeader:
    """Decode and validate the first message of a transfer. Raises MalformedMessage."""
    if len(data) > HEADER_BYTES_MAX:
        raise MalformedMessage(f"a snapshot's header of {len(data)} bytes is too large")
    chunk = _parse(pb.SnapshotChunk, data)
    if chunk.WhichOneof("body") != "header":
        raise MalformedMessage("a snapshot that does not start with its header")
    header = chunk.header
    if not (0 < header.index <= INDEX_MAX and 0 < header.index_term <= header.term <= INDEX_MAX):
        raise MalformedMessage(f"a snapshot cannot be at {header.index}@{header.index_term} in term {header.term}")
    if not 0 < len(header.files) <= FILES_MAX:
        raise MalformedMessage(f"a snapshot must not have {len(header.files)} files")
    files = [_file(file) for file in header.files]
    if len({file.name for file in files}) < len(files) or sum([file.size for file in files]) > SNAPSHOT_BYTES_MAX:
        raise MalformedMessage("a snapshot has a file twice, or is too large")
    configuration, context = decode_configuration(header.configuration)
    meta = SnapshotMeta(header.index, header.index_term, configuration, context)
    return SnapshotHeader(meta, sender, header.term, files)


def _file(file: pb.SnapshotFile) -> SnapshotFile:
    if not _NAME.fullmatch(file.name) or len(file.sha256) != _SHA256_BYTES or file.size > SNAPSHOT_BYTES_MAX:
        raise MalformedMessage(f"a snapshot's file {file.name[:200]!r} of {file.size} bytes")
    return SnapshotFile(file.name, file.size, file.sha256.hex())


def encode_piece(piece: Piece) -> bytes:
    body = pb.SnapshotPiece(file=piece.file, offset=piece.offset, crc=crc32(piece.data), data=piece.data)
    return pb.SnapshotChunk(piece=body).SerializeToString()


def decode_piece(data: bytes) -> Piece:
    """Decode a piece. Raises MalformedMessage, also for a wrong checksum."""
    if len(data) > CHUNK_BYTES_MAX:
        raise MalformedMessage(f"a snapshot's piece of {len(data)} bytes is too large")
    chunk = _parse(pb.SnapshotChunk, data)
    piece = Piece(chunk.piece.file, chunk.piece.offset, chunk.piece.data)  # each access to the field copies its data
    if not piece.data:
        raise MalformedMessage("a snapshot's piece without data")
    if crc32(piece.data) != chunk.piece.crc:
        raise MalformedMessage("a snapshot piece was corrupted in transit")
    return piece


def encode_greeting(cluster_id: int, node_id: NodeId, instance: int, offsets: list[int]) -> bytes:
    hello = pb.Hello.FromString(encode_hello(cluster_id, node_id, instance))
    return pb.SnapshotAck(hello=hello, offsets=offsets).SerializeToString()


def encode_ack(taken: int, installed: bool = False) -> bytes:
    return pb.SnapshotAck(taken=taken, installed=installed).SerializeToString()


def encode_failure(reason: str) -> bytes:
    return pb.SnapshotAck(failed=reason[:_REASON_MAX] or "no reason given").SerializeToString()


def decode_ack(data: object) -> Ack:
    """Decode a receiver's response. Raises MalformedMessage, also at the end of the stream."""
    if not isinstance(data, bytes) or len(data) > HEADER_BYTES_MAX:
        raise MalformedMessage("the receiver closed the stream without a response")
    ack = _parse(pb.SnapshotAck, data)
    return Ack(ack.hello.SerializeToString(), list(ack.offsets), ack.taken, ack.installed, ack.failed)


def _parse[Body: (pb.SnapshotChunk, pb.SnapshotAck)](kind: type[Body], data: bytes) -> Body:
    try:
        return kind.FromString(data)
    except DecodeError as error:
        raise MalformedMessage(f"not a message about a snapshot: {error}") from error

"""Writes a backup file: a first line, a block with the header, the blocks of the body, and an empty block.

    pieces of the body, of any size  ->  compress  ->  encrypt, if there is a key  ->  blocks

A *block* is a length, a checksum and data. Each checksum is seeded with the one before it.
"""

import io
import json
from collections.abc import Iterable, Iterator
from typing import Any, Final, final

from xxhash import xxh3_64_intdigest

from kvstore.operations.backup.complete.codec.format import (
    BLOCK_BYTES_MAX,
    BLOCK_HEAD,
    END_BLOCK,
    PIECE_BYTES,
    VERSION,
    BackupError,
)
from kvstore.operations.backup.complete.codec.reader import Decoder

_LEVEL: Final = -1  # highest Zstandard level without entropy coding; entropy coding would halve the speed
_COPY_LEVEL: Final = -100_000  # a Zstandard level that hardly looks for matches, and so is nearly a plain copy
_SAMPLE_BYTES: Final = 16 << 10
_SAVING_MIN: Final = 0.15  # data is compressed only if a sample of it shrinks by this fraction
_JOINED_BYTES_MIN: Final = PIECE_BYTES // 4


def encode(kind: str, header: dict[str, Any], pieces: Iterable[bytes], key: bytes | None = None) -> Iterator[bytes]:
    """Yield the bytes of a file whose body is the concatenation of `pieces`. The first item holds the header."""
    from zstandard import ZstdCompressor

    encoder = Encoder(kind, header, key)
    yield encoder.start
    compress = ZstdCompressor(level=_LEVEL).compress
    copy = ZstdCompressor(level=_COPY_LEVEL).compress
    for piece in _joined(pieces):
        sample = _sample_of(piece)
        is_compressible = len(compress(sample)) < len(sample) * (1 - _SAVING_MIN)
        yield encoder.add(compress(piece) if is_compressible else copy(piece))
    yield encoder.finish()


def _sample_of(piece: memoryview) -> memoryview:
    if len(piece) <= 2 * _SAMPLE_BYTES:
        return piece
    middle = len(piece) // 2
    return piece[middle : middle + _SAMPLE_BYTES]


def _joined(pieces: Iterable[bytes]) -> Iterator[memoryview]:
    """Join small pieces into larger ones, because each piece is compressed separately."""
    waiting: list[bytes] = []
    size = 0
    for piece in pieces:
        waiting.append(piece)
        size += len(piece)
        if size >= _JOINED_BYTES_MIN:
            yield memoryview(b"".join(waiting))
            waiting = []
            size = 0
    if size:
        yield memoryview(b"".join(waiting))


@final
class Encoder:
    """Builds a file from compressed data. The caller writes out `start`, the `add` results, then `finish()`."""

    def __init__(self, kind: str, header: dict[str, Any], key: bytes | None) -> None:
        first_line = f"kvstore {kind} {VERSION}\n".encode()
        header_json = json.dumps({**header, "encrypted": key is not None}, separators=(",", ":")).encode()
        if len(header_json) > BLOCK_BYTES_MAX:
            raise BackupError(
                f"the header of the {kind} has {len(header_json)} bytes, and the limit is {BLOCK_BYTES_MAX}"
            )

        self._checksum = xxh3_64_intdigest(first_line)
        self._encryptor = None
        if key is not None:
            from cryptography.cobblestone import Cobblestone256Encryptor

            self._encryptor = Cobblestone256Encryptor(key, first_line + header_json)
        self.start = first_line + self._block(header_json)

    def add(self, compressed: bytes) -> bytes:
        if self._encryptor is None:
            return self._blocks(compressed)
        return self._blocks(self._encryptor.update(compressed))

    def finish(self) -> bytes:
        rest = self._encryptor.finalize() if self._encryptor else b""
        return self._blocks(rest) + self._block(END_BLOCK)

    def _blocks(self, data: bytes) -> bytes:
        starts = range(0, len(data), BLOCK_BYTES_MAX)
        return b"".join([self._block(data[start : start + BLOCK_BYTES_MAX]) for start in starts])

    def _block(self, data: bytes) -> bytes:
        """Encode the next block, and advance the chain of checksums."""
        self._checksum = xxh3_64_intdigest(data, self._checksum)
        return BLOCK_HEAD.pack(len(data), self._checksum) + data


@final
class Recoder:
    """Verifies an unencrypted file while it arrives, and encrypts the file if there is a key.

    Each *part* of the input is one item that `encode` has yielded, so it consists of whole blocks.
    """

    def __init__(self, first_part: bytes, name: str, kind: str, key: bytes | None) -> None:
        self._decoder = Decoder(io.BytesIO(first_part), name, kind)
        self.header = self._decoder.header
        self._encoder = None if key is None else Encoder(kind, self.header, key)
        self.start = first_part if self._encoder is None else self._encoder.start
        self.is_complete = False

    def add(self, part: bytes) -> Iterator[bytes]:
        """Yield the bytes of the new file that correspond to the next input part. Raises BackupError."""
        if self._encoder is None:
            for block in self._decoder.blocks_in(part):
                self.is_complete = block == END_BLOCK
            yield part
            return

        for block in self._decoder.blocks_in(part):
            self.is_complete = block == END_BLOCK
            yield self._encoder.finish() if self.is_complete else self._encoder.add(block)

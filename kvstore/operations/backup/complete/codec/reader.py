"""Reads a backup file: a first line, a block with the header, the blocks of the body, and an empty block.

    blocks  ->  verify  ->  decrypt, if the file is encrypted  ->  decompress  ->  pieces of the body

A *block* is a length, a checksum and data. Each checksum is seeded with the one before it.
"""

import io
import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import IO, Any, final

from xxhash import xxh3_64_intdigest

from kvstore.operations.backup.complete.codec.format import (
    BLOCK_BYTES_MAX,
    BLOCK_HEAD,
    END_BLOCK,
    FIRST_LINE,
    PIECE_BYTES,
    VERSION,
    BackupError,
    Corrupt,
    KeyNeeded,
)


@final
class Decoder:
    """Reads a file once, from its start. All methods raise BackupError, and OSError if `file` does."""

    def __init__(self, file: IO[bytes], name: str, kind: str, keys: Sequence[bytes] = ()) -> None:
        """Read the header. `name` is the file's name in error messages."""
        self.name = name
        self.file = file
        self.key: bytes | None = None  # the key that decrypts the file, once a piece has been decrypted
        self._keys = keys

        first_line = file.readline(64)
        match = FIRST_LINE.fullmatch(first_line)
        if match is None or match["kind"] != kind.encode():
            raise Corrupt(f"{name} is not a kvstore {kind}, or its beginning is corrupt")
        version = int(match["version"])
        if version != VERSION:
            raise BackupError(f"{name} has format {version}, which this version cannot read; use a newer one")

        self.offset = len(first_line)  # how much of the file has been read
        # The running checksum of everything that has been read.
        self.checksum = xxh3_64_intdigest(first_line)
        header_json = self.next_block()
        self._context = first_line + header_json  # the encryption authenticates these bytes too
        try:
            self.header: dict[str, Any] = json.loads(header_json)
            self.is_encrypted = bool(self.header.pop("encrypted"))
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise self.corrupt("its header is invalid") from error

    def pieces(self) -> Iterator[bytes]:
        """Yield the body in pieces of at most PIECE_BYTES. Only reading to the end proves that the file is complete."""
        from zstandard import ZstdDecompressor, ZstdError

        source = PieceFile(self._decrypted() if self.is_encrypted else self.blocks())
        try:
            reader = ZstdDecompressor().stream_reader(source, PIECE_BYTES, read_across_frames=True)
            while piece := reader.read(PIECE_BYTES):
                yield piece
        except ZstdError as error:
            raise self.corrupt(str(error)) from error

    def blocks(self) -> Iterator[bytes]:
        """Yield the body as it is stored. This checks all checksums, and needs no key."""
        while data := self.next_block():
            yield data
        if self.file.read(1):
            raise self.corrupt(f"it goes on after its end at byte {self.offset}")

    def blocks_in(self, continuation: bytes) -> Iterator[bytes]:
        """Verify and yield the next blocks of a file that is still arriving. `continuation` holds whole blocks."""
        self.file = io.BytesIO(continuation)
        while self.file.tell() < len(continuation):
            yield self.next_block()

    def corrupt(self, cause: str) -> BackupError:
        return Corrupt(f"{self.name} is corrupt: {cause}; copy it again, or use another file")

    def _decrypted(self) -> Iterator[bytes]:
        if not self._keys:
            raise KeyNeeded(f"{self.name} is encrypted; give its key with --key-file")

        decryptor = _MultiKeyDecryptor(self.name, self._keys, self._context)
        for block in chain(self.blocks(), [END_BLOCK]):
            self.key, plaintext = decryptor.decrypt(block)
            yield plaintext

    def next_block(self) -> bytes:
        """Read one block and verify its checksum. An empty block marks the end of the file."""
        start = self.offset
        size, checksum = BLOCK_HEAD.unpack(self._read(BLOCK_HEAD.size))
        if size <= BLOCK_BYTES_MAX:
            data = self._read(size)
            if xxh3_64_intdigest(data, self.checksum) == checksum:
                self.checksum = checksum
                return data
        raise self.corrupt(f"the block at byte {start} does not match its checksum")

    def _read(self, size: int) -> bytes:
        data = self.file.read(size)
        self.offset += len(data)
        if len(data) < size:
            raise Corrupt(f"{self.name} is truncated after {self.offset} bytes; copy it again, or use another file")
        return data


@final
class _MultiKeyDecryptor:
    """Decrypts a file with whichever of several keys fits, by trying all of them until they fail.

    The encrypted body begins with a check value for its key, so a wrong key fails before it returns any data.
    """

    def __init__(self, file_name: str, keys: Sequence[bytes], context: bytes) -> None:
        from cryptography.cobblestone import Cobblestone256Decryptor

        self._file_name = file_name
        self._candidates = {key: Cobblestone256Decryptor(key, context) for key in keys}

    def decrypt(self, block: bytes) -> tuple[bytes, bytes]:
        """Return a key that fits, and the next plaintext. The last block must be END_BLOCK."""
        from cryptography.exceptions import InvalidTag

        plaintext_by_key: dict[bytes, bytes] = {}
        for key, decryptor in self._candidates.items():
            with suppress(InvalidTag):
                plaintext_by_key[key] = decryptor.finalize() if block == END_BLOCK else decryptor.update(block)
        if not plaintext_by_key:
            raise BackupError(
                f"{self._file_name} was encrypted with another key, or has been tampered with; "
                "a key file may hold several keys, one on each line"
            )
        self._candidates = {key: self._candidates[key] for key in plaintext_by_key}
        return plaintext_by_key.popitem()


@final
class PieceFile(io.RawIOBase):
    """A readable file that consists of `pieces`. One read never goes past the end of the current piece."""

    def __init__(self, pieces: Iterable[Any]) -> None:
        self._pieces = iter(pieces)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        return self.readall() if size < 0 else bytes(self.take(size))

    def readinto(self, buffer: Any) -> int:
        data = self.take(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def take(self, size: int) -> memoryview:
        """Read up to `size` bytes without copying them. The result is empty at the end."""
        while not self._rest:
            piece = next(self._pieces, None)
            if piece is None:
                break
            self._rest = memoryview(piece)
        data = self._rest[:size]
        self._rest = self._rest[size:]
        return data

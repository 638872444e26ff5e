"""The file format of complete backups and shipped logs: a readable header, then a compressed body.

    "kvstore KIND 1\\n"   the kind of file and the version of the format
    block                 the header as JSON, which is never encrypted, so that files can be listed without a key
    blocks                the body: Zstandard frames, inside one Cobblestone-256 message if it is encrypted
    empty block           the end

A block is its length, its XXH3 checksum and its data. Each checksum is seeded with the one before it, so a block that
is changed, missing or out of order is found before its data is used, and without the key. Cobblestone is the C2SP
format for chunked encryption. The header is passed to it as the context, so the header is authenticated too.
"""

import io
import json
import re
from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from struct import Struct
from typing import IO, Any, Final, final

from xxhash import xxh3_64_intdigest

PIECE_BYTES: Final = 1 << 20
BLOCK_BYTES_MAX: Final = 4 << 20  # a header must fit into one block
_VERSION: Final = 1
_FIRST_LINE: Final = re.compile(rb"kvstore (?P<kind>[a-z]+) (?P<version>[0-9]+)\n")  # "kvstore backup 1\n"
_BLOCK_HEAD: Final = Struct(">IQ")  # the length and the checksum of a block
_END_BLOCK: Final = b""
_LEVEL: Final = -1  # highest Zstandard level without entropy coding; entropy coding would halve the speed
_COPY_LEVEL: Final = -100_000  # a Zstandard level that hardly looks for matches, and so is nearly a plain copy
KEYS_MAX: Final = 100  # maximum number of keys in a key file
_SAMPLE_BYTES: Final = 16 << 10
_SAVING_MIN: Final = 0.15  # data is compressed only if a sample of it shrinks by this fraction
UNCHECKED_PLAINTEXT: Final = "writing plaintext without --backup-key-file, though unreadable backups may be encrypted"


class BackupError(Exception):
    """A backup operation failed. The message is one line that names the file and the cause."""


class Corrupt(BackupError):
    """The file is damaged, so no key and no other version could read it."""


class KeyNeeded(BackupError):
    """The file is encrypted, and no key was given."""


def missing_key(location: str) -> BackupError:
    """Return the error for a member without a key that tries to write to an encrypted destination."""
    return BackupError(
        f"{location} is encrypted, but this member has no --backup-key-file; "
        "to stop encrypting, use another destination"
    )


def read_keys(path: Path | None) -> list[bytes]:
    """Read a key file with one key per line. The first key encrypts, and any key may decrypt. Raises BackupError."""
    if path is None:
        return []
    try:
        with path.open("rb") as file:
            # Bound the read, in case this is the wrong file. Allow 64 digits and as much white space for each key.
            words = file.read(128 * KEYS_MAX).removeprefix(BOM_UTF8).split()
    except OSError as error:
        raise BackupError(f"cannot read the key file {path}: {error.strerror}") from error

    if len(words) > KEYS_MAX:
        raise BackupError(f"the key file {path} may hold at most {KEYS_MAX} keys")
    if not words or not all(re.fullmatch(rb"[0-9a-fA-F]{64}", word) for word in words):
        raise BackupError(
            f"the key file {path} must hold 64 hexadecimal digits on each line; create one with: openssl rand -hex 32"
        )
    return [bytes.fromhex(word.decode()) for word in words]


def read_key(path: Path | None) -> bytes | None:
    """Read the key file's first key, which is used for encryption. Raises BackupError."""
    return next(iter(read_keys(path)), None)


def is_encoded(start: bytes) -> bool:
    """Whether a file that begins with these bytes has this format."""
    return start.startswith(b"kvstore ")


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
        if size >= PIECE_BYTES // 4:
            yield memoryview(b"".join(waiting))
            waiting = []
            size = 0
    if size:
        yield memoryview(b"".join(waiting))


@final
class Encoder:
    """Builds a file from compressed data. The caller writes out `start`, the `add` results, then `finish()`."""

    def __init__(self, kind: str, header: dict[str, Any], key: bytes | None) -> None:
        first_line = f"kvstore {kind} {_VERSION}\n".encode()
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
        return self._blocks(rest) + self._block(_END_BLOCK)

    def _blocks(self, data: bytes) -> bytes:
        starts = range(0, len(data), BLOCK_BYTES_MAX)
        return b"".join([self._block(data[start : start + BLOCK_BYTES_MAX]) for start in starts])

    def _block(self, data: bytes) -> bytes:
        """Encode the next block, and advance the chain of checksums."""
        self._checksum = xxh3_64_intdigest(data, self._checksum)
        return _BLOCK_HEAD.pack(len(data), self._checksum) + data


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
        match = _FIRST_LINE.fullmatch(first_line)
        if match is None or match["kind"] != kind.encode():
            raise Corrupt(f"{name} is not a kvstore {kind}, or its beginning is corrupt")
        version = int(match["version"])
        if version != _VERSION:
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

    def corrupt(self, cause: str) -> BackupError:
        return Corrupt(f"{self.name} is corrupt: {cause}; copy it again, or use another file")

    def _decrypted(self) -> Iterator[bytes]:
        from cryptography.cobblestone import Cobblestone256Decryptor
        from cryptography.exceptions import InvalidTag

        if not self._keys:
            raise KeyNeeded(f"{self.name} is encrypted; give its key with --key-file")

        # Give each block to one decryptor per key. The encrypted body begins with a check value for its key, so a
        # decryptor with a wrong key fails before it returns any data. `plaintext` therefore comes from the right key.
        decryptors = {key: Cobblestone256Decryptor(key, self._context) for key in self._keys}
        for block in chain(self.blocks(), [_END_BLOCK]):
            for key, decryptor in list(decryptors.items()):
                try:
                    plaintext = decryptor.finalize() if block == _END_BLOCK else decryptor.update(block)
                except InvalidTag:
                    del decryptors[key]
                else:
                    self.key = key
            if not decryptors:
                raise BackupError(
                    f"{self.name} was encrypted with another key, or has been tampered with; "
                    "a key file may hold several keys, one on each line"
                )
            yield plaintext

    def next_block(self) -> bytes:
        """Read one block and verify its checksum. An empty block marks the end of the file."""
        start = self.offset
        size, checksum = _BLOCK_HEAD.unpack(self._read(_BLOCK_HEAD.size))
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
class Recoder:
    """Verifies an unencrypted file while it arrives, and encrypts the file if there is a key.

    The input must be split into the same parts that `encode` yields.
    """

    def __init__(self, first_part: bytes, name: str, kind: str, key: bytes | None) -> None:
        self._decoder = Decoder(io.BytesIO(first_part), name, kind)
        self.header = self._decoder.header
        self._encoder = None if key is None else Encoder(kind, self.header, key)
        self.start = first_part if self._encoder is None else self._encoder.start
        self.is_complete = False

    def add(self, part: bytes) -> Iterator[bytes]:
        """Yield the bytes of the new file that correspond to the next input part. Raises BackupError."""
        file = io.BytesIO(part)
        self._decoder.file = file  # the decoder continues its chain of checksums in this part
        while file.tell() < len(part):
            data = self._decoder.next_block()
            self.is_complete = data == _END_BLOCK
            if self._encoder is not None:
                yield self._encoder.finish() if self.is_complete else self._encoder.add(data)
        if self._encoder is None:
            yield part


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

"""Opens a file or stdin as text, in the encoding in which it was saved."""

import codecs
import io
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Final

from kvstore.kvctl.importing.records import Reading, Unreadable

CHUNK_BYTES: Final = 1 << 20
CHARACTERS_MAX: Final = 256 << 20  # maximum length of a line or document, which must fit in memory

_BYTE_ORDER_MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32",  # tested first, because this BOM begins with the BOM of UTF-16
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8",
}
# The first bytes of zip (including .xlsx), gzip, zstd and .xls files.
_ARCHIVE_SIGNATURES: Final = (b"PK\x03\x04", b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xd0\xcf\x11\xe0")
# Almost any bytes decode as Windows-1252, so this pattern looks for signs of another encoding: UTF-8 sequences, long
# runs of non-ASCII bytes (other scripts), and symbols inside words (other Latin code pages).
_NOT_CP1252: Final = re.compile(
    rb"[\xc2-\xdb][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\x80-\xff]{4}"
    rb"|[A-Za-z][\x80-\x84\x86-\x89\xa1-\xac\xaf-\xb3\xb9\xbc-\xbf][a-z]"
)


@contextmanager
def open_as_text(source: Path, options: Reading) -> Iterator[IO[str]]:
    """Yield a file, or stdin for "-", as a text stream.

    The stream is seekable, decodes without errors, and keeps its line endings.
    """
    with ExitStack() as stack:
        is_stdin = str(source) == "-"
        file: IO[bytes] = sys.stdin.buffer if is_stdin else stack.enter_context(source.open("rb"))
        if is_stdin or not file.seekable():
            pipe = file
            file = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(pipe, file)

        encoding = _choose_encoding(file, options)
        if encoding == "utf-8":
            encoding = "utf-8-sig"  # drops a byte order mark
        file.seek(0)
        yield io.TextIOWrapper(file, encoding, newline="")


def lines_from_start(file: IO[str]) -> Iterator[str]:
    """Rewind the file, and yield its lines."""
    file.seek(0)
    while line := file.readline(CHARACTERS_MAX + 1):
        yield _check_length(line).removeprefix("\ufeff")  # concatenated files have a byte order mark in each part


def read_whole(file: IO[str]) -> str:
    """Return all of the text, with Unix line endings."""
    file.seek(0)
    content = _check_length(file.read(CHARACTERS_MAX + 1)).removeprefix("\ufeff")
    return content.replace("\r\n", "\n").replace("\r", "\n")


def has_content(line: str) -> bool:
    """Return whether the line is neither blank nor a comment."""
    stripped = line.strip()
    return bool(stripped) and not stripped.startswith("#")


def _check_length(text: str) -> str:
    if len(text) > CHARACTERS_MAX:
        raise Unreadable(f"a line or document is over {CHARACTERS_MAX >> 20} MiB; split it, or use JSON Lines")
    return text


def _choose_encoding(file: IO[bytes], options: Reading) -> str:
    """Return an encoding that decodes the whole file. Warns if it falls back to Windows-1252. Raises Unreadable."""
    file.seek(0)
    start = file.read(4096)
    if start.startswith(_ARCHIVE_SIGNATURES):
        raise Unreadable("this is a compressed file or a workbook; unpack it, or save it as CSV")

    stated_encoding = _canonical_name(options.encoding) if options.encoding else _encoding_from_first_bytes(start)
    encoding = stated_encoding or "utf-8"
    bad_line = _undecodable_line(file, encoding)
    if bad_line is None:
        return encoding
    if not stated_encoding and _looks_like_cp1252(file):
        options.warn(
            "the text is not UTF-8 and was read as Windows-1252; --encoding overrides this", f"line {bad_line}"
        )
        return "cp1252"
    raise Unreadable(
        f"line {bad_line}: not valid {encoding.upper()}; the file is truncated or binary, or needs --encoding"
    )


def _encoding_from_first_bytes(start: bytes) -> str | None:
    """Return the encoding that a byte order mark or a zero byte in the first character shows."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if start.startswith(mark):
            return encoding
    # In UTF-16, an ASCII character has a zero byte: "a" is 00 61 in big-endian order, and 61 00 in little-endian.
    if start[:1] == b"\0":
        return "utf-16-be"
    if start[1:2] == b"\0":
        return "utf-16-le"
    return None


def _canonical_name(encoding: str) -> str:
    try:
        "a".encode(encoding)  # unlike `codecs.lookup`, this also rejects non-text codecs
    except LookupError:
        raise Unreadable(f"--encoding {encoding} is unknown; use a name such as utf-8, cp1250 or shift_jis") from None
    return codecs.lookup(encoding).name


def _chunks(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    return iter(lambda: file.read(CHUNK_BYTES), b"")


def _undecodable_line(file: IO[bytes], encoding: str) -> int | None:
    """Return the number of the first line that is not in this encoding, or None if all lines are."""
    decoder = codecs.getincrementaldecoder(encoding)()
    line = 1
    try:
        for chunk in _chunks(file):
            line += decoder.decode(chunk).count("\n")
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        return line + error.object[: error.start].count(b"\n")
    except UnicodeError:  # UTF-16 without a byte order mark
        return line
    return None


def _looks_like_cp1252(file: IO[bytes]) -> bool:
    """Return whether the file looks like text in Windows-1252."""
    for chunk in _chunks(file):
        if b"\0" in chunk or _NOT_CP1252.search(chunk):
            return False
    return _undecodable_line(file, "cp1252") is None

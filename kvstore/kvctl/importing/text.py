"""Opens a file or stdin as text. It is UTF-8, unless a byte order mark or --encoding names another encoding."""

import codecs
import io
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Final

from kvstore.kvctl.importing.records import Reading, Unreadable

CHARACTERS_MAX: Final = 256 << 20  # maximum length of a line or document, which must fit in memory

_BYTE_ORDER_MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32",  # tested first, because this BOM begins with the BOM of UTF-16
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8",
}
_ADVICE: Final = "name its encoding with --encoding, such as cp1252 or utf-16-le, or unpack it if it is compressed"


@contextmanager
def open_as_text(source: Path, options: Reading) -> Iterator[IO[str]]:
    """Yield a file, or stdin for "-", as a seekable text stream that keeps its line endings. Raises Unreadable."""
    with ExitStack() as stack:
        is_stdin = str(source) == "-"
        file: IO[bytes] = sys.stdin.buffer if is_stdin else stack.enter_context(source.open("rb"))
        if is_stdin or not file.seekable():
            pipe = file
            file = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(pipe, file)

        file.seek(0)
        encoding = _stated_encoding(file.read(4), options)
        file.seek(0)
        try:
            text = io.TextIOWrapper(file, encoding, newline="")
        except LookupError:
            raise Unreadable(f"--encoding {encoding} is unknown; use a name such as cp1250 or shift_jis") from None
        try:
            yield text
        except UnicodeError as error:
            raise Unreadable(f"line {_line_of(error, file)}: not valid {encoding.upper()}; {_ADVICE}") from None


def _stated_encoding(start: bytes, options: Reading) -> str:
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if start.startswith(mark):
            return encoding
    if b"\0" in start and not options.encoding:  # UTF-16 without a mark can be valid UTF-8, with other keys
        raise Unreadable(f"line 1: a NUL byte is not text in UTF-8; {_ADVICE}")
    return options.encoding or "utf-8"


def _line_of(error: UnicodeError, file: IO[bytes]) -> int:
    """Return the number of the line at which decoding has failed. The error has the bytes that were read last."""
    if not isinstance(error, UnicodeDecodeError):  # --encoding utf-16, without a byte order mark
        return 1
    offset = file.tell() - len(error.object) + error.start
    file.seek(0)
    line = 1
    while chunk := file.read(min(offset - file.tell(), io.DEFAULT_BUFFER_SIZE)):
        line += chunk.count(b"\n")
    return line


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

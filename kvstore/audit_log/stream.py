"""Writes the lines of --audit-log from a thread, so that a full disk or a blocked pipe never blocks the event loop.

Lines that cannot be written yet wait in a bounded buffer. When the buffer is full, new lines are dropped, and a later
AuditDropped event reports how many.
"""

import errno
import json
import os
import stat
import threading
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, final

import structlog

from kvstore.settings.audit import AuditSettings

log = structlog.get_logger(__name__)

BUFFER_BYTES: Final = 32 << 20
RETRY_SECONDS: Final = 0.1
CLOSE_SECONDS: Final = 2.0
_STDOUT_PATH: Final = "-"
_STDOUT_DESCRIPTOR: Final = 1
_NOT_OPEN: Final = -1  # in place of a file descriptor

encode: Final = json.JSONEncoder(separators=(",", ":")).encode  # escapes everything but printable ASCII


def timestamp() -> str:
    return datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


@final
class AuditStream:
    """The event loop calls `add`, and a thread writes the lines."""

    def __init__(self, settings: AuditSettings, member: str) -> None:
        """Raises OSError if the file cannot be opened."""
        self.settings = settings
        self.member = member
        self.written = 0  # lines
        self.dropped = 0  # lines
        self.refused = 0  # requests that were refused because they could not be logged; events.py counts them
        # A file that record.py creates and sets here. It is deleted once the stream has been closed without a loss.
        self.marker: Path | None = None

        self._error = ""  # why the last write failed, or "" if it succeeded
        self._chunks: deque[bytes] = deque()  # the buffer; a chunk has the lines of one call of `_queue`
        # Each of the two byte counts is changed by only one thread, so they need no lock.
        self._added_bytes = self._written_bytes = 0
        self._chunk_offset = 0  # how much of the first chunk has been written
        # How many of the dropped lines have been reported in AuditDropped events.
        self._reported_drops = 0

        self._file = _NOT_OPEN
        try:
            self._open()
        except OSError as error:
            if error.errno != errno.ENXIO:  # a named pipe may get its reader later
                raise OSError(error.errno, f"--audit-log: cannot open {settings.path}: {error.strerror}") from None

        self._is_closing = False
        self._wakeup = threading.Event()
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._thread.start()

    @property
    def is_failing(self) -> bool:
        """Whether the last write failed, or the buffer is more than half full.

        The other half of the buffer is reserved for the events of requests that are already in flight.
        """
        buffered_bytes = self._added_bytes - self._written_bytes
        return bool(self._error) or buffered_bytes > BUFFER_BYTES // 2

    @property
    def is_refusing(self) -> bool:
        """Whether requests that would be logged must be refused now (--audit-log-on-failure=refuse)."""
        return self.settings.refuses and self.is_failing

    def line(self, ts: str, event: dict[str, Any]) -> str:
        return encode({"ts": ts, "member": self.member, **event})

    def add(self, lines: list[str]) -> None:
        """Queue lines for writing. Call it regularly, even without lines, so that it can report those it dropped."""
        was_dropping = self.dropped != self._reported_drops
        if was_dropping and not self.is_failing:
            self._report_drops()

        buffered_bytes = self._added_bytes - self._written_bytes
        if buffered_bytes < BUFFER_BYTES:
            self._queue(lines)
        elif lines:
            if not was_dropping:  # log only the first drop of a series
                log.error("the audit stream is dropping events", reason=self._error or "its reader is too slow")
            self.dropped += len(lines)

    def _report_drops(self) -> None:
        count = self.dropped - self._reported_drops
        self._reported_drops = self.dropped
        log.error("the audit stream has dropped events", count=count)
        self._queue([self.line(timestamp(), {"kind": "admin", "action": "AuditDropped", "count": count})])

    def _queue(self, lines: list[str]) -> None:
        if lines:
            chunk = ("\n".join(lines) + "\n").encode()
            self._added_bytes += len(chunk)
            self._chunks.append(chunk)
            self._wakeup.set()

    def close(self) -> None:
        """Write the remaining lines. Blocks for at most CLOSE_SECONDS."""
        self._is_closing = True
        self._wakeup.set()
        self._thread.join(CLOSE_SECONDS)
        unwritten = sum(chunk.count(b"\n") for chunk in self._chunks.copy())
        lost = self.dropped - self._reported_drops + unwritten
        if lost:
            log.error("the audit stream has dropped events", count=lost)

    # The thread

    def _run(self) -> None:
        is_last = False
        while not is_last:
            self._wakeup.wait(RETRY_SECONDS if self._error else None)
            self._wakeup.clear()
            is_last = self._is_closing  # read before writing, so that all lines from before `close` are written
            try:
                while self._chunks:
                    self._write_first_chunk()
            except OSError as error:
                if not self._error:
                    log.error("cannot write the audit stream", reason=error.strerror)
                self._error = error.strerror or "unknown error"
        if self._file != _NOT_OPEN:
            self._close_file()

    def _close_file(self) -> None:
        # If this block fails, the marker file stays, and the next start reports a gap in the audit log.
        with suppress(OSError):
            if stat.S_ISREG(os.fstat(self._file).st_mode):
                os.fsync(self._file)
            is_complete = not self._chunks and self.dropped == self._reported_drops
            if is_complete and self.marker is not None:
                self.marker.unlink()
        os.close(self._file)

    def _write_first_chunk(self) -> None:
        """Write the rest of the oldest chunk, and remove it from the buffer. Raises OSError."""
        chunk = self._chunks[0]
        if self._needs_opening():
            self._open()
            # Repeat a line that the old file has only in part.
            self._chunk_offset = chunk.rfind(b"\n", 0, self._chunk_offset) + 1
        while self._chunk_offset < len(chunk):
            self._chunk_offset += os.write(self._file, memoryview(chunk)[self._chunk_offset :])

        self._chunks.popleft()
        self._chunk_offset = 0
        self._error = ""
        self._written_bytes += len(chunk)
        self.written += chunk.count(b"\n")

    def _needs_opening(self) -> bool:
        """Whether the file has not been opened yet, or log rotation has moved it away."""
        if self._file == _NOT_OPEN:
            return True
        if str(self.settings.path) == _STDOUT_PATH:
            return False
        try:
            return not os.path.samestat(self.settings.path.stat(), os.fstat(self._file))
        except FileNotFoundError:
            return True

    def _open(self) -> None:
        path = self.settings.path
        if str(path) == _STDOUT_PATH:
            self._file = os.dup(_STDOUT_DESCRIPTOR)
            return
        old = self._file
        # Without O_NONBLOCK, opening a named pipe would wait for its reader.
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)
        if old != _NOT_OPEN:
            os.close(old)
        os.set_blocking(self._file, True)
        self._end_cut_line()

    def _end_cut_line(self) -> None:
        """Append a newline if a crash has cut the file's last line."""
        path = self.settings.path
        status = os.fstat(self._file)
        has_lines = stat.S_ISREG(status.st_mode) and status.st_size > 0
        if not has_lines or not os.access(path, os.R_OK):
            return
        with path.open("rb") as file:
            last_byte = os.pread(file.fileno(), 1, status.st_size - 1)
        if last_byte != b"\n":
            os.write(self._file, b"\n")

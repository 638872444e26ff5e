"""Forwards a child's output through the worker, line by line, if that output goes to a pipe or a socket.

The system may split a long write to a pipe or a socket, so the lines of different processes could be interleaved.
Within one process, the lock of a buffered stream keeps lines whole. Writes to a file or a terminal are not split, so a
child writes to those directly.

Forwarded lines of up to 4 MiB stay whole.
"""

import os
import stat
import sys
import threading
from contextlib import suppress
from typing import Final, TextIO, final

STDOUT: Final = 1
STDERR: Final = 2
LINE_BYTES_MAX: Final = 4 << 20  # a longer line is passed on in pieces


@final
class ChildOutput:
    """The output of one child. `stdout` and `stderr` are its descriptors, or None if it inherits the worker's."""

    def __init__(self) -> None:
        self._threads: list[threading.Thread] = []
        self.stdout: int | None = None
        self.stderr: int | None = None

    def open(self) -> None:
        if _may_split(STDERR):
            self.stderr = self._forward(sys.__stderr__)
        if _may_split(STDOUT):
            is_shared = self.stderr is not None and os.path.sameopenfile(STDOUT, STDERR)
            self.stdout = self.stderr if is_shared else self._forward(sys.__stdout__)

    def close(self) -> None:
        """Close the worker's copies of the descriptors, once the child has them."""
        for descriptor in {self.stdout, self.stderr}:
            if descriptor is not None:
                os.close(descriptor)

    @property
    def is_drained(self) -> bool:
        return not any(thread.is_alive() for thread in self._threads)

    def _forward(self, stream: TextIO | None) -> int:
        """Start a thread that copies from a new pipe to the stream, and return the pipe's writing end."""
        source, sink = os.pipe()
        thread = threading.Thread(target=_copy_lines, args=(source, stream), name="child output", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            os.close(source)
            os.close(sink)
            raise
        self._threads.append(thread)
        return sink


def _may_split(descriptor: int) -> bool:
    try:
        mode = os.fstat(descriptor).st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _copy_lines(source: int, stream: TextIO | None) -> None:
    with open(source, "rb") as lines:
        while line := lines.readline(LINE_BYTES_MAX):
            if len(line) < LINE_BYTES_MAX and not line.endswith(b"\n"):
                line += b"\n"  # the child exited in the middle of a line
            if stream is not None:
                with suppress(OSError, ValueError):  # a closed log must not block the child
                    stream.buffer.write(line)
                    stream.buffer.flush()

"""The places in the user's code from which operations are called."""

import linecache
from types import FrameType
from typing import NamedTuple

from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.lenient.bytecode import Line, line_digest
from kvstore.tasks.workflows.lines import shown_line, user_frames


class Site(NamedTuple):
    """A place in the user's code, with the calls that have led there."""

    stack_hash: int = 0  # a hash of the calls, which is valid only in this process
    calls: tuple[Line, ...] = ()  # the call stack, with the innermost call first
    is_exiting: bool = False  # one of the calls exits a context manager

    @property
    def line(self) -> str:
        """FILE:NUMBER of the innermost call, preferably outside of installed packages."""
        return shown_line([(call.code.co_filename, call.number) for call in self.calls])

    @property
    def code_digest(self) -> int:
        """A digest of the loaded code of `line`. It is never 0, which marks an operation that has no line."""
        shown = self.line
        for call in self.calls:
            if shown == f"{call.code.co_filename}:{call.number}":
                return 1 + line_digest(call) % 2**32
        return 1

    @property
    def text_digest(self) -> bytes:
        """A digest of the text of `line`, only for workers of version 0.3 and for the records that they wrote."""
        file, _, number = self.line.rpartition(":")
        text = linecache.getline(file, int(number)) if number.isdigit() else ""
        return digest(text.strip())[:8].encode()

    @property
    def is_cleanup(self) -> bool:
        """Whether this runs at the end of a `with` block, or in an `except` or `finally` block."""
        return self.is_exiting or any(call.is_in_handler for call in self.calls)

    @property
    def precedes_work(self) -> bool:
        """Whether an `await`, a step or a child follows before the end of the enclosing `except` or `finally` block."""
        for call in self.calls:
            if call.precedes_work:
                return True
            if call.is_in_handler:
                return False
        return False


def site_of(frames: list[FrameType], outer: Site) -> Site:
    """Return the site of a stack, given from its innermost frame. `outer` is where its asyncio task was started."""
    stack_hash = outer.stack_hash
    calls = []
    for frame in user_frames(frames):
        stack_hash = hash((stack_hash, id(frame.f_code), frame.f_lasti))
        calls.append(Line(frame.f_code, frame.f_lineno))
    if not calls:
        return outer

    is_exiting = outer.is_exiting or any(frame.f_code.co_name in ("__aexit__", "__exit__") for frame in frames)
    return Site(stack_hash, (*calls, *outer.calls), is_exiting)

"""The places in a workflow's code from which it calls steps, children, sleeps and waits.

A site gives an error message its line, lets a replay recognise an `asyncio.sleep` whose duration has changed, and shows
whether a call is cleanup, which may still run after a cancellation.
"""

import linecache
from types import FrameType
from typing import Final, NamedTuple

from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.lenient.bytecode import Line, line_digest
from kvstore.tasks.workflows.loop.lines import shown_index, shown_line, user_frames

_DIGEST_MIN: Final = 1  # in the journal, 0 means that a call has no digest
_DIGEST_COUNT: Final = 2**32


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
    def _shown_call(self) -> Line | None:
        """The call that `line` names."""
        if not self.calls:
            return None
        files = [call.code.co_filename for call in self.calls]
        return self.calls[shown_index(files)]

    @property
    def code_digest(self) -> int:
        """A digest of the loaded code of `line`."""
        call = self._shown_call
        if call is None:
            return _DIGEST_MIN
        return _DIGEST_MIN + line_digest(call) % _DIGEST_COUNT

    @property
    def text_digest(self) -> bytes:
        """A digest of the text of `line`, only for workers of version 0.3 and for the records that they wrote."""
        call = self._shown_call
        text = linecache.getline(call.code.co_filename, call.number) if call and call.number else ""
        return digest(text.strip())[:8].encode()

    @property
    def is_cleanup(self) -> bool:
        """Whether this runs at the end of a `with` block, or in an `except` or `finally` block."""
        return self.is_exiting or any(call.is_in_handler for call in self.calls)

    @property
    def precedes_work(self) -> bool:
        """Whether the enclosing `except` or `finally` block goes on with another `await`, step or child.

        In a handler that calls `await sleep(5)` and then `await step(refund)`, this holds only for the sleep.
        """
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

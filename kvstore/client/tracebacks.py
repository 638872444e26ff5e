"""Formats the error that the cluster stores for a task, a step, a run or a message."""

import asyncio
import os
from traceback import TracebackException, format_tb
from typing import Final

from kvstore.common.task_rules import ERROR_LENGTH_MAX, shorten

MESSAGE_LENGTH_MAX: Final = 2000  # of an exception's message, or of any other single part of a stored error
LEFT_OUT: Final = "  [...]\n"
_OWN_FOLDERS: Final = tuple(os.path.dirname(path) + os.sep for path in (os.path.dirname(__file__), asyncio.__file__))


def stored_error(error: BaseException) -> str:
    """Return a traceback without the frames of kvstore and asyncio. If it is too long, whole frames are left out."""
    parts, summary = _format(error, _OWN_FOLDERS)
    blocks: list[str] = []
    for part in parts:
        # A note comes line by line, and that of a failed step holds the step's traceback.
        if blocks and blocks[-1].startswith('  File "') and part.startswith("    "):
            part = blocks.pop() + part  # noqa: PLW2901
        blocks.append(shorten(part, MESSAGE_LENGTH_MAX))
    if sum(map(len, blocks)) <= ERROR_LENGTH_MAX:
        return "".join(blocks)
    # The exception's line comes first in importance, then the outermost frames, and then the innermost ones.
    kept = {max([at for at, block in enumerate(blocks) if summary[:80] in block], default=len(blocks) - 1)}
    left = ERROR_LENGTH_MAX - 2 * len(LEFT_OUT) - len(blocks[min(kept)])
    for order, reserve in ((range(len(blocks)), left - ERROR_LENGTH_MAX // 5), (reversed(range(len(blocks))), 0)):
        for at in order:
            if at not in kept:
                if left - len(blocks[at]) < reserve:
                    break
                kept.add(at)
                left -= len(blocks[at])
    return "".join(
        [block if at in kept else LEFT_OUT for at, block in enumerate(blocks) if at in kept or not at or at - 1 in kept]
    )


def full_traceback(error: BaseException, length: int) -> str:
    """Return the traceback with all frames, for a log."""
    return shorten("".join([shorten(part, length // 2) for part in _format(error, ())[0]]), length)


def _format(error: BaseException, hidden: tuple[str, ...]) -> tuple[list[str], str]:
    """Return the parts of the traceback as valid Unicode without NUL characters, and the exception's first line."""
    try:
        whole = TracebackException.from_exception(error, compact=True)
        left = [whole]
        while left:
            one = left.pop()
            one.stack[:] = [frame for frame in one.stack if not frame.filename.startswith(hidden)]
            left += filter(None, [one.__cause__, one.__context__, *(one.exceptions or ())])
        parts = [next(line for line in whole.format_exception_only() if not line.startswith(" ")), *whole.format()]
    except BaseException:  # formatting runs the exception's own code
        line = f"{type(error).__name__}: <cannot be formatted>\n"
        parts = [line, *format_tb(error.__traceback__), line]
    summary, *parts = [part.encode(errors="backslashreplace").decode().replace("\0", "\\x00") for part in parts]
    return parts, summary.partition("\n")[0]

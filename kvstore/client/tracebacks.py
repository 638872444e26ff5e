"""Formats the error that the cluster stores for a task, a step, a run or a message."""

import asyncio
import os
from collections.abc import Iterable
from traceback import TracebackException, format_tb
from typing import Final

from kvstore.common.task_rules import ERROR_LENGTH_MAX, shorten

# The maximum length of an exception's message, or of any other single part of a stored error.
MESSAGE_LENGTH_MAX: Final = 2000
LEFT_OUT: Final = "  [...]\n"
# The exception's line is found by this many leading characters, because the rest may have been cut out.
SUMMARY_LENGTH: Final = 80

_KVSTORE_FOLDER: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep
_ASYNCIO_FOLDER: Final = os.path.dirname(asyncio.__file__) + os.sep


def stored_error(error: BaseException) -> str:
    """Return a traceback without the frames of kvstore and asyncio. If it is too long, whole frames are left out."""
    parts, exception_line = _format(error, hidden=(_KVSTORE_FOLDER, _ASYNCIO_FOLDER))
    blocks = _join_frames(parts)
    if sum(map(len, blocks)) <= ERROR_LENGTH_MAX:
        return "".join(blocks)

    kept = _blocks_to_keep(blocks, exception_line)
    text = ""
    for index, block in enumerate(blocks):
        if index in kept:
            text += block
        elif index == 0 or index - 1 in kept:  # a gap begins here
            text += LEFT_OUT
    return text


def full_traceback(error: BaseException, length: int) -> str:
    """Return the traceback with all frames, for a log."""
    parts, _ = _format(error, hidden=())
    text = "".join(shorten(part, length // 2) for part in parts)
    return shorten(text, length)


def _join_frames(parts: list[str]) -> list[str]:
    """Join the lines of each stack frame into one block, so that a frame is kept or left out as a whole.

    The traceback of a failed workflow step is attached as an exception note, which Python formats line by line.
    """
    blocks: list[str] = []
    for part in parts:
        block = part
        follows_frame = bool(blocks) and blocks[-1].startswith('  File "')
        if follows_frame and part.startswith("    "):
            block = blocks.pop() + part
        blocks.append(shorten(block, MESSAGE_LENGTH_MAX))
    return blocks


def _blocks_to_keep(blocks: list[str], exception_line: str) -> set[int]:
    """Return the indexes of the blocks that fit: the exception's line, some outermost frames, and the innermost."""
    indexes = range(len(blocks))
    mentions = [index for index in indexes if exception_line[:SUMMARY_LENGTH] in blocks[index]]
    exception_index = max(mentions, default=indexes[-1])
    kept = {exception_index}

    def keep(order: Iterable[int], room: int) -> int:
        """Keep blocks until one does not fit, and return their length."""
        length = 0
        for index in order:
            if index in kept:
                continue
            if length + len(blocks[index]) > room:
                break
            kept.add(index)
            length += len(blocks[index])
        return length

    # Reserve room for two LEFT_OUT markers, one on each side of the exception's line.
    room = ERROR_LENGTH_MAX - 2 * len(LEFT_OUT) - len(blocks[exception_index])
    outermost_length = keep(indexes, room=ERROR_LENGTH_MAX // 5)
    keep(reversed(indexes), room=room - outermost_length)
    return kept


def _format(error: BaseException, hidden: tuple[str, ...]) -> tuple[list[str], str]:
    """Return the parts of the traceback as valid Unicode without NUL characters, and the exception's first line."""
    try:
        traceback = TracebackException.from_exception(error, compact=True)
        _hide_frames(traceback, hidden)
        # A SyntaxError begins with indented lines that show the source.
        exception_line = next(line for line in traceback.format_exception_only() if not line.startswith(" "))
        parts = list(traceback.format())
    except BaseException:  # formatting runs the exception's own code
        exception_line = f"{type(error).__name__}: <cannot be formatted>\n"
        parts = [*format_tb(error.__traceback__), exception_line]

    first_line, _, _ = exception_line.partition("\n")
    return [_storable(part) for part in parts], _storable(first_line)


def _hide_frames(traceback: TracebackException, folders: tuple[str, ...]) -> None:
    """Remove the frames in these folders, also from chained and grouped exceptions."""
    pending = [traceback]
    while pending:
        current = pending.pop()
        current.stack[:] = [frame for frame in current.stack if not frame.filename.startswith(folders)]
        pending += filter(None, [current.__cause__, current.__context__])
        pending += current.exceptions or []


def _storable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode().replace("\0", "\\x00")

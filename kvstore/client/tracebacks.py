"""Formats the error that the cluster stores for a task, a step, a run or a message.

Python formats a traceback as a list of *parts*. They are joined into *blocks*, such as a frame with its source line.
A traceback that is too long keeps its outermost blocks, its innermost blocks, and the exception's line:

    Traceback (most recent call last):
      File "shop.py", line 9, in checkout
      [...]
      File "bank.py", line 4, in charge
    ValueError: the card has expired
"""

import asyncio
import os
from collections.abc import Iterable
from traceback import TracebackException, format_tb
from typing import Final

from kvstore.common.queues.task_rules import ERROR_LENGTH_MAX, shorten

# The maximum length of an exception's message, or of any other single part of a stored error.
MESSAGE_LENGTH_MAX: Final = 2000
OUTERMOST_LENGTH_MAX: Final = ERROR_LENGTH_MAX // 5  # the innermost frames say more, and get the rest
LEFT_OUT: Final = "  [...]\n"
# The exception's line is found by this many leading characters, because the rest may have been cut out.
SUMMARY_LENGTH: Final = 80

_KVSTORE_FOLDER: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep
_ASYNCIO_FOLDER: Final = os.path.dirname(asyncio.__file__) + os.sep


def stored_error(error: BaseException) -> str:
    """Return a traceback without the frames of kvstore and asyncio. If it is too long, whole frames are left out."""
    parts, exception_line = _format(error, hidden=(_KVSTORE_FOLDER, _ASYNCIO_FOLDER))
    blocks = _shortened_blocks(parts)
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
    part_length_max = length // 2  # so that a huge message leaves room for the frames
    text = "".join(shorten(part, part_length_max) for part in parts)
    return shorten(text, length)


def _shortened_blocks(parts: list[str]) -> list[str]:
    """Make a block of at most MESSAGE_LENGTH_MAX from each frame, and from each other part.

    A frame is usually one part. But a failed workflow step's traceback is an exception note, in which each line is a
    part. Those lines are joined, or a frame could be kept without its source line.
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
    exception_index = _exception_index(blocks, exception_line)
    others = [index for index in range(len(blocks)) if index != exception_index]
    outermost = _take_while_fits(blocks, others, OUTERMOST_LENGTH_MAX)

    kept = {exception_index, *outermost}
    kept_length = sum(len(blocks[index]) for index in kept)
    markers_length = 2 * len(LEFT_OUT)  # there may be a gap on each side of the exception's line
    remaining = others[len(outermost) :]
    innermost = _take_while_fits(blocks, reversed(remaining), ERROR_LENGTH_MAX - kept_length - markers_length)
    return kept.union(innermost)


def _exception_index(blocks: list[str], exception_line: str) -> int:
    """Return the index of the last block that has the exception's line, or else of the last block."""
    summary = exception_line[:SUMMARY_LENGTH]
    mentions = [index for index, block in enumerate(blocks) if summary in block]
    return max(mentions, default=len(blocks) - 1)


def _take_while_fits(blocks: list[str], indexes: Iterable[int], room: int) -> list[int]:
    """Return the leading `indexes` whose blocks together have at most `room` characters."""
    taken = []
    for index in indexes:
        room -= len(blocks[index])
        if room < 0:
            break
        taken.append(index)
    return taken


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

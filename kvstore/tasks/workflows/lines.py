"""Finds the line of the user's code that a message names."""

from collections.abc import Iterable, Sequence
from types import FrameType
from typing import Final

_LIBRARIES: Final = ("asyncio", "threading", "contextlib", "kvstore.tasks", "kvstore.contrib")


def user_frames(frames: Iterable[FrameType]) -> list[FrameType]:
    return [frame for frame in frames if not frame.f_globals.get("__name__", "").startswith(_LIBRARIES)]


def shown_line(calls: Sequence[tuple[str, int]]) -> str:
    """Return FILE:NUMBER of the first call, preferably outside of installed packages."""
    if not calls:
        return "an unknown line"
    own_calls = [(file, number) for file, number in calls if "site-packages" not in file]
    file, number = own_calls[0] if own_calls else calls[0]
    return f"{file}:{number}"

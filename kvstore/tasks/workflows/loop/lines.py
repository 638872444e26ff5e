"""Finds the line of the user's code that a message names."""

from collections.abc import Iterable, Sequence
from types import FrameType
from typing import Final

_LIBRARIES: Final = ("asyncio", "threading", "contextlib", "kvstore.tasks", "kvstore.contrib")


def user_frames(frames: Iterable[FrameType]) -> list[FrameType]:
    return [frame for frame in frames if not frame.f_globals.get("__name__", "").startswith(_LIBRARIES)]


def shown_index(files: Sequence[str]) -> int:
    """Return the index of the first file outside of installed packages, or else 0."""
    return next((index for index, file in enumerate(files) if "site-packages" not in file), 0)


def shown_line(calls: Sequence[tuple[str, int]]) -> str:
    """Return FILE:NUMBER of the first call, preferably outside of installed packages."""
    if not calls:
        return "an unknown line"
    files = [file for file, _ in calls]
    file, number = calls[shown_index(files)]
    return f"{file}:{number}"

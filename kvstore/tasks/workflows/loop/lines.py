"""Finds the line of the user's code that a message names."""

from collections.abc import Iterable
from types import FrameType
from typing import Final

_LIBRARIES: Final = ("asyncio", "threading", "contextlib", "kvstore.tasks", "kvstore.contrib")


def user_line(frames: Iterable[FrameType]) -> str:
    """Return FILE:NUMBER of the first frame of the user's code, preferably outside of installed packages."""
    users = [frame for frame in frames if not frame.f_globals.get("__name__", "").startswith(_LIBRARIES)]
    if not users:
        return "an unknown line"
    shown = next((frame for frame in users if "site-packages" not in frame.f_code.co_filename), users[0])
    return f"{shown.f_code.co_filename}:{shown.f_lineno}"

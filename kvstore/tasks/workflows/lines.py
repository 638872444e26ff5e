"""Finds the line of the user's code that a message names."""

from collections.abc import Iterable, Sequence
from types import FrameType
from typing import Final

_LIBRARIES: Final = ("asyncio", "threading", "contextlib", "kvstore.tasks", "kvstore.contrib")


def user_frames(frames: Iterable[FrameType]) -> list[FrameType]:
    return [frame for frame in frames if not frame.f_globals.get("__name__", "").startswith(_LIBRARIES)]


def shown_line(calls: Sequence[tuple[str, int]]) -> str:
    """Return FILE:NUMBER of the first call, preferably outside of installed packages."""
    shown = [call for call in calls if "site-packages" not in call[0]] or calls
    return "{}:{}".format(*shown[0]) if shown else "an unknown line"

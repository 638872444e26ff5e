"""The places in the user's code from which operations are called."""

import ast
import linecache
from functools import cache
from types import FrameType
from typing import Final, NamedTuple

from kvstore.tasks.workflows.identity import digest

_LIBRARIES: Final = ("asyncio", "threading", "contextlib", "kvstore.tasks", "kvstore.contrib")


class Site(NamedTuple):
    """A place in the user's code, with the calls that have led there."""

    path: int = 0  # a hash of the calls, which is valid only in this process
    calls: tuple[tuple[str, int], ...] = ()  # their files and lines, from the innermost
    is_exiting: bool = False  # one of the calls exits a context manager

    @property
    def line(self) -> str:
        """FILE:NUMBER of the innermost call, preferably outside of installed packages."""
        shown = [call for call in self.calls if "site-packages" not in call[0]] or self.calls
        return "{}:{}".format(*shown[0]) if shown else "an unknown line"

    @property
    def source(self) -> bytes:
        """A digest of the line's text."""
        file, _, number = self.line.rpartition(":")
        return digest(linecache.getline(file, int(number)).strip() if number.isdigit() else "")[:8].encode()

    @property
    def is_cleanup(self) -> bool:
        """Whether this runs at the end of a `with` block or in a `finally` block, with or without an exception."""
        return self.is_exiting or any(line in _finally_lines(file) for file, line in self.calls)


def site_of(frames: list[FrameType], outer: Site) -> Site:
    """`frames` begin with the innermost. `outer` is where their branch was started."""
    path, is_exiting, calls = outer.path, outer.is_exiting, []
    for frame in frames:
        code = frame.f_code
        if code.co_name in ("__aexit__", "__exit__"):
            is_exiting = True
        if not frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
            path = hash((path, id(code), frame.f_lasti))
            calls.append((code.co_filename, frame.f_lineno))
    return Site(path, (*calls, *outer.calls), is_exiting) if calls else outer


@cache
def _finally_lines(file: str) -> frozenset[int]:
    try:
        nodes = ast.walk(ast.parse("".join(linecache.getlines(file))))
    except SyntaxError:  # the file has changed since it was imported
        return frozenset()
    blocks = [node.finalbody for node in nodes if isinstance(node, ast.Try | ast.TryStar) and node.finalbody]
    return frozenset(line for block in blocks for line in range(block[0].lineno, (block[-1].end_lineno or 0) + 1))

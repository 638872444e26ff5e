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

    line: str = "an unknown line"  # FILE:NUMBER
    path: int = 0  # a hash of the calls, which is valid only in this process
    calls: tuple[tuple[str, int], ...] = ()  # their files and lines
    is_exiting: bool = False  # one of the calls exits a context manager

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
    own = [one for one in frames if not one.f_globals.get("__name__", "").startswith(_LIBRARIES)]
    if not own:
        return outer
    shown = next((one for one in own if "site-packages" not in one.f_code.co_filename), None)
    shown = shown or (None if outer.path else own[0])
    return Site(
        outer.line if shown is None else f"{shown.f_code.co_filename}:{shown.f_lineno}",
        hash((outer.path, *[(id(one.f_code), one.f_lasti) for one in own])),
        (*outer.calls, *[(one.f_code.co_filename, one.f_lineno) for one in own]),
        outer.is_exiting or any(one.f_code.co_name in ("__aexit__", "__exit__") for one in frames),
    )


@cache
def _finally_lines(file: str) -> frozenset[int]:
    try:
        nodes = ast.walk(ast.parse("".join(linecache.getlines(file))))
    except SyntaxError:  # the file has changed since it was imported
        return frozenset()
    blocks = [node.finalbody for node in nodes if isinstance(node, ast.Try | ast.TryStar) and node.finalbody]
    return frozenset(line for block in blocks for line in range(block[0].lineno, (block[-1].end_lineno or 0) + 1))

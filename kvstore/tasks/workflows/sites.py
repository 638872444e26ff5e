"""The places in the user's code from which operations are called."""

import ast
import linecache
import re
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

    @property
    def precedes_work(self) -> bool:
        """Whether an operation follows before the end of the enclosing `except` or `finally` block."""
        for file, line in self.calls:
            has_work, is_handler = _rest_of_block(file, line)
            if has_work or is_handler:
                return has_work
        return False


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


def _nodes(file: str) -> list[ast.AST]:
    try:
        return list(ast.walk(ast.parse("".join(linecache.getlines(file)))))
    except SyntaxError:  # the file has changed since it was imported
        return []


@cache
def _rest_of_block(file: str, line: int) -> tuple[bool, bool]:
    """Return whether an operation follows the line in its innermost handler or function, and whether in a handler."""
    end, is_handler = line, False
    for node in _nodes(file):  # outer nodes come first
        has_body = isinstance(node, ast.ExceptHandler | ast.FunctionDef | ast.AsyncFunctionDef)
        block = getattr(node, "body" if has_body else "finalbody", None)
        if block and block[0].lineno <= line <= block[-1].end_lineno:
            end, is_handler = block[-1].end_lineno, not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    rest = "".join(linecache.getlines(file)[line:end])
    return bool(re.search(r"(?m)^[^#\n]*\b(await |step[.(]|child\()", rest)), is_handler


@cache
def _finally_lines(file: str) -> frozenset[int]:
    nodes = _nodes(file)
    blocks = [node.finalbody for node in nodes if isinstance(node, ast.Try | ast.TryStar) and node.finalbody]
    return frozenset(line for block in blocks for line in range(block[0].lineno, (block[-1].end_lineno or 0) + 1))

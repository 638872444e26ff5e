"""Answers three questions about a line of a workflow's code.

    Line.is_in_handler    Is a call on this line cleanup, which a cancelled run may still do?
    Line.precedes_work    Does interrupting this line skip further steps, which deserves a warning?
    line_digest           Is this the line of a recorded sleep, even if new code has moved it?

The answers come from the bytecode, because the source file may be missing or may have changed.
"""

import dis
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import Any, Final, NamedTuple, cast

from kvstore.tasks.workflows.identity import short_digest

# The instructions that call other code. Only their lines count, since the compiler may give other instructions the
# line of a neighbour.
_CALLS: Final = ("CALL", "CALL_KW", "CALL_FUNCTION_EX", "SEND", "FOR_ITER", "BEFORE_WITH", "LOAD_ATTR")
_cached: Final = lru_cache(maxsize=4096)


class Line(NamedTuple):
    code: CodeType
    number: int

    @property
    def is_in_handler(self) -> bool:
        """Whether the line is in an `except` or `finally` block."""
        return any(self.number in lines for lines in _handlers(self.code))

    @property
    def precedes_work(self) -> bool:
        """Whether an `await`, a step or a child follows in the line's innermost handler, or else in its function."""
        by_line = _instructions_by_line(self.code)
        later_lines = [number for number in self._innermost_block() if number > self.number]
        return any(_is_work(instruction) for number in later_lines for instruction in by_line[number])

    def _innermost_block(self) -> frozenset[int]:
        """Return the line numbers of the smallest handler around this line, or else those of the whole function."""
        enclosing = [lines for lines in _handlers(self.code) if self.number in lines]
        if enclosing:
            return min(enclosing, key=len)
        return frozenset(_instructions_by_line(self.code).keys())


def _is_work(instruction: dis.Instruction) -> bool:
    # An ordinary function awaits nothing, so its operations are found by their names.
    return instruction.opname == "GET_AWAITABLE" or instruction.argval in ("step", "child")


@_cached
def line_digest(line: Line) -> int:
    """Return a digest of a line's names, constants and operators. The instructions differ between Python versions."""
    words: set[str] = set()
    for instruction in _instructions_by_line(line.code).get(line.number, ()):
        if instruction.opname == "KW_NAMES":  # the keywords of a call, which newer versions load as a constant
            words.update(line.code.co_consts[instruction.arg or 0])
        elif instruction.opname == "BINARY_OP" and instruction.argrepr != "[]":
            # Newer Python versions also use BINARY_OP for indexing, which is left out so that all versions agree.
            words.add(instruction.argrepr)
        elif instruction.opname.startswith("LOAD_"):
            values = instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval]
            words.update(str(value) for value in values if isinstance(value, str | int | float))
    return short_digest(sorted(words))


@_cached
def _instructions_by_line(code: CodeType) -> dict[int, list[dis.Instruction]]:
    by_line = defaultdict(list)
    for instruction in dis.get_instructions(code):
        by_line[_line_number(instruction)].append(instruction)
    return dict(by_line)


def _line_number(instruction: dis.Instruction) -> int:
    if instruction.positions is None:
        return 0
    return instruction.positions.lineno or 0


@_cached
def _handlers(code: CodeType) -> list[frozenset[int]]:
    """Return the line numbers of the calls in each `except` and `finally` block."""
    instructions = list(dis.get_instructions(code))
    table = _ExceptionTable(code, _handler_starts(instructions))
    lines_by_handler: dict[int, set[int]] = {handler: set() for handler in table.handler_exits}
    for instruction in instructions:
        if instruction.opname in _CALLS:
            for handler in table.enclosing_handlers(instruction.offset):
                lines_by_handler[handler].add(_line_number(instruction))
    return [frozenset(lines) for lines in lines_by_handler.values()]


class _ExceptionTable:
    """Finds the handlers around an instruction. All integers are offsets, and a handler is known by that of its exit.

    Bytecode has no blocks, only a table that says where an exception in each instruction jumps to:

        try:
            work()    # jumps to the *start* of the handler, a PUSH_EXC_INFO instruction
        except Exception:
            undo()    # jumps to the *exit* of the handler, which restores the earlier exception

    So a call is in a handler if its exception comes to the handler's exit without passing the handler's start.
    A `finally` block is compiled several times, and one of the copies is such a handler.
    """

    def __init__(self, code: CodeType, handler_starts: list[int]) -> None:
        rows = cast(Any, dis.Bytecode(code)).exception_entries
        self._exception_target: dict[int, int] = {
            offset: row.target for row in rows for offset in range(row.start, row.end)
        }
        self._exit_by_start = {start: self._exception_target[start] for start in handler_starts}
        self.handler_exits = list(self._exit_by_start.values())

    def enclosing_handlers(self, offset: int) -> Iterator[int]:
        """Follow an exception outwards from an instruction, and yield each handler that contains the instruction."""
        while offset in self._exception_target:
            target = self._exception_target[offset]
            if target in self._exit_by_start:  # the instruction is in the `try` block, so skip this handler
                offset = self._exit_by_start[target]
                continue
            if target in self.handler_exits:
                yield target
            offset = target


def _handler_starts(instructions: list[dis.Instruction]) -> list[int]:
    """Return the offsets at which exception handlers begin, except for those that call the `__exit__` of a `with`."""
    return [
        instruction.offset
        for instruction, following in pairwise(instructions)
        if instruction.opname == "PUSH_EXC_INFO" and following.opname != "WITH_EXCEPT_START"
    ]

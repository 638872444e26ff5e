"""Analyses lines of code from their bytecode, because the source file may be missing or may have changed."""

import dis
from collections import defaultdict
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
        instructions = _instructions(self.code)
        enclosing = [lines for lines in _handlers(self.code) if self.number in lines]
        block = min(enclosing, key=len) if enclosing else frozenset(instructions)
        later_lines = [number for number in block if number > self.number]
        return any(_is_work(instruction) for number in later_lines for instruction in instructions[number])


def _is_work(instruction: dis.Instruction) -> bool:
    # An ordinary function awaits nothing, so its operations are found by their names.
    return instruction.opname == "GET_AWAITABLE" or instruction.argval in ("step", "child")


@_cached
def line_digest(line: Line) -> int:
    """Return a digest of a line's names, constants and operators. The instructions differ between Python versions."""
    words: set[str] = set()
    for instruction in _instructions(line.code).get(line.number, ()):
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
def _instructions(code: CodeType) -> dict[int, list[dis.Instruction]]:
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
    """Return the lines of each `except` and `finally` block.

    Bytecode has no blocks, only a table that says where an exception in each instruction jumps to:

        try:
            work()    # jumps to the *start* of the handler, a PUSH_EXC_INFO instruction
        except Exception:
            undo()    # jumps to the *exit* of the handler, which restores the earlier exception

    So a call is in a handler if its exception comes to the handler's exit without passing the handler's start.
    A `finally` block is compiled several times, and one of the copies is such a handler.
    """
    instructions = list(dis.get_instructions(code))
    table = cast(Any, dis.Bytecode(code)).exception_entries
    jumps = {offset: row.target for row in table for offset in range(row.start, row.end)}
    exit_by_start = {start: jumps[start] for start in _handler_starts(instructions)}
    lines_by_exit: dict[int, set[int]] = {offset: set() for offset in exit_by_start.values()}

    # Follow an exception outwards from each call, through all blocks that enclose the call.
    for instruction in instructions:
        if instruction.opname not in _CALLS:
            continue
        target = jumps.get(instruction.offset)
        while target is not None:
            if target in exit_by_start:  # the call is in the `try` block, so skip this handler
                target = exit_by_start[target]
            elif target in lines_by_exit:
                lines_by_exit[target].add(_line_number(instruction))
            target = jumps.get(target)
    return [frozenset(lines) for lines in lines_by_exit.values()]


def _handler_starts(instructions: list[dis.Instruction]) -> list[int]:
    """Return the offsets at which exception handlers begin, except for those that call the `__exit__` of a `with`."""
    return [
        instruction.offset
        for instruction, following in pairwise(instructions)
        if instruction.opname == "PUSH_EXC_INFO" and following.opname != "WITH_EXCEPT_START"
    ]

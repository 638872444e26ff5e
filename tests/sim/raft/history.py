"""The history of the clients' operations, and whether it is linearizable.

There are two checks. The first is made while the history grows, and uses the log: an operation that began after another
one was acknowledged must have a later index. The second ignores the log: it searches for an order of all operations on
a register in which each takes effect between its call and its response. This is the algorithm of Wing and Gong, with
Lowe's cache of visited states.
"""

from typing import Final, final

from raft.types import Index

READ: Final = "read"
WRITE: Final = "write"
SWAP: Final = "swap"  # compare-and-set

_NEVER: Final = 2**62


@final
class Operation:
    __slots__ = ("expected", "index", "kind", "needed", "number", "register", "result", "returned", "started", "value")

    def __init__(self, number: int, kind: str, register: int, value: int, expected: int | None) -> None:
        self.number = number
        self.kind = kind
        self.register = register
        self.value = value  # the value to write, which is unique
        self.expected = expected
        self.started = 0  # position of the call in the sequence of all calls and responses
        self.returned = _NEVER  # when the response came; _NEVER if the outcome is unknown
        # A lower bound for `index`: for a read, the commit index at its start; for a write, the index of the last write
        # that was acknowledged before its start.
        self.needed: Index = 0
        self.index: Index = 0  # the index at which a write took effect, or a read was confirmed
        self.result = 0  # the register's value before the operation

    def __repr__(self) -> str:
        what = {READ: "", WRITE: f" {self.value}", SWAP: f" {self.expected} -> {self.value}"}[self.kind]
        answer = f"= {self.result} at {self.index}" if self.returned != _NEVER else "?"
        return f"#{self.number} {self.kind} r{self.register}{what} {answer}"


@final
class History:
    def __init__(self) -> None:
        self.answered_count = 0
        self.unknown = 0
        self.refused_count = 0
        self.acknowledged: Index = 0  # the highest index of an answered write
        self._order = 0
        self._registers: dict[int, list[Operation]] = {}

    def begin(self, operation: Operation, committed: Index) -> None:
        """Record the start of an operation. `committed` is the highest index that any node has committed."""
        operation.started = self._next()
        operation.needed = committed if operation.kind == READ else self.acknowledged
        self._registers.setdefault(operation.register, []).append(operation)

    def refused(self, operation: Operation) -> None:
        """Record that the operation has certainly had no effect."""
        self.refused_count += 1
        self._registers[operation.register].remove(operation)

    def lost(self, operation: Operation) -> None:
        """Record that the operation will never get a response. A write may still take effect, or already have."""
        self.unknown += 1
        if operation.kind == READ:
            self._registers[operation.register].remove(operation)

    def written(self, operation: Operation, index: Index, result: int) -> None:
        assert index > operation.needed, f"{operation} took effect at {index}, before {operation.needed} was answered"
        operation.index = index
        operation.result = result
        operation.returned = self._next()
        self.acknowledged = max(self.acknowledged, index)
        self.answered_count += 1

    def confirmed(self, operation: Operation, index: Index) -> None:
        assert index >= operation.needed, (
            f"stale read: {operation} may run at {index}, {operation.needed} was committed before it began"
        )
        operation.index = index

    def answered(self, operation: Operation, result: int) -> None:
        operation.result = result
        operation.returned = self._next()
        self.answered_count += 1

    def check(self) -> None:
        """Check that the history of every register is linearizable."""
        for register, operations in self._registers.items():
            assert linearizable(operations), f"register {register} is not linearizable: {operations}"

    def _next(self) -> int:
        self._order += 1
        return self._order


def linearizable(operations: list[Operation]) -> bool:
    """Whether the operations can be ordered so that a register that starts at 0 gives their responses."""
    relevant = _relevant(operations)
    relevant.sort(key=_start)
    return _search(relevant, _due(relevant), _observers(relevant))


def _relevant(operations: list[Operation]) -> list[Operation]:
    """Return the operations that the search must order: all except unanswered writes whose value was never seen.

    A value counts as seen if an answered operation returned it, or if a relevant swap expects it.
    """
    relevant = [operation for operation in operations if operation.returned != _NEVER]
    writers = {o.value: o for o in operations if o.returned == _NEVER and o.kind != READ}
    seen = [operation.result for operation in relevant]
    while seen:
        writer = writers.pop(seen.pop(), None)
        if writer is not None:
            relevant.append(writer)
            if writer.expected is not None:
                seen.append(writer.expected)
    return relevant


def _due(operations: list[Operation]) -> list[int]:
    """Return the latest moment at which each operation can have taken effect.

    For an answered operation, that is the time of its response. For an unanswered write, it is the time of the first
    response that returned the written value.
    """
    told: dict[int, int] = {}
    for operation in operations:
        told[operation.result] = min(told.get(operation.result, _NEVER), operation.returned)
    return [
        operation.returned if operation.returned != _NEVER else told.get(operation.value, _NEVER)
        for operation in operations
    ]


def _observers(operations: list[Operation]) -> dict[int, int]:
    """Map each value to a bit set of the operations that returned it.

    Each value is written only once, so these operations must all come between that value's write and the next write.
    """
    found: dict[int, int] = {}
    for i, operation in enumerate(operations):
        if operation.returned != _NEVER:
            found[operation.result] = found.get(operation.result, 0) | 1 << i
    return found


def _start(operation: Operation) -> int:
    return operation.started


def _search(operations: list[Operation], due: list[int], observers: dict[int, int]) -> bool:
    """Search depth first for a valid order. Each state (applied operations, register value) is visited once."""
    needed = sum([1 << i for i, by in enumerate(due) if by != _NEVER])
    tried = {(0, 0)}
    stack = [(0, 0)]
    while stack:
        done, value = stack.pop()
        if done & needed == needed:
            return True
        left = observers.get(value, 0) & ~done  # operations that returned this value and are not ordered yet
        for state in _next_states(operations, due, done, value):
            if state[1] != value and left & ~state[0]:
                continue  # the value would be overwritten before those operations could return it
            if state not in tried:
                tried.add(state)
                stack.append(state)
    return False


def _next_states(operations: list[Operation], due: list[int], done: int, value: int) -> list[tuple[int, int]]:
    """Return the states that follow from (done, value), one for each operation that can take effect next."""
    found = []
    deadline = _NEVER
    position = ((done + 1) & ~done).bit_length() - 1  # the position of the first operation that is not done
    for i in range(position, len(operations)):
        operation = operations[i]
        if operation.started > deadline:
            break  # this operation began too late: another one must take effect first
        if done >> i & 1:
            continue
        deadline = min(deadline, due[i])
        after = _effect(operation, value)
        if after == value and operation.returned != _NEVER:
            # This operation changes nothing, so ordering it next is always safe. Try no alternatives.
            return [(done | 1 << i, value)]
        if after is not None and after != value:
            found.append((done | 1 << i, after))
    return found


def _effect(operation: Operation, value: int) -> int | None:
    """Return the register's new value after `operation`, or None if the recorded response contradicts `value`."""
    known = operation.returned != _NEVER
    if known and operation.result != value:
        return None
    if operation.kind == READ:
        return value
    if operation.kind == SWAP and operation.expected != value:
        return value
    return operation.value

"""Tests the linearizability checker on known histories, and on small random ones against a brute-force search."""

import random
from itertools import combinations, permutations

import pytest

from tests.sim.raft.history import READ, SWAP, WRITE, Operation, linearizable


def operation(
    kind: str, started: int, returned: int, value: int, result: int, expected: int | None = None
) -> Operation:
    made = Operation(value, kind, 1, value, expected)
    made.started = started
    made.result = result
    if returned:
        made.returned = returned
    return made


GOOD = {
    "one after the other": [operation(WRITE, 1, 2, 7, 0), operation(READ, 3, 4, 0, 7)],
    "a concurrent read sees the write or not": [operation(WRITE, 1, 4, 7, 0), operation(READ, 2, 3, 0, 0)],
    "an unknown write may be seen late": [operation(WRITE, 1, 0, 7, 0), operation(READ, 8, 9, 0, 7)],
    "an unknown swap may need an unknown write": [
        operation(WRITE, 1, 0, 7, 0),
        operation(SWAP, 2, 0, 8, 0, expected=7),
        operation(READ, 5, 6, 0, 8),
    ],
    "a swap that fails changes nothing": [
        operation(WRITE, 1, 2, 7, 0),
        operation(SWAP, 3, 4, 8, 7, expected=6),
        operation(READ, 5, 6, 0, 7),
    ],
}
BAD = {
    "a stale read": [operation(WRITE, 1, 2, 7, 0), operation(READ, 3, 4, 0, 0)],
    "a value that nobody wrote": [operation(READ, 1, 2, 0, 7)],
    "a lost write": [operation(WRITE, 1, 2, 7, 0), operation(WRITE, 3, 4, 8, 0)],
    "reads that go back": [
        operation(WRITE, 1, 0, 7, 0),
        operation(READ, 2, 3, 0, 7),
        operation(READ, 4, 5, 0, 0),
    ],
    "a swap of another value": [operation(WRITE, 1, 2, 7, 0), operation(SWAP, 3, 4, 8, 6, expected=6)],
}


@pytest.mark.parametrize("history", GOOD.values(), ids=GOOD)
def test_linearizable_history_is_accepted(history: list[Operation]) -> None:
    assert linearizable(history)


@pytest.mark.parametrize("history", BAD.values(), ids=BAD)
def test_non_linearizable_history_is_rejected(history: list[Operation]) -> None:
    assert not linearizable(history)


def draw(rng: random.Random) -> list[Operation]:
    """Return a random history of overlapping calls to a register. Some get no response, and some a wrong one."""
    value = order = number = 0
    written = [0]
    calls = []
    history = []
    taken: dict[int, int] = {}  # call -> what the register held when it took effect
    for _ in range(rng.randint(4, 16)):
        chance = rng.random()
        if chance < 0.5 and number < 5:
            number += 1
            kind = rng.choice([READ, WRITE, WRITE, SWAP])
            call = Operation(number, kind, 0, number, rng.choice(written[-3:]) if kind == SWAP else None)
            if kind != READ:
                written.append(number)
            order += 1
            call.started = order
            calls.append(call)
            history.append(call)
        elif chance < 0.75 and calls:
            call = rng.choice(calls)
            if call.number not in taken:
                taken[call.number] = value
                if call.kind == WRITE or (call.kind == SWAP and call.expected == value):
                    value = call.value
        elif calls:
            call = rng.choice(calls)
            if call.number in taken:
                calls.remove(call)
                order += 1
                call.returned = order
                call.result = rng.choice(written) if rng.random() < 0.3 else taken[call.number]
    return [one for one in history if one not in calls or one.kind != READ]


def every_order(history: list[Operation]) -> bool:
    answered = [one for one in history if one.returned < 2**62]
    unknown = [one for one in history if one.returned == 2**62]
    for count in range(len(unknown) + 1):
        for kept in combinations(unknown, count):
            if any(fits(order) for order in permutations([*answered, *kept])):
                return True
    return False


def fits(order: tuple[Operation, ...]) -> bool:
    value = latest = 0
    for one in order:
        if one.returned < latest or (one.returned < 2**62 and one.result != value):
            return False
        latest = max(latest, one.started)
        if one.kind == WRITE or (one.kind == SWAP and one.expected == value):
            value = one.value
    return True


def test_checker_agrees_with_a_brute_force_search() -> None:
    rng = random.Random(1)
    verdicts = []
    for _ in range(4000):
        history = draw(rng)
        verdicts.append(every_order(history))
        assert linearizable(list(history)) == verdicts[-1], [(one, one.started, one.returned) for one in history]
    assert min(verdicts.count(True), verdicts.count(False)) > 50

"""Tests the comparison of the members' keys: whose data counts, and a channel that is disconnected."""

from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from kvstore.errors import TIMEOUT_CONNECTION_LOST
from kvstore.operations.consistency import range_hashes
from kvstore.operations.consistency.comparison import NOBODY, Comparison, dissenting_members
from kvstore.store.membership.leader_calls import HASH_RANGES
from tests.kvstore.store.state.support import State

DAMAGED = 2
ALL = (1, 2, 3)


class Members:
    """Three members. The first `failures` calls to the corrupt member fail, as they do during a channel's back-off."""

    def __init__(self, states: dict[int, State]) -> None:
        self.failures = 0
        self._calls: dict[int, Any] = {member: SimpleNamespace(methods={}, ask=self._ask) for member in states}
        voters = [SimpleNamespace(id=member, is_learner=False) for member in states]
        peers: Any = SimpleNamespace(table=lambda: voters, may_be_corrupt=False)
        replicas: Any = {
            member: SimpleNamespace(member_id=member, store=one.store, now=float) for member, one in states.items()
        }
        witnesses: Any = SimpleNamespace(copies_if_disputed=AsyncMock(return_value=()))
        self.first, *_ = [Comparison(replicas[member], self._calls[member], peers, witnesses) for member in states]

    async def _ask(self, member: int, method: str, request: bytes, timeout: float) -> bytes:
        if member == DAMAGED and self.failures:
            self.failures -= 1
            raise TIMEOUT_CONNECTION_LOST.fresh()
        return await self._calls[member].methods[HASH_RANGES](request)


@pytest.fixture
async def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Members]:
    monkeypatch.setattr(range_hashes, "RECONNECT_PAUSE_SECONDS", 0)
    states = {member: State(tmp_path / str(member)) for member in (1, 2, 3)}
    for member, state in states.items():
        await state.put(b"k", b"wrong" if member == DAMAGED else b"right")
    yield Members(states)
    for state in states.values():
        state.store.close()


async def test_comparison_retries_until_a_restarted_member_is_connected(members: Members) -> None:
    members.failures = 6
    found = await members.first.part(b"", members=ALL)
    assert (found.wrong, found.errors) == ({DAMAGED: [b"k"]}, {})


async def test_unreachable_member_is_reported_and_retried_only_for_the_first_key_range(members: Members) -> None:
    members.failures = 1000
    assert (await members.first.part(b"", members=ALL)).errors == {DAMAGED: TIMEOUT_CONNECTION_LOST}
    members.failures = 1000
    assert (await members.first.part(b"k", members=ALL)).errors == {DAMAGED: TIMEOUT_CONNECTION_LOST}
    assert members.failures == 999


@pytest.mark.parametrize(
    ("data", "blamed"),
    [
        ("XYY", {1}),
        ("XYYy", {1}),
        ("Xxy", {3}),
        ("XX!", {3}),
        *[(data, {NOBODY}) for data in ("XYYx", "XYYxx", "XY-xx", "Xy", "Xyy", "X!", "!!!")],
    ],
)
def test_correct_data_needs_a_majority_of_the_voters_and_of_all_members(data: str, blamed: set[int]) -> None:
    """Each letter is one member's data. Capitals are voters. So are "-", which is down, and "!", which is damaged."""
    letters = dict(enumerate(data, start=1))
    members: Any = [SimpleNamespace(id=member, is_learner=letter.islower()) for member, letter in letters.items()]
    hashes = {member: ord(letter.lower()) for member, letter in letters.items() if letter != "-"}
    damaged = [member for member, letter in letters.items() if letter == "!"]
    assert dissenting_members(hashes, members, (), damaged) == blamed

"""Each failpoint is declared and used once, and `python -m tools.list_failpoints` lists it."""

from collections import Counter

from raft.failpoints import POINTS
from tools.list_failpoints import places, table


def test_each_declared_failpoint_is_used_exactly_once() -> None:
    used = Counter(place.name for place in places())
    assert sorted(set(used) - set(POINTS)) == [], "not declared"
    assert sorted(set(POINTS) - set(used)) == [], "declared, and nowhere in the code"
    assert [name for name, count in used.items() if count > 1] == [], "in two places: which one is meant?"


def test_listing_has_each_failpoint() -> None:
    text = table()
    assert [name for name in POINTS if f"`{name}`" not in text] == []

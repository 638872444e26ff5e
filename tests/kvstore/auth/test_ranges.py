"""Compares merged permission ranges with a key-by-key check: a range is covered if all of its keys are covered."""

from hypothesis import given
from hypothesis import strategies as st

from kvstore.auth.ranges import Interval, Ranges

KEYS = [bytes(one) for one in ([0], [1], [1, 0], [1, 1], [2], [2, 0], [3], [255], [255, 255])]
BEYOND = [*KEYS, None]
INTERVALS = st.tuples(st.sampled_from(KEYS), st.sampled_from(BEYOND))


def inside(key: bytes, interval: Interval) -> bool:
    low, high = interval
    return low <= key and (high is None or key < high)


@given(st.lists(INTERVALS, max_size=5), INTERVALS)
def test_range_is_covered_exactly_when_all_of_its_keys_are(granted: list[Interval], asked: Interval) -> None:
    low, high = asked
    if high is not None and high <= low:
        return
    # Every range starts and ends at one of KEYS, so it is enough to probe these keys and the keys right after them.
    probes = [key + tail for key in KEYS for tail in (b"", b"\0", b"\xff")]
    wanted = all(any(inside(key, one) for one in granted) for key in probes if inside(key, asked))
    # A bounded range never covers an open-ended range.
    wanted = wanted and (high is not None or any(one[1] is None and one[0] <= KEYS[-1] for one in granted))
    assert Ranges(granted).covers(low, high) == wanted


def test_empty_or_inverted_range_is_checked_by_its_start_key() -> None:
    """This matches etcd's interval tree."""
    ranges = Ranges([(b"b", b"d")])
    assert ranges.covers(b"b", b"a")
    assert ranges.covers(b"c", b"c")
    assert not ranges.covers(b"d", b"b")
    assert not ranges.covers(b"a", b"a")


def test_adjacent_ranges_are_merged() -> None:
    ranges = Ranges([(b"n", b"z"), (b"a", b"n")])
    assert ranges.covers(b"a", b"z")
    assert not ranges.covers(b"a", b"z\0")
    assert not ranges.covers(b"a", None)


def test_permission_for_one_key_does_not_cover_an_open_range_from_that_key() -> None:
    """Regression test for GHSA-xg4h-6gfc-h4m8."""
    ranges = Ranges([(b"a", b"a\0")])
    assert ranges.covers(b"a", b"a\0")
    assert not ranges.covers(b"a", None)
    assert not ranges.covers(b"a", b"a\0\0")


def test_ranges_count_as_everything_only_if_they_cover_the_whole_key_space() -> None:
    assert Ranges([(b"\0", None)]).is_everything
    assert not Ranges([(b"\x01", None)]).is_everything
    assert not Ranges([]).is_everything

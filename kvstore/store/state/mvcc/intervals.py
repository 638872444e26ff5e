"""Sets of intervals of byte strings.

A set is the sorted list of its bounds: [b, d, m, p] stands for [b, d) and [m, p). So a row lies within an interval if
it would be inserted at an odd position.
"""

from bisect import bisect_left, bisect_right

Intervals = list[bytes]


def add_interval(intervals: Intervals, low: bytes, high: bytes) -> None:
    """Add [low, high) to a set of intervals, and join it with those that it touches."""
    if low >= high:
        return
    first = bisect_left(intervals, low)
    last = bisect_right(intervals, high)

    # At an odd position, the new bound lies within an existing interval. That interval's bound is kept instead.
    bounds = []
    if first % 2 == 0:
        bounds.append(low)
    if last % 2 == 0:
        bounds.append(high)
    intervals[first:last] = bounds


def covers(intervals: Intervals, row: bytes) -> bool:
    return bisect_right(intervals, row) % 2 == 1


def first_uncovered(intervals: Intervals, low: bytes, high: bytes) -> tuple[bytes, bytes]:
    """Return the first part [start, end) of [low, high) outside all intervals. If there is none, start >= end."""
    start = low
    position = bisect_right(intervals, low)
    if position % 2 == 1:  # `low` is within an interval, so skip to its end
        start = intervals[position]
        position += 1
    if position == len(intervals):
        return start, high
    return start, min(intervals[position], high)

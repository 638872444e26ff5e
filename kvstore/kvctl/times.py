"""Parses a revision or a time on kvctl's command line. The formats are those of kvstore/common/times.py."""

from datetime import datetime

from kvstore.common import times
from kvstore.common.times import EXAMPLES, last_nanosecond, shown, shown_ns
from kvstore.kvctl.failures import usage

__all__ = ["EXAMPLES", "last_nanosecond", "parse_point", "shown", "shown_ns"]


def parse_point(text: str, now: datetime) -> int | datetime:
    """Parse a revision or a time relative to `now`, which needs a time zone. Raises Failure."""
    try:
        return times.parse_point(text, now)
    except ValueError as error:
        raise usage(str(error)) from None

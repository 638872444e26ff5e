"""The options that both kinds of subscription share, and the request that sets them."""

import math
import secrets
from collections.abc import Callable
from datetime import datetime
from typing import Final, TypedDict

from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.client.errors import MessagesPruned
from kvstore.client.history import Time, nanoseconds
from kvstore.client.types import Bytes, key_range
from kvstore.pb import tasks_pb2 as pb

UNLIMITED_RETRIES: Final = 2**32 - 1
PREFETCH: Final = 10  # how many unacknowledged messages a consumer holds by default

OnGap = Callable[[MessagesPruned], object]  # a function or a coroutine function


class RetryOptions(TypedDict, total=False):
    retries: float | None  # a whole number, or `math.inf`
    backoff: Duration | None
    run_timeout: Duration | None


class SubscriptionOptions(RetryOptions, total=False):
    range_end: Bytes | None
    prefix: bool
    topic: str
    from_revision: int
    from_time: Time | None
    only_new: bool


def subscription_request(
    name: str,
    key: Bytes,
    *,
    keep: bool,
    range_end: Bytes | None = None,
    prefix: bool = False,
    topic: str = "",
    from_revision: int | None = None,
    from_time: Time | None = None,
    only_new: bool = False,
    retries: float | None = None,
    backoff: Duration | None = None,
    run_timeout: Duration | None = None,
) -> pb.TaskSetSubscriptionRequest:
    """Build a request that sets a subscription. With `keep`, an existing subscription is left unchanged."""
    retries = UNLIMITED_RETRIES if retries == math.inf else retries
    for option, value, end_of_range in (("retries", retries, 2**32), ("from_revision", from_revision, 2**63)):
        if value is not None and not (isinstance(value, int) and 0 <= value < end_of_range):
            raise InvalidOption(f"{option} must be a whole number from 0 to {end_of_range - 1}, not {value!r}")
    if not isinstance(name, str | bytes) or not name:
        raise InvalidOption(f"the name of a subscription must be text that is not empty, not {name!r}")
    if not isinstance(topic, str | bytes):
        raise InvalidOption(f"topic must be one name or one pattern with * and ?, not {topic!r}")
    if topic and key:
        raise InvalidOption("a subscription reads either a topic or keys, not both")
    if only_new and (from_revision or from_time):
        raise InvalidOption("only_new cannot be combined with from_revision or from_time")
    # An int is Unix time in nanoseconds. Reject seconds and milliseconds, which would be read as a time in 1970 and
    # would replay every message.
    if not isinstance(from_time, datetime | int | None) or (isinstance(from_time, int) and 10**9 < from_time < 10**13):
        raise InvalidOption(f"from_time must be a datetime, or Unix time in nanoseconds, not {from_time!r}")
    first, end = key_range(key, range_end, prefix, False) if key or prefix else (b"", b"")
    subscription = pb.Subscription(
        name=name,
        pattern=topic,
        key=first,
        range_end=end,
        retries=None if retries is None else int(retries),
        backoff_ms=None if backoff is None else max(duration_ms("backoff", backoff), 1),  # 0 means the default
        run_timeout_ms=None if run_timeout is None else duration_ms("run_timeout", run_timeout),
    )
    return pb.TaskSetSubscriptionRequest(
        subscription=subscription,
        from_revision=from_revision,
        from_time=nanoseconds(from_time),
        only_new=only_new,
        keep=keep,
        request_id=0 if keep else secrets.randbits(64),
    )


def check_on_gap(on_gap: object) -> None:
    """Raise `InvalidOption` unless `on_gap` is callable or None, so that a mistake shows before the first gap."""
    if on_gap is not None and not callable(on_gap):
        raise InvalidOption(f"on_gap must be a function, not {on_gap!r}")

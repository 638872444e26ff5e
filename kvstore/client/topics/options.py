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
    if retries == math.inf:
        retries = UNLIMITED_RETRIES
    _check_number("retries", retries, UNLIMITED_RETRIES)
    _check_number("from_revision", from_revision, 2**63 - 1)
    _check_source(name, topic, key)
    _check_start(from_revision, from_time, only_new)

    subscription = pb.Subscription(name=name, pattern=topic)
    if key or prefix:
        subscription.key, subscription.range_end = key_range(key, range_end, prefix, from_key=False)
    if retries is not None:
        subscription.retries = int(retries)
    if backoff is not None:
        subscription.backoff_ms = max(duration_ms("backoff", backoff), 1)  # 0 means the default
    if run_timeout is not None:
        subscription.run_timeout_ms = duration_ms("run_timeout", run_timeout)

    return pb.TaskSetSubscriptionRequest(
        subscription=subscription,
        from_revision=from_revision,
        from_time=nanoseconds(from_time),
        only_new=only_new,
        keep=keep,
        request_id=0 if keep else secrets.randbits(64),  # makes a seek idempotent; 0 means none
    )


def check_on_gap(on_gap: object) -> None:
    """Raise `InvalidOption` unless `on_gap` is callable or None, so that a mistake shows before the first gap."""
    if on_gap is not None and not callable(on_gap):
        raise InvalidOption(f"on_gap must be a function, not {on_gap!r}")


def _check_number(option: str, value: object, maximum: int) -> None:
    if value is None:
        return
    if not isinstance(value, int) or not 0 <= value <= maximum:
        raise InvalidOption(f"{option} must be a whole number from 0 to {maximum}, not {value!r}")


def _check_source(name: object, topic: object, key: Bytes) -> None:
    if not isinstance(name, str | bytes) or not name:
        raise InvalidOption(f"the name of a subscription must be text that is not empty, not {name!r}")
    if not isinstance(topic, str | bytes):
        raise InvalidOption(f"topic must be one name or one pattern with * and ?, not {topic!r}")
    if topic and key:
        raise InvalidOption("a subscription reads either a topic or keys, not both")


def _check_start(from_revision: int | None, from_time: object, only_new: bool) -> None:
    if only_new and (from_revision or from_time):
        raise InvalidOption("only_new cannot be combined with from_revision or from_time")
    if not _is_time(from_time):
        raise InvalidOption(f"from_time must be a datetime, or Unix time in nanoseconds, not {from_time!r}")


def _is_time(value: object) -> bool:
    if isinstance(value, int):
        # A Unix time in seconds or milliseconds would be read as nanoseconds. That is a time in 1970, so every message
        # would be replayed.
        is_in_seconds_or_ms = 10**9 < value < 10**13
        return not is_in_seconds_or_ms
    return isinstance(value, datetime | None)

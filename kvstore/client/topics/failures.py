"""Describes a handler's failure for a dead letter, and logs the failures of a consumer's own calls."""

import asyncio
from typing import Final

from kvstore.client.errors import ClientError, NoSpace, RateLimited, SessionExpired, Unavailable
from kvstore.client.logs import Logger
from kvstore.client.tracebacks import stored_error
from kvstore.common.queues.task_rules import ERROR_LENGTH_MAX, shorten

log = Logger(__name__)

ALREADY_DONE: Final = "the message is already acknowledged, so this `done` cannot commit other operations or tasks"
FAILED_TOO_LATE: Final = "the message is already acknowledged, so `failed` can neither retry nor dead-letter it"
PRUNED: Final = "the message was pruned from the history, or erased"
# These exceptions stop a handler through no fault of its message, so they do not count as a failed attempt.
BLAMELESS: Final = (
    KeyboardInterrupt,
    asyncio.CancelledError,
    GeneratorExit,
    Unavailable,
    SessionExpired,
    NoSpace,
    RateLimited,
)


def count_and_log_failure(earlier: int, subscription: str, error: ClientError) -> int:
    """Add one to the `earlier` failures of a call, and return the sum. Log failure number 2, 4, 8 and so on."""
    tries = earlier + 1
    is_power_of_two = tries.bit_count() == 1
    if tries > 1 and is_power_of_two:
        log.warning("a call keeps failing; retrying", subscription=subscription, tries=tries, reason=error.message)
    return tries


def error_text(error: object) -> str:
    """Format an exception or a text for storage."""
    if isinstance(error, BaseException):
        return stored_error(error)
    return shorten(str(error).encode(errors="backslashreplace").decode(), ERROR_LENGTH_MAX)


def failure_of(error: BaseException | None) -> str:
    """Describe the exception that ended a consumer's `with` block. Returns "" if it is not the message's fault."""
    if error is None or not _is_failure(error):
        return ""
    return error_text(error)


def _is_failure(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_failure, error.exceptions))
    if isinstance(error, SystemExit):
        is_signal = isinstance(error.code, int) and error.code > 128  # by convention, signal handlers exit with 128+N
        return bool(error.code) and not is_signal
    return not isinstance(error, BLAMELESS)

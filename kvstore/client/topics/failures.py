"""Describes a handler's failure for a dead letter."""

import asyncio
import traceback
from typing import Final

from kvstore.client.errors import RateLimited, SessionExpired, Unavailable

ERROR_LENGTH_MAX: Final = 4000  # characters; the cluster stores no more
BLAMELESS: Final = (KeyboardInterrupt, asyncio.CancelledError, GeneratorExit, Unavailable, SessionExpired, RateLimited)


def error_text(error: object) -> str:
    """Return text that the cluster can store. A long traceback keeps its end, which names the exception."""
    text = "".join(traceback.format_exception(error)) if isinstance(error, BaseException) else str(error)
    text = text.encode(errors="backslashreplace").decode()
    return text[-ERROR_LENGTH_MAX:] if isinstance(error, BaseException) else text[:ERROR_LENGTH_MAX]


def failure_of(error: BaseException | None) -> str:
    """Describe the exception that ended a consumer's `with` block. Returns "" if it is not the message's fault."""
    return error_text(error) if error is not None and _is_failure(error) else ""


def _is_failure(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_failure, error.exceptions))
    if isinstance(error, SystemExit):
        is_signal = isinstance(error.code, int) and error.code > 128  # the usual exit status of a SIGTERM handler
        return bool(error.code) and not is_signal
    return not isinstance(error, BLAMELESS)

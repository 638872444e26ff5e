"""Decides whether an exception that leaves a subscription's `with` block is the fault of the message being handled."""

import traceback

from kvstore.client.errors import SessionExpired, Unavailable


def failure_of(error: BaseException | None) -> str:
    """Return the text to report for the message, or an empty string if the message is not to blame."""
    if isinstance(error, SystemExit):
        is_to_blame = bool(error.code)
    else:
        is_to_blame = isinstance(error, Exception) and not isinstance(error, Unavailable | SessionExpired)
    return "".join(traceback.format_exception(error)) if is_to_blame else ""

"""Parses the calls that the RPC server delivers as bytes, and fails them with the right error."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import MALFORMED, KvError
from kvstore.rpc.server.base import UNEXPECTED, Call

log = structlog.get_logger(__name__)


def parsed[Message](
    calls: list[Call], parse: Callable[[bytes], Message], check: Callable[[Message], None] | None = None
) -> list[tuple[Call, Message]]:
    """Return the valid calls with their parsed requests, and fail the other calls."""
    valid = []
    for call in calls:
        try:
            request = parse(call.request)
            if check is not None:
                check(request)
        except DecodeError:
            call.fail(MALFORMED)
        except KvError as error:
            call.fail(error)
        else:
            valid.append((call, request))
    return valid


@contextmanager
def fail_on_error(call: Call, message: str) -> Iterator[None]:
    """Fail the call if the `with` block raises, because a background task has no caller that would do so.

    An unexpected exception is also logged with `message`.
    """
    try:
        yield
    except KvError as error:
        call.fail(error.fresh())
    except Exception:
        log.exception(message)
        call.fail(UNEXPECTED)

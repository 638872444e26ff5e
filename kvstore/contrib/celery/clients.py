"""The clients of a process. Celery makes many connections and backends, and all with the same URL share one client."""

from collections.abc import Callable, Coroutine
from functools import cache
from typing import Any, Final, TypeVar

from kvstore.client import Client
from kvstore.client.blocking import LoopThread, loop_thread
from kvstore.client.errors import NoSpace, Overloaded, Unavailable

R = TypeVar("R")

RETRY_SECONDS: Final = 0.2


def run(url: str, call: Callable[[Client], Coroutine[Any, Any, R]]) -> R:
    """Run a call with the URL's client on the process's background loop, and return its result."""
    thread = loop_thread()
    return thread.run(call(client_on(thread, url)))


@cache
def client_on(thread: LoopThread, url: str) -> Client:
    """Return the client for a URL. A forked child has a new thread, and so gets a new client."""
    return Client(url)


def is_outage(error: BaseException) -> bool:
    """Whether the same request may succeed later without anybody's help."""
    return isinstance(error, Unavailable | Overloaded) and not isinstance(error, NoSpace)

"""The blocking client's shortcut for frequent gets of one key: the calling thread sends the request and waits for it.

Handing a call to the background loop and back costs about as much as the call itself. The shortcut has one connection
of its own (rpc/client/direct.py). If that connection is busy, fails or is slow, the get goes through the background
loop with all of its retries, which is safe for a read.
"""

import threading
import time
from typing import Any, Final, final

from kvstore.client.background_loop import LoopThread, has_greenlets
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.failover.diversions import MAY_FAIL_OVER
from kvstore.client.calls.hedge import slow_seconds
from kvstore.client.calls.methods import trace_headers
from kvstore.client.types import Bytes, GetResult, to_bytes
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse

GETS_MIN: Final = 100  # the shortcut opens its connection after this many consecutive gets
# An idle connection can break unnoticed, so after this long without a get, close it and reset the count of gets.
IDLE_SECONDS: Final = 30.0
# After a failure, gets avoid the direct connection for this long. That also keeps a client from evading a
# per-connection rate limit by reconnecting.
PAUSE_SECONDS: Final = 60.0
WAIT_SHARE: Final = 0.25  # fraction of `slow_seconds` to wait for a direct get before falling back to the loop

_RANGE: Final = "/etcdserverpb.KV/Range"


@final
class DirectGets:
    """The direct connection of one client. Only one thread uses it at a time."""

    def __init__(self, pool: EndpointPool) -> None:
        self._pool = pool
        self._lock = threading.Lock()
        self._endpoint: Endpoint | None = None
        self._connection: Any = None  # a DirectConnection to that endpoint
        self._gets = 0  # the consecutive gets that had no direct connection
        self._last_get_at = 0.0
        self._paused_until = 0.0

    def get(self, thread: LoopThread, key: Bytes, timeout: float) -> GetResult | None:
        """Return the result, or None if the get must go through the background loop."""
        request = RangeRequest(key=to_bytes(key)).SerializeToString()
        began = time.perf_counter()
        wait_seconds = WAIT_SHARE * slow_seconds(timeout)
        if not self._lock.acquire(blocking=False):
            return None

        try:
            response = self._call(thread, request, timeout, wait_seconds)
        except BaseException as error:
            self._drop()
            self._paused_until = time.monotonic() + PAUSE_SECONDS
            is_early = time.perf_counter() < began + wait_seconds / 2
            if _is_network_error(error, is_early):
                return None
            raise
        finally:
            self._lock.release()

        if response is None:
            return None
        return GetResult.of(RangeResponse.FromString(response))

    def _call(self, thread: LoopThread, request: bytes, timeout: float, wait_seconds: float) -> bytes | None:
        """Send the get on the direct connection, or return None if there is no such connection.

        The connection is opened only after GETS_MIN consecutive gets.
        """
        now = time.monotonic()
        endpoint = self._pool.preferred
        was_idle = now > self._last_get_at + IDLE_SECONDS
        if was_idle or endpoint is not self._endpoint:
            self._drop()
        self._last_get_at = now
        self._endpoint = endpoint

        if self._connection is None:
            self._gets += 1
            if self._gets < GETS_MIN or now < self._paused_until:
                return None
            self._connection = thread.call(lambda: _open(endpoint))
            self._gets = 0
            if self._connection is None:
                return None

        headers = trace_headers() or []
        credentials = self._pool.credentials
        if credentials is not None and credentials.token:
            headers.insert(0, ("token", credentials.token))
        # This header lets an unhealthy member refuse the get. Gets then go through the loop, which chooses another
        # member.
        headers.append(MAY_FAIL_OVER)
        response: bytes = self._connection.call(request, headers, timeout, wait_seconds)
        return response

    def _drop(self) -> None:
        if self._connection is not None:
            self._connection.shut_down()
        self._gets = 0
        self._connection = None


def _is_network_error(error: BaseException, is_early: bool) -> bool:
    """Return whether the error comes from the connection, and not from one of the program's signal handlers.

    is_early: the error came long before the socket's timeout was due, so it cannot be that timeout.
    """
    if isinstance(error, TimeoutError) and not error.errno:
        return not is_early
    return isinstance(error, OSError)


def _open(endpoint: Endpoint) -> Any:
    if has_greenlets() or not endpoint.is_ready:
        return None
    if not hasattr(endpoint.channel, "open_direct"):  # grpcio's channels lack it
        return None
    return endpoint.channel.open_direct(_RANGE)

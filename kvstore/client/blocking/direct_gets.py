"""The blocking client's shortcut for frequent gets of one key: the calling thread sends the request and waits for it.

Handing a call to the background loop and back costs about as much as the call itself. The shortcut has one connection
of its own (rpc/client/direct.py). If that connection is busy, fails or is slow, the get goes through the background
loop with all of its retries, which is safe for a read.
"""

import threading
import time
from typing import Any, Final, final

from kvstore.client.blocking import LoopThread
from kvstore.client.blocking.background_loop import has_greenlets
from kvstore.client.calls.attempts import trace_headers
from kvstore.client.calls.diversions import MAY_FAIL_OVER
from kvstore.client.calls.endpoints import Endpoint, EndpointPool
from kvstore.client.calls.hedge import slow_seconds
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
    def __init__(self, pool: EndpointPool) -> None:
        self._pool = pool
        self._lock = threading.Lock()
        self._endpoint: Endpoint | None = None
        self._connection: Any = None  # a DirectConnection to that endpoint
        self._gets = 0
        self._last = 0.0  # the time of the last get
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
            # A TimeoutError long before the socket's timeout must come from a signal handler in the user's program, so
            # re-raise it.
            is_early = time.perf_counter() < began + wait_seconds / 2
            if isinstance(error, OSError) and not (is_early and isinstance(error, TimeoutError) and not error.errno):
                return None
            raise
        finally:
            self._lock.release()
        return None if response is None else GetResult.of(RangeResponse.FromString(response))

    def _call(self, thread: LoopThread, request: bytes, timeout: float, wait_seconds: float) -> bytes | None:
        now = time.monotonic()
        endpoint = self._pool.preferred
        if now > self._last + IDLE_SECONDS or endpoint is not self._endpoint:
            self._drop()
        self._last = now
        self._endpoint = endpoint
        if self._connection is None:
            self._gets += 1
            if self._gets < GETS_MIN or now < self._paused_until:
                return None
            self._gets, self._connection = 0, thread.call(lambda: _open(endpoint))
            if self._connection is None:
                return None
        headers = trace_headers()
        credentials = self._pool.credentials
        if credentials is not None and credentials.token:
            headers = [("token", credentials.token), *(headers or ())]
        headers = [*(headers or ()), MAY_FAIL_OVER]  # a refusal makes the gets go through the loop for a while
        response: bytes = self._connection.call(request, headers, timeout, wait_seconds)
        return response

    def _drop(self) -> None:
        if self._connection is not None:
            self._connection.shut_down()
        self._gets = 0
        self._connection = None


def _open(endpoint: Endpoint) -> Any:
    # Only native channels have `open_direct`.
    if has_greenlets() or not (endpoint.is_ready and hasattr(endpoint.channel, "open_direct")):
        return None
    return endpoint.channel.open_direct(_RANGE)

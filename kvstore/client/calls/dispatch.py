"""Starts calls, on a fast path if possible.

Nearly every call succeeds at its first attempt. On a connected *native* channel (kvstore's own gRPC client, as opposed
to grpcio), that attempt allocates only a stream and a future. A `RetriedCall`, which holds the state for retries, takes
over only if the attempt fails, or is so slow that it should be *hedged*: sent to a second member as well.

A write is hedged only if it carries an idempotency key. A write that is *idempotent* by itself is safe to repeat, but
not to reorder: a copy that arrives after the call has returned could undo a later call.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, final

from kvstore.client.calls.attempts import FirstAttempt, RetriedCall
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.failover.diversions import MAY_FAIL_OVER
from kvstore.client.calls.hedge import hedge_delay
from kvstore.client.calls.idempotency import KeySource, takes_key
from kvstore.client.calls.kept_keys import kept_keys
from kvstore.client.calls.keyed_write import KeyedWrite
from kvstore.client.calls.kinds import Write
from kvstore.client.calls.level_check import must_check_level
from kvstore.client.calls.methods import Headers, Method, trace_headers
from kvstore.errors import Code

_OK: Final = Code.OK  # saves an attribute lookup in each call


def fast_path_rpc(endpoint: Endpoint, method: Callable[[Endpoint], Any], timeout: float) -> Any:
    """Return the endpoint's RPC if an attempt can take the fast path there, or else None."""
    can_send_now = timeout > 0 and endpoint.is_ready
    if not can_send_now:
        return None
    if endpoint.balancer.has_hung_member():  # the request may have to be sent twice
        return None
    rpc = method(endpoint)
    is_native = hasattr(rpc, "begin")  # `begin` sends a request and returns its stream; grpcio has no such method
    return rpc if is_native else None


def first_headers(pool: EndpointPool) -> Headers:
    """Return a first attempt's headers: the trace context, and the permission for an unhealthy member to refuse."""
    headers = trace_headers()
    if not pool.wants_diversion:
        return headers
    if headers is None:
        return [MAY_FAIL_OVER]
    return [*headers, MAY_FAIL_OVER]


@final
class Dispatcher:
    """Starts the calls of one client."""

    def __init__(self, pool: EndpointPool, key_source: KeySource, dial_timeout: float, retry_writes: bool) -> None:
        self._pool = pool
        self._key_source = key_source
        self._dial_timeout = dial_timeout
        self.retry_writes = retry_writes

    def write_class(self, request: Any, is_idempotent: bool) -> type[Write[Any, Any]]:
        """Return the class of call for a write. If it may be sent twice, it gets an idempotency key if possible."""
        may_be_sent_twice = self.retry_writes or is_idempotent or kept_keys.get() is not None
        if may_be_sent_twice and takes_key(request.__class__):
            return KeyedWrite
        return Write

    async def call[Q, R](
        self,
        call_class: type[RetriedCall[Q, R]],
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float,
        is_idempotent: bool,
    ) -> R:
        """Make a call. Every request runs through here, so the steps are not separate functions."""
        pool = self._pool
        key_source = self._key_source

        # 1. If the client must first connect, or query what the cluster supports, a `RetriedCall` makes all attempts.
        endpoint = pool.pick()
        rpc = fast_path_rpc(endpoint, method, timeout)
        wants_key = call_class is KeyedWrite
        must_query = (wants_key and not key_source.is_fresh(endpoint)) or must_check_level(request, endpoint)
        if rpc is None or must_query:
            return await self.new_call(call_class, method, request, timeout, is_idempotent).run()

        # 2. Make the idempotency key. Step 5 needs its cluster and user, which may change during the wait.
        idempotency_key = ""  # no key
        may_be_hedged = not call_class.is_write
        if wants_key and key_source.is_supported:
            may_be_hedged = True
            idempotency_key = key_source.key_for(request)
        cluster_id = key_source.cluster_id
        has_user = pool.credentials is not None and pool.credentials.token != ""

        # 3. Decide when the attempt times out, and when it is hedged, if ever.
        attempt_timeout = timeout
        saves_time_for_retry = call_class.saves_time_for_retry if may_be_hedged else is_idempotent
        if saves_time_for_retry and len(pool.endpoints) > 1:
            attempt_timeout /= 2  # leaves time for another member
        hedge_after_seconds = None
        if may_be_hedged:
            hedge_after_seconds = hedge_delay(pool, timeout, call_class.is_cheap_to_copy)

        # 4. Send the request, and wait until the attempt has ended or should be hedged.
        wait_seconds = hedge_after_seconds or attempt_timeout
        stream = rpc.begin(request, attempt_timeout, wait_seconds, first_headers(pool), idempotency_key)
        sent_at = stream.deadline - attempt_timeout  # saves reading the clock again
        if stream.code is None:  # the attempt has not ended yet
            try:
                await stream.waiter()
            except asyncio.CancelledError:
                stream.cancel()
                raise

        if stream.code is _OK:
            pool.succeeded(endpoint)
            response: R = stream.response
            if endpoint.balancer.samples_left:  # the first responses show whether the endpoint is a load balancer
                endpoint.balancer.sample(response)
            return response

        # 5. The attempt has failed or is slow, so a `RetriedCall` takes over.
        first_attempt: FirstAttempt[R] = FirstAttempt(
            endpoint=endpoint,
            response=rpc.call_of(stream),  # an awaitable for the outcome of the stream
            sent_at=sent_at,
            may_be_hedged=may_be_hedged,
            idempotency_key=idempotency_key,
            cluster_id=cluster_id,
            has_user=has_user,
        )
        return await self.new_call(call_class, method, request, timeout, is_idempotent).run(first_attempt)

    def new_call[Q, R](
        self,
        call_class: type[RetriedCall[Q, R]],
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float,
        is_idempotent: bool,
    ) -> RetriedCall[Q, R]:
        call: RetriedCall[Q, R]
        if issubclass(call_class, Write):
            call = call_class(self._pool, method, request, timeout, self._dial_timeout, self._key_source)
        else:
            call = call_class(self._pool, method, request, timeout, self._dial_timeout)
        call.is_idempotent = is_idempotent
        return call

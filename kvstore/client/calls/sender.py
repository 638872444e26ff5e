"""`Calls` has one method for each way of sending a request.

    await calls.read_small(lambda endpoint: endpoint.kv.Range, request, timeout)

The method decides how the request is retried:

    read, read_small, long_poll   reads, which any member may get again
    renew                         a lease's renewal, which is retried like a small read
    mutate                        a write that must be applied at most once
    repeat                        an idempotent write, which is retried even if the cluster ignores its key
    open                          a read whose response is a stream

Calls take turns (in_flight.py), except for `long_poll`, `renew`, `open` and the reads of one particular member.
"""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from kvstore.client.calls.attempts import RetriedCall
from kvstore.client.calls.context import before_write
from kvstore.client.calls.dispatch import Dispatcher
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.idempotency import NO_LIMITS, KeySource, Limits, check_key
from kvstore.client.calls.in_flight import CallsInFlight
from kvstore.client.calls.keyed_write import KeyedWrite
from kvstore.client.calls.kinds import LongPoll, Renewal, SmallRead
from kvstore.client.calls.methods import Headers, Method
from kvstore.client.calls.put_batches import PutBatcher
from kvstore.client.calls.stream import Stream
from kvstore.pb.peer_pb2 import FeaturesRequest


class Calls:
    """Sends requests to a cluster. `method` selects the RPC, as in `lambda endpoint: endpoint.kv.Put`."""

    def __init__(self, pool: EndpointPool, timeout: float, dial_timeout: float, retry_writes: bool = True) -> None:
        self.timeout = timeout  # the default for calls without their own timeout
        self._pool = pool
        self._dial_timeout = dial_timeout
        self._features = KeySource()  # the cluster's limits, and its support for idempotency keys
        self._dispatcher = Dispatcher(pool, self._features, dial_timeout, retry_writes)
        self._in_flight = CallsInFlight(dial_timeout)
        self._put_batcher = PutBatcher(pool, self._features, self._dispatcher)

    @property
    def is_closed(self) -> bool:
        return self._pool.is_closed

    @property
    def may_have_alternative(self) -> bool:
        """False if every attempt is known to reach the same member."""
        return self._pool.may_have_alternative

    @property
    def limits(self) -> Limits:
        """The member's limits on a transaction. They are unknown until the first write over a connection."""
        return self._features.limits if self._features.holds_for(self._pool.preferred) else NO_LIMITS

    async def supports_keys(self, timeout: float | None) -> bool:
        """Whether the cluster honours idempotency keys, unlike etcd, or a proxy that passes only etcd's API."""

        async def refresh(endpoint: Endpoint, _: FeaturesRequest, /, *, timeout: float, metadata: Headers) -> None:
            await self._features.refresh(endpoint, timeout)

        preferred = self._pool.preferred
        if not (self._features.is_fresh(preferred) and preferred.is_connected):
            await self.read_small(lambda endpoint: partial(refresh, endpoint), FeaturesRequest(), timeout)
        return self._features.is_supported

    def read[Q, R](
        self,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float | None,
        endpoint: str | None = None,
    ) -> Coroutine[Any, Any, R]:
        """Send a read to `endpoint`, or to any member if it is None."""
        if endpoint is None:
            return self._call_in_turn(RetriedCall, method, request, timeout, is_idempotent=True)
        return RetriedCall(
            self._pool.pinned_to(endpoint), method, request, timeout or self.timeout, self._dial_timeout
        ).run()

    def read_small[Q, R](
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None
    ) -> Coroutine[Any, Any, R]:
        """Send a read that is cheap for a member. If the member is slow, also send the read to the next member."""
        return self._call_in_turn(SmallRead, method, request, timeout, is_idempotent=True)

    def renew[Q, R](
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None
    ) -> Coroutine[Any, Any, R]:
        """Send a lease's renewal, ahead of the calls that wait for their turn. `method` must use `for_renewals`."""
        return Renewal(self._pool, method, request, timeout or self.timeout, self._dial_timeout).run()

    def long_poll[Q, R](
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None
    ) -> Coroutine[Any, Any, R]:
        """Send a read that waits for an event."""
        return self._dispatcher.call(LongPoll, method, request, timeout or self.timeout, is_idempotent=True)

    def mutate[Q, R](
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None, own_key: str | None = None
    ) -> Coroutine[Any, Any, R]:
        """Send a write that is applied at most once. `own_key` is the program's idempotency key, if it has one."""
        before_write.get()()
        timeout = timeout or self.timeout
        if own_key is None:
            write_class = self._dispatcher.write_class(request, is_idempotent=False)
            return self._call_in_turn(write_class, method, request, timeout, is_idempotent=False)
        check_key(own_key)

        def write(seconds: float) -> Coroutine[Any, Any, R]:
            return KeyedWrite(self._pool, method, request, seconds, self._dial_timeout, self._features, own_key).run()

        return self._in_flight.run(write, timeout)

    def put_batched(self, key: bytes, value: bytes, timeout: float | None) -> Coroutine[Any, Any, int]:
        """Write a key, possibly in one request with other puts, and return the revision."""
        before_write.get()()
        return self._in_flight.run(partial(self._put_batcher.put, key, value), timeout or self.timeout)

    def repeat[Q, R](
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None
    ) -> Coroutine[Any, Any, R]:
        """Send an idempotent write, which is retried even if the cluster does not support idempotency keys."""
        before_write.get()()
        write_class = self._dispatcher.write_class(request, is_idempotent=True)
        return self._call_in_turn(write_class, method, request, timeout, is_idempotent=True)

    def _call_in_turn[Q, R](
        self,
        call_class: type[RetriedCall[Q, R]],
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float | None,
        is_idempotent: bool,
    ) -> Coroutine[Any, Any, R]:
        call = partial(self._dispatcher.call, call_class, method, request, is_idempotent=is_idempotent)
        return self._in_flight.run(call, timeout or self.timeout)

    async def open(
        self,
        method: Callable[[Endpoint], Any],
        request: Any,
        timeout: float,
        endpoint: str | None = None,
        *,
        is_prompt: bool = False,
    ) -> Stream:
        """Open a server-streaming read on the first member that sends a message.

        is_prompt: a healthy member sends the first message at once.
        """
        pool = self._pool if endpoint is None else self._pool.pinned_to(endpoint)

        def opener(member: Endpoint) -> Method[Any, Stream]:
            return partial(_open_stream, method, member, pool)

        call_class: type[RetriedCall[Any, Stream]] = SmallRead if is_prompt else RetriedCall
        call = call_class(pool, opener, request, timeout or self.timeout, self._dial_timeout)
        # `timeout` may be minutes long, because the member needs time to build the first message. So retry a failed
        # login only for `dial_timeout`.
        call.waits_for_login = False
        return await call.run()


async def _open_stream(
    method: Callable[[Endpoint], Any],
    endpoint: Endpoint,
    pool: EndpointPool,
    request: Any,
    *,
    timeout: float,
    metadata: Headers,
) -> Stream:
    """Make one attempt to open a stream. The timeout applies only to its first message."""
    rpc = method(endpoint)
    stream = Stream(rpc(request, metadata=metadata), endpoint, pool)
    await stream.fetch(timeout)
    return stream

"""Sends reads, writes and streamed reads to the cluster. attempts.py and keyed_write.py decide when to retry them.

There is a fast path for a connected *native* channel (kvstore's own gRPC client, as opposed to grpcio). There, a call's
first attempt allocates only a stream and a future. The retry state is created only if that attempt fails or is slow.
To *hedge* a slow attempt is to send its request to a second member as well.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from kvstore.client.calls.attempts import (
    Call,
    FirstAttempt,
    Headers,
    LongPoll,
    Method,
    Q,
    R,
    SmallRead,
    Write,
    trace_headers,
)
from kvstore.client.calls.diversions import MAY_FAIL_OVER
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.idempotency import KeySource, Limits, check_key, takes_key
from kvstore.client.calls.keyed_write import KeyedWrite
from kvstore.client.calls.put_batches import PUT_BYTES_MAX, PUT_OVERHEAD_BYTES, PutBatch
from kvstore.client.calls.stream import Stream
from kvstore.client.errors import (
    Unimplemented,
    UpgradeRequired,
)
from kvstore.errors import Code
from kvstore.pb.peer_pb2 import FeaturesRequest
from kvstore.pb.rpc_pb2 import PutRequest

_OK: Final = Code.OK  # saves an attribute lookup in each call


def _takes_fast_path(endpoint: Endpoint, timeout: float) -> bool:
    return timeout > 0 and endpoint.is_ready and not endpoint.balancer.has_hung_member()


class Calls:
    """Sends requests to a cluster. `method` selects the RPC, as in `lambda endpoint: endpoint.kv.Put`."""

    def __init__(self, pool: EndpointPool, timeout: float, dial_timeout: float, retry_writes: bool = True) -> None:
        self.timeout = timeout  # the default for calls without their own timeout
        self._pool = pool
        self._dial_timeout = dial_timeout
        self._retry_writes = retry_writes
        self._keys = KeySource()  # makes idempotency keys, and caches the cluster's feature level and limits
        self._puts_in_progress = 0  # the calls of `put_batched` that are in progress
        self._batch: PutBatch | None = None

    @property
    def is_closed(self) -> bool:
        return self._pool.is_closed

    @property
    def may_have_alternative(self) -> bool:
        return self._pool.may_have_alternative

    def meets_hung_member(self) -> bool:
        """Return whether a load balancer may give the next request to a member that hangs."""
        return self._pool.preferred.balancer.has_hung_member()

    @property
    def limits(self) -> Limits:
        """The member's limits on a transaction. They are unknown until the client's first write."""
        return self._keys.limits

    def is_at_level(self, level: int) -> bool:
        """Whether the client has seen the cluster at this feature level or a higher one."""
        return self._keys.level >= level

    async def require_level(self, level: int, feature: str, timeout: float | None) -> None:
        """Raise `UpgradeRequired` unless the cluster has this feature level, or the next request can raise it.

        Call this before sending a field that an older member would ignore.
        """
        if self._keys.level >= level:
            return
        reason = "see `kvctl feature-level`"
        usable_level = 0
        try:
            request = FeaturesRequest(needed_level=level, only_check=True)
            response = await self.read_small(lambda e: e.peers.Features, request, timeout)
            self._keys.level = response.level
            usable_level = max(response.level, response.usable_level)
        except (UpgradeRequired, Unimplemented) as error:
            reason = error.message
        if usable_level < level:
            raise UpgradeRequired(
                f"cannot use {feature}: all members must run kvstore at feature level {level} ({reason})"
            )

    def read(
        self,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float | None,
        endpoint: str | None = None,
    ) -> Coroutine[Any, Any, R]:
        """Send a read to `endpoint`, or to any member if it is None."""
        if endpoint is None:
            return self._call(Call, method, request, timeout, is_idempotent=True)
        return Call(self._pool.only(endpoint), method, request, timeout or self.timeout, self._dial_timeout).run()

    def read_small(
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None
    ) -> Coroutine[Any, Any, R]:
        """Send a read that is cheap for a member. If the member is slow, also send the read to the next member."""
        return self._call(SmallRead, method, request, timeout, is_idempotent=True)

    def long_poll(
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None
    ) -> Coroutine[Any, Any, R]:
        """Send a read that waits for an event."""
        return self._call(LongPoll, method, request, timeout, is_idempotent=True)

    def mutate(
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None, key: str | None = None
    ) -> Coroutine[Any, Any, R]:
        """Send a write that is applied at most once. `key` is the program's own idempotency key, if it has one."""
        if key is None:
            return self._call(self._write_class(request), method, request, timeout, is_idempotent=False)
        check_key(key)
        timeout = timeout or self.timeout
        return KeyedWrite(self._pool, method, request, timeout, self._dial_timeout, self._keys, key).run()

    def repeat(
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None
    ) -> Coroutine[Any, Any, R]:
        """Send an idempotent write, which is retried even if the cluster does not support idempotency keys."""
        return self._call(self._write_class(request), method, request, timeout, is_idempotent=True)

    def repeat_without_key(
        self, method: Callable[[Endpoint], Method[Q, R]], request: Q, timeout: float | None
    ) -> Coroutine[Any, Any, R]:
        """Send an idempotent write with retries but without an idempotency key.

        Use this for frequent writes that already carry an ID, from which the cluster detects duplicates.
        """
        # While a member hangs behind a load balancer, each request is sent twice. The write then needs an idempotency
        # key after all, so that both copies get the same response.
        if self.meets_hung_member():
            return self.repeat(method, request, timeout)
        return self._call(Write, method, request, timeout, is_idempotent=True)

    async def put_batched(self, key: bytes, value: bytes, timeout: float | None) -> int:
        """Write a key as `mutate` does, and return the revision.

        While other such puts are in progress, the put joins a batch (put_batches.py). It may therefore be overtaken by
        a call that begins a little later.
        """
        pool = self._pool
        key_source = self._keys
        size = len(key) + len(value) + PUT_OVERHEAD_BYTES
        batch = None
        if self._puts_in_progress:
            batch = self._batch_for(size, timeout or self.timeout)

        self._puts_in_progress += 1
        try:
            if batch is None:
                response = await self.mutate(lambda e: e.kv.Put, PutRequest(key=key, value=value), timeout)
                return response.header.revision

            idempotency_key = key_source.new_key()
            cluster_id = key_source.cluster_id
            has_user = pool.credentials is not None and pool.credentials.token != ""
            position, waiter = batch.add(key, value, idempotency_key, size)
            await waiter
            revision = batch.revision(position)
            if revision:
                pool.succeeded(batch.endpoint)
                return revision

            # The put has failed or is slow, so it continues alone.
            request = PutRequest(key=key, value=value)
            first_attempt = FirstAttempt(
                endpoint=batch.endpoint,
                response=batch.response(position, request),
                since=batch.since,
                is_hedged=True,
                key=idempotency_key,
                cluster_id=cluster_id,
                has_user=has_user,
            )
            call = KeyedWrite(pool, lambda e: e.kv.Put, request, batch.timeout, self._dial_timeout, key_source)
            response = await call.run(first_attempt)
            return response.header.revision
        finally:
            self._puts_in_progress -= 1
            if not self._puts_in_progress:
                self._batch = None  # frees its values

    def _batch_for(self, size: int, timeout: float) -> PutBatch | None:
        """Return a batch with room for a put of this size, or None if the put must be sent alone."""
        if size > PUT_BYTES_MAX or trace_headers():  # a batch cannot carry the trace of each put
            return None

        batch = self._batch
        if batch is not None and size <= batch.room_bytes and timeout == batch.timeout:
            return batch

        endpoint = self._pool.pick()
        room_bytes = self._keys.limits.request_bytes
        if size > room_bytes or not self._can_batch(endpoint, timeout):
            return None
        wake_seconds = KeyedWrite.hedge_after(self._pool, timeout) or timeout
        self._batch = PutBatch(endpoint, timeout, wake_seconds, self._first_headers(), room_bytes)
        return self._batch

    def _can_batch(self, endpoint: Endpoint, timeout: float) -> bool:
        has_keys = self._retry_writes and self._keys.is_supported and self._keys.is_fresh()
        if not has_keys:
            return False
        if not _takes_fast_path(endpoint, timeout):
            return False
        if not hasattr(endpoint.keys.PutMany, "begin"):  # the channel is not native
            return False
        return asyncio.get_running_loop().time() >= endpoint.batches_from

    def _first_headers(self) -> Headers:
        """Return a first attempt's headers: the trace context, and the permission for an unhealthy member to refuse."""
        headers = trace_headers()
        if not self._pool.wants_diversion:
            return headers
        if headers is None:
            return [MAY_FAIL_OVER]
        return [*headers, MAY_FAIL_OVER]

    def _write_class(self, request: Any) -> type[Write[Any, Any]]:
        if self._retry_writes and takes_key(request.__class__):
            return KeyedWrite
        return Write

    async def _call(
        self,
        call_class: type[Call[Q, R]],
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float | None,
        is_idempotent: bool,
    ) -> R:
        """Make a call. If the first attempt fails or is slow, an instance of `call_class` handles the retries."""
        pool = self._pool
        key_source = self._keys
        timeout = timeout or self.timeout
        endpoint = pool.pick()

        rpc: Any = None
        if _takes_fast_path(endpoint, timeout):
            rpc = method(endpoint)
        must_query_features = call_class is KeyedWrite and not key_source.is_fresh()
        if must_query_features or not hasattr(rpc, "begin"):  # only native channels have `begin`
            return await self._new_call(call_class, method, request, timeout, is_idempotent).run()

        idempotency_key = ""
        if call_class is KeyedWrite and key_source.is_supported:
            idempotency_key = key_source.new_key()
        cluster_id = key_source.cluster_id
        has_user = pool.credentials is not None and pool.credentials.token != ""

        hedge_seconds = None
        if idempotency_key or is_idempotent:
            hedge_seconds = call_class.hedge_after(pool, timeout)
        attempt_seconds = timeout
        if is_idempotent and call_class.saves_time_for_retry and len(pool.endpoints) > 1:
            attempt_seconds /= 2  # leaves time for another member

        # The wait below ends when the attempt has ended, or when it is time to hedge it.
        wake_seconds = hedge_seconds or attempt_seconds
        stream = rpc.begin(request, attempt_seconds, wake_seconds, self._first_headers(), idempotency_key)
        sent_at = stream.deadline - attempt_seconds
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

        is_hedged = hedge_seconds is not None
        first_attempt = FirstAttempt(
            endpoint, rpc.call_of(stream), sent_at, is_hedged, idempotency_key, cluster_id, has_user
        )
        return await self._new_call(call_class, method, request, timeout, is_idempotent).run(first_attempt)

    def _new_call(
        self,
        call_class: type[Call[Q, R]],
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float,
        is_idempotent: bool,
    ) -> Call[Q, R]:
        call: Call[Q, R]
        if call_class is KeyedWrite:
            call = KeyedWrite(self._pool, method, request, timeout, self._dial_timeout, self._keys)
        else:
            call = call_class(self._pool, method, request, timeout, self._dial_timeout)
        call.is_idempotent = is_idempotent
        return call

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
        pool = self._pool if endpoint is None else self._pool.only(endpoint)

        def opener(endpoint: Endpoint) -> Method[Any, Stream]:
            async def open_stream(request: Any, /, *, timeout: float, metadata: Headers) -> Stream:
                stream = Stream(method(endpoint)(request, metadata=metadata), endpoint, pool)
                await stream.fetch(timeout)
                return stream

            return open_stream

        call_class: type[Call[Any, Stream]] = SmallRead if is_prompt else Call
        call = call_class(pool, opener, request, timeout or self.timeout, self._dial_timeout)
        # `timeout` may be minutes long, because the member needs time to build the first message. So retry a failed
        # login only for `dial_timeout`.
        call.waits_for_login = False
        return await call.run()

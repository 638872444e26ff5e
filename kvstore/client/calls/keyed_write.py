"""A write with an idempotency key, which is retried until the deadline and still applied at most once.

Every attempt carries the same key and the same request, so the cluster returns the first response to a retry, and a
slow attempt can be hedged (hedge.py). If the client learns before the first attempt that the cluster does not support
keys, the call behaves like a plain `Write`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, final

from kvstore.client.calls.attempts import FirstAttempt
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.hedge import slow_seconds
from kvstore.client.calls.idempotency import KeySource
from kvstore.client.calls.kinds import Write
from kvstore.client.calls.methods import Method
from kvstore.client.calls.retry_rules import is_final_error, is_temporary
from kvstore.client.errors import (
    CLIENT_CLOSED,
    ClientError,
    DeadlineExceeded,
    PreconditionFailed,
    RateLimited,
    Unavailable,
    Unimplemented,
)
from kvstore.common import jitter
from kvstore.common.idempotency import IDEMPOTENCY_KEY, KEY_OUT_OF_TIME, RETENTION_MS
from kvstore.errors import NOT_SUPPORTED_FOR_LEARNER, RESPONSE_DROPPED, KvError

RETRY_SECONDS_MAX: Final = 0.25  # maximum retry delay; short, so that writes resume soon after an election
# Maximum timeout for a write with a caller-supplied idempotency key. Such a key has no timestamp, so the cluster cannot
# reject a late retry. Once the key has expired, the retry would be applied a second time.
OWN_KEY_SECONDS_MAX: Final = 0.8 * RETENTION_MS / 1000

NOT_SUPPORTED: Final = (
    "the write was not sent, because the cluster would ignore its idempotency key: "
    "it is etcd, or its feature level is too low (see `kvctl feature-level`)"
)


@final
class KeyedWrite[Q, R](Write[Q, R]):
    """A write with a generated idempotency key, or with the program's `own_key`. Each attempt has three steps:

    1. If in doubt, query whether the cluster supports keys (`_query_and_attempt`).
    2. Choose the key (`_choose_key_and_attempt`). It never changes once an attempt may have been applied.
    3. The base class sends the request, to a second member too if the first is slow. `_send_once` adds the key.

    An attempt with an unknown outcome sets `Write._may_have_been_applied`. From then on, a retry *relies on the key*,
    unless the request is idempotent by itself, as setting a quota is.
    """

    is_prompt = True  # a healthy member responds at once, so a slow attempt is hedged
    saves_time_for_retry = False  # an attempt may use the whole timeout, since its hedge runs beside it

    # The initial state of each call; class attributes keep the constructor cheap.
    _query_timeouts = 0  # how often the query of step 1 has timed out
    _retry_relies_on_key = False  # only the key keeps another attempt from applying the write twice

    def __init__(
        self,
        pool: EndpointPool,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float,
        dial_timeout: float,
        keys: KeySource,
        own_key: str | None = None,
    ) -> None:
        if own_key is not None:
            timeout = min(timeout, OWN_KEY_SECONDS_MAX)
        Write.__init__(self, pool, method, request, timeout, dial_timeout, keys)
        self._own_key = own_key
        self._key: str | None = None  # None if the cluster does not support keys
        self._cluster_id = 0  # a retry is recognised only by the cluster that received the first attempt
        # Whether the first attempt carried a login token. Keys are remembered per user, so a retry must match it.
        self._has_user = False

    # Overrides of `Call` and `Write` that keep this state up to date

    def _note_unknown_outcome(self, error: ClientError) -> None:
        super()._note_unknown_outcome(error)
        self._retry_relies_on_key = not self.is_idempotent

    def _resume(self, first_attempt: FirstAttempt[R]) -> Awaitable[R]:
        """Take over an attempt that was sent before this object existed, together with its key."""
        self._key = first_attempt.idempotency_key or None
        self._cluster_id = first_attempt.cluster_id
        self._has_user = first_attempt.has_user
        return super()._resume(first_attempt)

    # Step 1: querying the support for keys

    def _attempt(self, endpoint: Endpoint) -> Awaitable[R]:
        """Run the three steps. `Call.run` calls this for each attempt."""
        if self._must_query_support(endpoint):
            return self._query_and_attempt(endpoint)
        return self._choose_key_and_attempt(endpoint)

    def _must_query_support(self, endpoint: Endpoint) -> bool:
        """Return whether the member must first confirm that the cluster supports idempotency keys."""
        if self._retry_relies_on_key:
            return True  # the cluster may have been replaced since the first attempt
        if self._own_key and not self._key_source.is_supported:
            return True  # the cluster's feature level may have been raised
        return not self._key_source.is_fresh(endpoint)

    async def _query_and_attempt(self, endpoint: Endpoint) -> R:
        """Query whether the member supports idempotency keys, and then send the write.

        The query's timeout doubles each time that it expires, in case all members are slow.
        """
        seconds = self._time_for_member(self._seconds_left)
        if len(self._pool.endpoints) > 1:
            seconds = min(seconds, slow_seconds(self.timeout) * 2**self._query_timeouts)
        try:
            await self._query_support(endpoint, seconds)
        except DeadlineExceeded:
            self._query_timeouts += 1
            raise
        return await self._choose_key_and_attempt(endpoint)

    async def _query_support(self, endpoint: Endpoint, seconds: float) -> None:
        """Wait for another call's query if its response will do, so that a burst of writes sends only one."""
        finished = self._key_source.queries.get(endpoint)
        if finished is not None and not self._retry_relies_on_key:
            deadline = self._loop.time() + seconds
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds / 2):  # that query may hang at one member behind a load balancer
                    await finished.wait()
            if self._pool.is_closed:
                raise Unavailable(CLIENT_CLOSED)
            if not self._must_query_support(endpoint):
                return
            seconds = max(0.0, deadline - self._loop.time())
        await self._key_source.refresh(endpoint, seconds)

    # Step 2: choosing the key

    def _choose_key_and_attempt(self, endpoint: Endpoint) -> Awaitable[R]:
        if self._retry_relies_on_key and not self._key_source.is_supported:
            # This member may only be lagging, so the call goes on to the next one.
            raise Unavailable(f"{endpoint.url} does not support idempotency keys")
        if not self._may_have_been_applied:
            self.may_be_hedged = self._key_source.is_supported
            self._key = self._choose_key()
            self._note_key_scope()  # a hedge may begin before this attempt is sent
        return super()._attempt(endpoint)

    def _choose_key(self) -> str | None:
        if self._key_source.is_supported:
            return self._own_key or self._key_source.key_for(self._request)
        if self._own_key:
            raise Unimplemented(NOT_SUPPORTED)
        return None

    # Step 3: sending

    def _send_once(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        if self._key is None:
            return super()._send_once(endpoint, seconds)

        if self._retry_relies_on_key:
            self._check_retry_is_recognised()
        if not self._may_have_been_applied:
            self._note_key_scope()

        headers = self._headers() or []
        headers.append((IDEMPOTENCY_KEY, self._key))  # members parse a request faster if the key is last
        return self._method(endpoint)(self._request, timeout=seconds, metadata=headers)

    @property
    def _is_logged_in(self) -> bool:
        credentials = self._pool.credentials
        return credentials is not None and credentials.token != ""

    def _note_key_scope(self) -> None:
        self._cluster_id = self._key_source.cluster_id
        self._has_user = self._is_logged_in

    def _check_retry_is_recognised(self) -> None:
        """Raise if a retry would count as a new write. Keys are remembered per cluster and per user."""
        if self._key_source.cluster_id != self._cluster_id:
            reason = "the cluster was replaced"
        elif self._is_logged_in != self._has_user:
            reason = "authentication was switched"
        else:
            return
        raise PreconditionFailed(f"cannot repeat the write safely, because {reason}", outcome_unknown=True)

    # Overrides that decide what follows a failed attempt

    def _plan_retry(self, error: ClientError, endpoint: Endpoint) -> float | None:
        """Return the seconds until the next attempt, or None if the error ends the call.

        A key allows two retries that a plain write cannot make: after an attempt that may have been applied, and after
        the cluster has rejected the timestamp in a generated key with which nothing can have been applied.
        """
        if self._key is None or isinstance(error, RateLimited):
            return super()._plan_retry(error, endpoint)

        status = KvError(error.code, error.message)  # comparable with the server's constants
        if status == KEY_OUT_OF_TIME and not self._own_key:
            self._key_source.forget()  # the machine was suspended, or the cluster's time jumped, so query it again
            return None if self._may_have_been_applied else self._start_short_backoff(error, endpoint)
        if self._may_have_been_applied:
            # These errors are not the write's result, so another attempt may still get its stored response.
            may_reveal_outcome = is_temporary(error) or status in (RESPONSE_DROPPED, NOT_SUPPORTED_FOR_LEARNER)
            return self._start_short_backoff(error, endpoint) if may_reveal_outcome else None
        return super()._plan_retry(error, endpoint)

    def _start_short_backoff(self, error: ClientError, endpoint: Endpoint) -> float | None:
        """Return the seconds until the next attempt, or None if the time is up or the client is closed."""
        if not self._seconds_left or self._pool.is_closed:
            return None
        if not isinstance(error, Unavailable):  # after `Unavailable`, the base class has already started the backoff
            self._pool.failed(endpoint)
        return min(self._pool.wait_seconds(self.busy_endpoints), RETRY_SECONDS_MAX * jitter.uniform(0.5, 1.0))

    def _error_to_raise(self, error: ClientError) -> ClientError:
        """With a key, a final error is the result of all attempts, so the outcome is no longer unknown."""
        if self.may_be_hedged and is_final_error(error, self.is_idempotent):
            return error
        return super()._error_to_raise(error)

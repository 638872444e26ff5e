"""A write with an idempotency key, which is retried until the deadline and still applied at most once.

Every attempt carries the same key and the same request, so the cluster returns the first response to a retry, and a
slow attempt can be hedged (hedge.py). If the client learns before the first attempt that the cluster does not support
keys, the call behaves like a plain `Write`.
"""

import random
from collections.abc import Awaitable, Callable
from typing import Final, final

from kvstore import errors as table
from kvstore.client.calls.attempts import Call, FirstAttempt, Method, Q, R, Write
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.hedge import slow_seconds
from kvstore.client.calls.idempotency import KeySource
from kvstore.client.errors import (
    ClientError,
    DeadlineExceeded,
    NoSpace,
    Overloaded,
    PreconditionFailed,
    RateLimited,
    Unavailable,
    Unimplemented,
)
from kvstore.common.idempotency import IDEMPOTENCY_KEY, KEY_OUT_OF_TIME, RETENTION_MS
from kvstore.errors import KvError

RETRY_SECONDS_MAX: Final = 0.25  # maximum retry delay; short, so that writes resume soon after an election
# Maximum timeout for a write with a caller-supplied idempotency key. Such a key has no timestamp, so the cluster cannot
# reject a late retry. Once the key has expired, the retry would be applied a second time.
OWN_KEY_SECONDS_MAX: Final = 0.8 * RETENTION_MS / 1000

NOT_SUPPORTED: Final = (
    "the write was not sent, because the cluster would ignore its idempotency key: "
    "keys need kvstore at feature level 3 (see `kvctl feature-level`)"
)


@final
class KeyedWrite(Write[Q, R]):
    """A write with a generated idempotency key, or with the program's `own_key`."""

    is_prompt = True
    saves_time_for_retry = False
    _query_timeouts = 0  # how often the query in `_query_and_attempt` has timed out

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
        Call.__init__(self, pool, method, request, timeout, dial_timeout)  # `super` is slow before Python 3.12
        self._key_source = keys
        self._own_key = own_key
        self._key: str | None = None  # None if the cluster does not support keys
        # The error of an earlier attempt that may have been applied. Once it is set, the key must not change.
        self._uncertain_failure = None
        self._cluster_id = 0  # a retry is recognised only by the cluster that received the first attempt
        # Whether the first attempt carried a login token. Keys are remembered per user, so a retry must match it.
        self._has_user = False

    @property
    def _is_repeatable(self) -> bool:
        return self.is_idempotent or self._key is not None

    def _resume(self, first_attempt: FirstAttempt[R]) -> Awaitable[R]:
        self._key = first_attempt.key or None
        self._cluster_id = first_attempt.cluster_id
        self._has_user = first_attempt.has_user
        return super()._resume(first_attempt)

    async def _connect(self, endpoint: Endpoint) -> None:
        if not endpoint.is_connected:
            self._key_source.forget()  # the cluster may have been restored or upgraded meanwhile
        await super()._connect(endpoint)

    def _attempt(self, endpoint: Endpoint) -> Awaitable[R]:
        if self._must_query_support():
            return self._query_and_attempt(endpoint)
        return self._send_with_key(endpoint)

    def _must_query_support(self) -> bool:
        """Return whether the member must first confirm that the cluster supports idempotency keys."""
        if self._uncertain_failure is not None:
            return not self.is_idempotent  # the cluster may have been downgraded since the first attempt
        if self._own_key and not self._key_source.is_supported:
            return True  # the cluster may have been upgraded
        return not self._key_source.is_fresh()

    def _send_with_key(self, endpoint: Endpoint) -> Awaitable[R]:
        if self._uncertain_failure is None:  # no earlier attempt can have been applied, so the key may still change
            self._key = self._choose_key()
        elif not (self.is_idempotent or self._key_source.is_supported):
            # This member may only be lagging, so the call goes on to the next one.
            raise Unavailable(f"{endpoint.url} does not support idempotency keys")

        if self._key is None:
            return super()._attempt(endpoint)
        return self._send_hedged(endpoint)

    def _choose_key(self) -> str | None:
        if self._key_source.is_supported:
            return self._own_key or self._key_source.new_key()
        if self._own_key:
            raise Unimplemented(NOT_SUPPORTED)
        return None

    async def _query_and_attempt(self, endpoint: Endpoint) -> R:
        """Query whether the member supports idempotency keys, and then send the write.

        The query's timeout doubles each time that it expires, in case all members are slow.
        """
        seconds = self._time_for_member(self._seconds_left)
        if len(self._pool.endpoints) > 1:
            seconds = min(seconds, slow_seconds(self._timeout) * 2**self._query_timeouts)
        try:
            await self._key_source.refresh(endpoint, seconds)
        except DeadlineExceeded:
            self._query_timeouts += 1
            raise
        return await self._send_with_key(endpoint)

    def _send_once(self, endpoint: Endpoint, seconds: float) -> Awaitable[R]:
        if self._key is None:
            return super()._send_once(endpoint, seconds)

        credentials = self._pool.credentials
        has_user = credentials is not None and credentials.token != ""
        if self._uncertain_failure is None:
            self._cluster_id = self._key_source.cluster_id
            self._has_user = has_user
        elif not self.is_idempotent:
            self._check_retry_is_recognised(has_user)

        headers = self._headers() or []
        headers.append((IDEMPOTENCY_KEY, self._key))  # members parse a request faster if the key is last
        return self._method(endpoint)(self._request, timeout=seconds, metadata=headers)

    def _check_retry_is_recognised(self, has_user: bool) -> None:
        """Raise if a retry would count as a new write. Keys are remembered per cluster and per user."""
        if self._key_source.cluster_id != self._cluster_id:
            reason = "the cluster was replaced"
        elif has_user != self._has_user:
            reason = "authentication was switched"
        else:
            return
        raise PreconditionFailed(f"cannot repeat the write safely, because {reason}", outcome_unknown=True)

    def _plan_retry(self, error: ClientError, endpoint: Endpoint) -> float | None:
        """Return the seconds until the next attempt, or None if the error ends the call.

        A key allows two retries that a plain write cannot make: after an attempt that may have been applied, and after
        the cluster has rejected the timestamp in a generated key.
        """
        if self._key is None or isinstance(error, RateLimited):
            return super()._plan_retry(error, endpoint)
        status = KvError(error.code, error.message)
        if self._uncertain_failure is not None:
            if not self._is_temporary(error, status):
                return None
        elif status == KEY_OUT_OF_TIME and not self._own_key:
            # The key's timestamp was rejected: the machine was suspended, or the log time jumped. Query the time again.
            self._key_source.forget()
        else:
            return super()._plan_retry(error, endpoint)

        if not self._seconds_left or self._pool.is_closed:
            return None
        if not isinstance(error, Unavailable):  # after `Unavailable`, the base class has already started the backoff
            self._pool.failed(endpoint)
        return min(self._pool.wait_seconds(self._busy_endpoints), RETRY_SECONDS_MAX * random.uniform(0.5, 1.0))

    @staticmethod
    def _is_temporary(error: ClientError, status: KvError) -> bool:
        """Return whether the error is temporary, in which case a retry may still reveal the write's outcome."""
        if isinstance(error, Unavailable | Overloaded):
            return not isinstance(error, NoSpace)
        return status in (table.RESPONSE_DROPPED, table.NOT_SUPPORTED_FOR_LEARNER)

    def _error_to_raise(self, error: ClientError) -> ClientError:
        if self._key is not None and self.is_final_error(error):
            return error
        return super()._error_to_raise(error)

"""The kinds of calls that are retried differently from an ordinary read, which is a plain `RetriedCall`.

SmallRead   a get of one key             also goes to a second member as soon as it is slow
Renewal     one renewal of a lease       is a small read on the connection for renewals
LongPoll    a wait for a task's result   is expected to be slow
Write       a put to etcd                is never hedged; after an unknown outcome, it is retried only if idempotent
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, final

from kvstore.client.calls.attempts import RetriedCall
from kvstore.client.calls.endpoint import Connection, Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.idempotency import KeySource
from kvstore.client.calls.methods import Method
from kvstore.client.calls.statuses import to_client_error
from kvstore.client.errors import ClientError, DeadlineExceeded, Unavailable

if TYPE_CHECKING:
    from grpc.aio import AioRpcError


class SmallRead[Q, R](RetriedCall[Q, R]):
    """A read that is cheap to serve."""

    is_prompt = True  # a healthy member responds at once
    is_cheap_to_copy = True
    saves_time_for_retry = False  # a second member is tried while the first attempt is still pending


@final
class Renewal[Q, R](SmallRead[Q, R]):
    """A single renewal of a lease."""

    def _connection(self, endpoint: Endpoint) -> Connection:
        return endpoint.for_renewals


@final
class LongPoll[Q, R](RetriedCall[Q, R]):
    """A read that waits for an event.

    Many such reads may be waiting at once in a healthy cluster, so they check for a hung member less often.
    """

    poll_seconds = 0.5
    probe_seconds = 2.5
    saves_time_for_retry = False  # the event may take the whole timeout


class Write[Q, R](RetriedCall[Q, R]):
    """A write. If it fails, the error's `outcome_unknown` is True if any of its attempts may have been applied."""

    is_write = True
    is_idempotent = False  # the caller sets it for a request that has the same effect when it is applied twice
    may_be_hedged = False  # that takes an idempotency key
    is_cheap_to_copy = True
    _may_have_been_applied = False  # an attempt has an unknown outcome
    _uncertain_failure: ClientError  # the error of the last such attempt

    def __init__(
        self,
        pool: EndpointPool,
        method: Callable[[Endpoint], Method[Q, R]],
        request: Q,
        timeout: float,
        dial_timeout: float,
        keys: KeySource,
    ) -> None:
        super().__init__(pool, method, request, timeout, dial_timeout)
        self._key_source = keys

    def _note_failure(self, error: ClientError, endpoint: Endpoint) -> None:
        if isinstance(error, Unavailable) and self._key_source.holds_for(endpoint):
            self._key_source.forget()  # a proxy keeps its connection while the cluster behind it is replaced
        super()._note_failure(error, endpoint)

    def _note_unknown_outcome(self, error: ClientError) -> None:
        self._may_have_been_applied = True
        self._uncertain_failure = error

    def _on_rpc_error(self, failure: AioRpcError, endpoint: Endpoint) -> ClientError:
        """Convert an attempt's failure, and remember it if the attempt may have been applied."""
        error = to_client_error(failure, endpoint.url, mutation=True)
        if error.outcome_unknown:
            self._note_unknown_outcome(error)
        return error

    def _note_unanswered_attempt(self, endpoint: Endpoint) -> None:
        self._note_unknown_outcome(DeadlineExceeded(f"{endpoint.url} did not respond", outcome_unknown=True))

    def _may_retry(self, error: ClientError) -> bool:
        if error.outcome_unknown and not self.is_idempotent:
            return False
        return super()._may_retry(error)

    def _error_to_raise(self, error: ClientError) -> ClientError:
        if error.outcome_unknown or not self._may_have_been_applied:
            return error
        if isinstance(error, Unavailable):  # Unavailable would wrongly suggest that nothing was sent
            return self._uncertain_failure
        error.outcome_unknown = True
        return error

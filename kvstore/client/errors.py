"""The exceptions that the client raises.

    ClientError
      +- InvalidRequest
      |    +- RequestTooLarge, TooManyOperations, DuplicateKey, KeyNotFound, IdempotencyKeyReused, AuthenticationFailed
      +- RevisionError
      |    +- Compacted, FutureRevision, MessagesPruned
      +- PreconditionFailed
      |    +- OutOfBounds, NotANumber, StaleAttempt, DeleteTooLarge, IdempotencyKeyExpired, UpgradeRequired,
      |       VersionConflict
      +- NotFound
      |    +- LeaseNotFound
      +- PermissionDenied, Unauthenticated, Unimplemented
      +- Overloaded
      |    +- NoSpace, RateLimited
      +- Unavailable
      |    +- DeadlineExceeded, NoMajority
      |    +- NotConnected
      |         +- UnrelatedCluster
      +- QuotaExceeded, ResponseDropped, DataLoss, WatchCanceled, InvalidValue, SessionExpired, NotLeader

After a failed write, check `outcome_unknown`. If it is True, the request was sent and may have been applied, and the
client could not find out within the deadline. It is never True for a read or for `NotConnected`.
"""

import re
from typing import Final

from kvstore import errors as table
from kvstore.common.idempotency import KEY_OUT_OF_TIME, KEY_REUSED
from kvstore.errors import Code, KvError, Reason

CLIENT_CLOSED: Final = "the client was closed"


class ClientError(Exception):
    """The base class of all client errors.

    code: the gRPC status code.
    message: the server's error text, or the client's if no server responded.
    outcome_unknown: True if a write was sent and may have been applied.
    reason_code: what the error means, in a word that never changes, such as "quota-exceeded".
    """

    code: Code = Code.UNKNOWN

    def __init__(self, message: str, code: Code | None = None, *, outcome_unknown: bool = False) -> None:
        super().__init__(message)
        self.message = message
        self.reason_code = table.reason_of(str(message))
        self.outcome_unknown = outcome_unknown
        if code is not None:
            self.code = code


class InvalidRequest(ClientError):
    """The request is invalid. Retrying does not help."""

    code = Code.INVALID_ARGUMENT


class RequestTooLarge(InvalidRequest):
    """The request exceeds the server's `--max-request-bytes` (1.5 MiB by default), or a `Change` is full."""


class TooManyOperations(InvalidRequest):
    """The transaction exceeds the server's `--max-txn-ops` (128 by default)."""


class DuplicateKey(InvalidRequest):
    """The transaction writes a key twice, or publishes two messages with the same topic and key."""


class IdempotencyKeyReused(InvalidRequest):
    """The idempotency key was used for a different request. Nothing was changed."""


class AuthenticationFailed(InvalidRequest):
    """The user does not exist, or the password is wrong."""


class KeyNotFound(InvalidRequest):
    """`ignore_value` or `ignore_lease` was given for a key that does not exist."""


class RevisionError(ClientError):
    """The requested revision cannot be read."""

    code = Code.OUT_OF_RANGE


class Compacted(RevisionError):
    """The revision was compacted. `compact_revision` is the oldest readable one, or 0 if the server did not say."""

    def __init__(self, message: str, code: Code | None = None, *, compact_revision: int = 0) -> None:
        super().__init__(message, code)
        self.compact_revision = compact_revision


class FutureRevision(RevisionError):
    """The revision does not exist yet."""


class MessagesPruned(RevisionError):
    """Messages were pruned before the subscription read them. When restarted, it continues after this gap.

    subscription: the name of the subscription.
    first_revision, last_revision: the inclusive range of revisions that held the missed messages.
    """

    def __init__(self, subscription: str, first_revision: int, last_revision: int) -> None:
        super().__init__(
            f"subscription {subscription!r} has missed messages in revisions {first_revision} to {last_revision}, "
            "which were pruned from the history; it continues after them"
        )
        self.subscription = subscription
        self.first_revision = first_revision
        self.last_revision = last_revision

    def __reduce__(self) -> tuple[type[MessagesPruned], tuple[str, int, int]]:
        return type(self), (self.subscription, self.first_revision, self.last_revision)


class NotFound(ClientError):
    """The lease, member, task, schedule or subscription does not exist."""

    code = Code.NOT_FOUND


class LeaseNotFound(NotFound):
    """The lease has expired, was revoked, or never existed."""


class PreconditionFailed(ClientError):
    """The cluster's current state does not allow the request. Nothing was changed."""

    code = Code.FAILED_PRECONDITION


class Compensated(PreconditionFailed):
    """A workflow run was not resumed, because it has undone some of its steps. `confirmed=True` resumes it anyway."""


class OutOfBounds(PreconditionFailed):
    """The result of an increment would be below `minimum`, above `maximum`, or too large for 64 bits."""


class NotANumber(PreconditionFailed):
    """The value of the key to increment is not a decimal integer of 64 bits. Nothing was changed.

    That includes a value that is empty, or has spaces, a plus sign or leading zeros.
    """


class VersionConflict(PreconditionFailed):
    """A stream or a topic's key is at the version `actual` instead of `expected`. Nothing was written."""

    __module__ = "kvstore.client.topics"  # the journals of workflow runs record an error's class under this name

    def __init__(self, what: str, expected: int, actual: int) -> None:
        super().__init__(f"{what} is at version {actual}, not at the expected version {expected}")
        self.expected = expected
        self.actual = actual
        self.args = (what, expected, actual)  # for pickle

    def __str__(self) -> str:
        return self.message


class StaleAttempt(PreconditionFailed):
    """The fencing token is not current: the task or message has finished, or was reassigned."""


class DeleteTooLarge(PreconditionFailed):
    """The delete exceeds the server's `--max-delete-keys`."""


class IdempotencyKeyExpired(PreconditionFailed):
    """The retry came too late for its idempotency key. It was not applied, but an earlier attempt may have been."""


class UpgradeRequired(PreconditionFailed):
    """The cluster's feature level is too low for the request. The message says how to raise it."""


class PermissionDenied(ClientError):
    """The user lacks a required permission. `message` is etcd's text, to which `str` adds the request's keys."""

    code = Code.PERMISSION_DENIED


class Unauthenticated(ClientError):
    """The authentication token is invalid."""

    code = Code.UNAUTHENTICATED


class Unimplemented(ClientError):
    """The server does not support the call, for example because it is etcd."""

    code = Code.UNIMPLEMENTED


class Overloaded(ClientError):
    """The server rejected the request without applying it. Unless `outcome_unknown` is set, it is safe to retry."""

    code = Code.RESOURCE_EXHAUSTED


class NoSpace(Overloaded):
    """The store is full, or too full for tasks and messages, or a topic has too many unread messages."""


class RateLimited(Overloaded):
    """The user is rate-limited, and the required wait would exceed the call's deadline."""

    @property
    def retry_after(self) -> float:
        """The seconds after which the member expects to accept the request."""
        return table.retry_after(self.message) or 0.0


class QuotaExceeded(ClientError):
    """The request would exceed the quota of a prefix or a user. Nothing was changed.

    Retrying helps only after keys have been deleted, or streams have been closed.
    """

    code = Code.RESOURCE_EXHAUSTED


class ResponseDropped(ClientError):
    """The request was executed, but its response exceeded the member's memory limits. A read can be retried.

    A write that gets this error was applied. `outcome_unknown` is still True, so that code which checks only that
    attribute does not treat the write as rejected.
    """

    code = Code.RESOURCE_EXHAUSTED

    @property
    def revision(self) -> int:
        """The revision at which the write was applied, or 0 if it is unknown."""
        # The message begins like "kvstore: the request was applied at revision 42".
        digits = re.match(r"\d+", self.message.removeprefix(table.APPLIED))
        return int(digits[0]) if digits else 0


class Unavailable(ClientError):
    """No member could serve the request. A later retry may succeed."""

    code = Code.UNAVAILABLE


class NotConnected(Unavailable):
    """The client could not connect to any member in time, so the request was never sent."""


class UnrelatedCluster(NotConnected):
    """The server's cluster shares no ancestor with the one that the client first reached, so nothing was sent."""


class DeadlineExceeded(Unavailable):
    """The call's timeout expired."""

    code = Code.DEADLINE_EXCEEDED


class NoMajority(Unavailable):
    """The member could not reach a majority, so its backup or snapshot may lack acknowledged writes."""


class DataLoss(ClientError):
    """The response is corrupt, or the cluster reports that its data is corrupt."""

    code = Code.DATA_LOSS


class WatchCanceled(ClientError):
    """The server cancelled the watch. The message gives the reason."""

    code = Code.CANCELLED


class InvalidValue(ClientError):
    """The keys of a view do not fit its model. The message names the keys."""


class SessionExpired(ClientError):
    """The session's lease was not renewed in time, so its keys and locks may be gone."""


class LockTimeout(ClientError, TimeoutError):
    """Another client held the lock for the whole `timeout`. It is also a `TimeoutError`."""


class NotLeader(ClientError):
    """The caller is not the leader of the election."""


class KvstoreWarning(UserWarning):
    """The category of all warnings that kvstore issues with Python's `warnings` module.

    To raise them as errors in pytest, pass `-W error::kvstore.client.KvstoreWarning`. Python's own `-W` cannot name a
    class of an installed package, so give it the base class: `-W error::UserWarning`.
    """


_BY_ERROR: Final[dict[KvError, type[ClientError]]] = {
    table.COMPACTED: Compacted,
    table.FUTURE_REVISION: FutureRevision,
    table.REQUEST_TOO_LARGE: RequestTooLarge,
    table.TOO_MANY_OPS: TooManyOperations,
    table.DUPLICATE_KEY: DuplicateKey,
    table.LEASE_TTL_TOO_LARGE: InvalidRequest,
    table.AUTH_FAILED: AuthenticationFailed,
    table.LEASE_NOT_FOUND: LeaseNotFound,
    KEY_REUSED: IdempotencyKeyReused,
    KEY_OUT_OF_TIME: IdempotencyKeyExpired,
    table.KEY_NOT_FOUND: KeyNotFound,
    table.NO_SPACE: NoSpace,
    table.TOO_MANY_REQUESTS: Overloaded,
    table.RESPONSE_MEMORY_FULL: Overloaded,
    table.UPLOAD_DROPPED: Overloaded,
}
_BY_REASON: Final[dict[str, type[ClientError]]] = {
    Reason.COMPENSATED: Compensated,
    Reason.OUT_OF_BOUNDS: OutOfBounds,
    Reason.NOT_A_NUMBER: NotANumber,
    Reason.STALE_ATTEMPT: StaleAttempt,
    Reason.DELETE_TOO_LARGE: DeleteTooLarge,
    Reason.UPGRADE_REQUIRED: UpgradeRequired,
    Reason.RATE_LIMITED: RateLimited,
    Reason.QUOTA_EXCEEDED: QuotaExceeded,
}
_BY_CODE: Final[dict[Code, type[ClientError]]] = {
    Code.INVALID_ARGUMENT: InvalidRequest,
    Code.OUT_OF_RANGE: RevisionError,
    Code.NOT_FOUND: NotFound,
    Code.FAILED_PRECONDITION: PreconditionFailed,
    Code.PERMISSION_DENIED: PermissionDenied,
    Code.UNAUTHENTICATED: Unauthenticated,
    Code.UNIMPLEMENTED: Unimplemented,
    Code.UNAVAILABLE: Unavailable,
    Code.DEADLINE_EXCEEDED: DeadlineExceeded,
    Code.DATA_LOSS: DataLoss,
}
# Such as "grpc: received message larger than max (3000000 vs. 2097152)". The group is the limit.
_TOO_LARGE: Final = re.compile(r"(?:grpc: r|SERVER: R)eceived message larger than max \(\d+ vs\. (\d{1,10})\)")
_VERSION_CONFLICT: Final = re.compile(
    table.VERSION_CONFLICT
    + r"(?P<what>.*) is at version (?P<actual>\d+), not at the expected version (?P<expected>-?\d+)"
)
_RESPONSE_BYTES_MAX: Final = 2**31 - 1  # the client accepts every response that gRPC can encode
# With these codes the server has refused the request, so nothing was applied.
_REFUSALS: Final = frozenset(
    {
        Code.INVALID_ARGUMENT,
        Code.OUT_OF_RANGE,
        Code.NOT_FOUND,
        Code.ALREADY_EXISTS,
        Code.FAILED_PRECONDITION,
        Code.PERMISSION_DENIED,
        Code.UNAUTHENTICATED,
        Code.UNIMPLEMENTED,
    }
)


def from_status(code: Code, message: str, *, mutation: bool, reason: str = "") -> ClientError:
    """Return the error for a gRPC status. `mutation` is True if the request was a write.

    reason: the reason code, if the member has sent one.
    """
    reason = reason or table.reason_of(message)
    error = _error_for(code, message, reason, mutation)
    error.reason_code = reason
    return error


def _error_for(code: Code, message: str, reason: str, mutation: bool) -> ClientError:  # noqa: PLR0911
    if code == Code.RESOURCE_EXHAUSTED and reason == Reason.APPLIED:
        return ResponseDropped(message, outcome_unknown=True)
    if KvError(code, message) == table.RESPONSE_DROPPED:
        return ResponseDropped(message, outcome_unknown=mutation)
    if code == Code.RESOURCE_EXHAUSTED and _is_request_too_large(message):
        return RequestTooLarge(message, code)
    if conflict := _VERSION_CONFLICT.fullmatch(message):
        return VersionConflict(conflict["what"], int(conflict["expected"]), int(conflict["actual"]))

    refusal = NoSpace if message.startswith(table.NO_ROOM) else _BY_REASON.get(reason)
    if refusal is not None and code == refusal.code:
        return refusal(message)

    error_class = _BY_ERROR.get(KvError(code, message)) or _BY_CODE.get(code, ClientError)
    if issubclass(error_class, Compacted):  # its constructor takes no `outcome_unknown`
        return error_class(message, code)

    # RESOURCE_EXHAUSTED does not prove that a write was refused: gRPC also reports it if the response is too large.
    is_refused = (
        code in _REFUSALS or issubclass(error_class, Overloaded) or reason in (Reason.NOT_APPLIED, Reason.DIVERTED)
    )
    return error_class(message, code, outcome_unknown=mutation and not is_refused)


def _is_request_too_large(message: str) -> bool:
    """Return whether gRPC's "larger than max" error is about the request, and not about the response.

    gRPC uses the same text for both. A limit below the client's own limit must be the server's limit on requests.
    """
    match = _TOO_LARGE.search(message)
    return match is not None and int(match[1]) < _RESPONSE_BYTES_MAX

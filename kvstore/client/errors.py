"""What the client raises.

    ClientError                     code, message, outcome_unknown
      +- InvalidRequest             the request is wrong: do not send it again
      |    +- RequestTooLarge, KeyNotFound
      +- RevisionError
      |    +- Compacted             compact_revision is the oldest revision that can still be read
      |    +- FutureRevision
      +- NotFound, PreconditionFailed, PermissionDenied, Unauthenticated, Unimplemented
      +- Overloaded                 refused before anything was done: try again later
      |    +- NoSpace
      +- ResponseDropped            the request was carried out, but the member had no memory for its response
      +- Unavailable                no answer: another member may give one, or the same one later
      |    +- NotConnected          the request was never sent
      |    +- DeadlineExceeded
      +- DataLoss                   the answer is damaged, or the cluster says that its data is
      +- WatchCanceled              the server ended a watch
      +- SessionExpired             the lease of a lock or an election has ended
      +- NotLeader

After a failed write, look at `outcome_unknown`: True means that the request was sent and may have been applied. It is
never True for a read or for NotConnected.
"""

import re
from typing import Final

from kvstore import errors as table
from kvstore.errors import Code, KvError


class ClientError(Exception):
    """`code` is the gRPC status code, `message` the server's text, or the client's if no server answered."""

    code: Code = Code.UNKNOWN

    def __init__(self, message: str, code: Code | None = None, *, outcome_unknown: bool = False) -> None:
        super().__init__(message)
        self.message = message
        self.outcome_unknown = outcome_unknown
        if code is not None:
            self.code = code


class InvalidRequest(ClientError):
    code = Code.INVALID_ARGUMENT


class RequestTooLarge(InvalidRequest):
    """Larger than the server's --max-request-bytes (1.5 MiB by default)."""


class KeyNotFound(InvalidRequest):
    """`ignore_value` or `ignore_lease` was given for a key that does not exist."""


class RevisionError(ClientError):
    code = Code.OUT_OF_RANGE


class Compacted(RevisionError):
    """The revision has been compacted. `compact_revision` is 0 if the server did not name it."""

    def __init__(self, message: str, code: Code | None = None, *, compact_revision: int = 0) -> None:
        super().__init__(message, code)
        self.compact_revision = compact_revision


class FutureRevision(RevisionError):
    """There is no such revision yet."""


class NotFound(ClientError):
    code = Code.NOT_FOUND


class PreconditionFailed(ClientError):
    code = Code.FAILED_PRECONDITION


class PermissionDenied(ClientError):
    code = Code.PERMISSION_DENIED


class Unauthenticated(ClientError):
    code = Code.UNAUTHENTICATED


class Unimplemented(ClientError):
    code = Code.UNIMPLEMENTED


class Overloaded(ClientError):
    """The server refused the request before doing anything: it is safe to send it again later."""

    code = Code.RESOURCE_EXHAUSTED


class NoSpace(Overloaded):
    """The space quota is used up: compact old revisions, or raise the quota."""


class ResponseDropped(ClientError):
    """The request was carried out, but the member could not afford its response. A read can be sent again.

    A write was applied, at `revision` unless that is 0. Its `outcome_unknown` is True, so that code which only checks
    that attribute does not take it for refused.
    """

    code = Code.RESOURCE_EXHAUSTED

    @property
    def revision(self) -> int:
        found = re.match(r"\d+", self.message.removeprefix(table.APPLIED))
        return int(found[0]) if found else 0


class Unavailable(ClientError):
    code = Code.UNAVAILABLE


class NotConnected(Unavailable):
    """The client could not connect to any member in time, so the request was never sent."""


class DeadlineExceeded(Unavailable):
    code = Code.DEADLINE_EXCEEDED


class DataLoss(ClientError):
    code = Code.DATA_LOSS


class WatchCanceled(ClientError):
    code = Code.CANCELLED


class SessionExpired(ClientError):
    """The cluster did not hear from this process in time: the keys of the session are gone, or may be."""


class NotLeader(ClientError):
    """The caller does not lead, or no longer does."""


_BY_ERROR: Final[dict[KvError, type[ClientError]]] = {
    table.COMPACTED: Compacted,
    table.FUTURE_REVISION: FutureRevision,
    table.REQUEST_TOO_LARGE: RequestTooLarge,
    table.KEY_NOT_FOUND: KeyNotFound,
    table.NO_SPACE: NoSpace,
    table.TOO_MANY_REQUESTS: Overloaded,
    table.RESPONSE_MEMORY_FULL: Overloaded,
    table.UPLOAD_DROPPED: Overloaded,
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


def from_status(code: Code, message: str, *, mutation: bool) -> ClientError:
    """The error for this gRPC status. mutation: whether the request was meant to change something."""
    if code == Code.RESOURCE_EXHAUSTED and message.startswith(table.APPLIED):
        return ResponseDropped(message, outcome_unknown=True)
    if KvError(code, message) == table.RESPONSE_DROPPED:
        return ResponseDropped(message, outcome_unknown=mutation)
    cls = _BY_ERROR.get(KvError(code, message)) or _BY_CODE.get(code, ClientError)
    if issubclass(cls, Compacted):
        return cls(message, code)
    # grpc also reports RESOURCE_EXHAUSTED for an answer that is too large to receive, and then the request was applied.
    refused = code in _REFUSALS or issubclass(cls, Overloaded) or message.startswith(table.NOT_APPLIED)
    return cls(message, code, outcome_unknown=mutation and not refused)

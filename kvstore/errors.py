"""All errors that a server sends, with etcd's codes and texts (etcd api/v3rpc/rpctypes/error.go).

Never change an error's text: clients such as Patroni and npm's etcd3 match on it. Two errors are equal if they have the
same code and text.
"""

import re
from enum import IntEnum, StrEnum
from typing import Final, final


class Code(IntEnum):
    """A copy of gRPC's status codes, so that only kvstore/rpc needs to import grpc."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16

    @property
    def go_name(self) -> str:
        """The code's name as Go's gRPC prints it, such as PermissionDenied."""
        return self.name.title().replace("_", "")


@final
class KvError(Exception):
    """An error with the code and the message that the client gets."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message

    def fresh(self) -> KvError:
        """Return a copy of this error to raise.

        Python extends an exception's traceback each time it is raised. Raising a shared constant would therefore keep
        the frames of every raise in memory.
        """
        return KvError(self.code, self.message)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, KvError) and self.code == other.code and self.message == other.message

    def __hash__(self) -> int:
        return hash((self.code, self.message))

    def __repr__(self) -> str:
        return f"KvError({self.code.name}, {self.message!r})"


def _error(code: Code, text: str) -> KvError:
    return KvError(code, "etcdserver: " + text)


KEY_NOT_PROVIDED: Final = _error(Code.INVALID_ARGUMENT, "key is not provided")
KEY_NOT_FOUND: Final = _error(Code.INVALID_ARGUMENT, "key not found")
VALUE_PROVIDED: Final = _error(Code.INVALID_ARGUMENT, "value is provided")
LEASE_PROVIDED: Final = _error(Code.INVALID_ARGUMENT, "lease is provided")
TOO_MANY_OPS: Final = _error(Code.INVALID_ARGUMENT, "too many operations in txn request")
DUPLICATE_KEY: Final = _error(Code.INVALID_ARGUMENT, "duplicate key given in txn request")
INVALID_CLIENT_API_VERSION: Final = _error(Code.INVALID_ARGUMENT, "invalid client api version")
INVALID_SORT_OPTION: Final = _error(Code.INVALID_ARGUMENT, "invalid sort option")
MEMBER_BAD_URLS: Final = _error(Code.INVALID_ARGUMENT, "given member URLs are invalid")
REQUEST_TOO_LARGE: Final = _error(Code.INVALID_ARGUMENT, "request is too large")
USER_EMPTY: Final = _error(Code.INVALID_ARGUMENT, "user name is empty")
ROLE_EMPTY: Final = _error(Code.INVALID_ARGUMENT, "role name is empty")
AUTH_FAILED: Final = _error(Code.INVALID_ARGUMENT, "authentication failed, invalid user ID or password")
PERMISSION_NOT_GIVEN: Final = _error(Code.INVALID_ARGUMENT, "permission not given")
INVALID_AUTH_MANAGEMENT: Final = _error(Code.INVALID_ARGUMENT, "invalid auth management")
AUTH_OLD_REVISION: Final = _error(Code.INVALID_ARGUMENT, "revision of auth store is old")

WRONG_DOWNGRADE_FORMAT: Final = _error(Code.INVALID_ARGUMENT, "wrong downgrade target version format")
INVALID_DOWNGRADE_TARGET: Final = _error(Code.INVALID_ARGUMENT, "invalid downgrade target version")

COMPACTED: Final = _error(Code.OUT_OF_RANGE, "mvcc: required revision has been compacted")
FUTURE_REVISION: Final = _error(Code.OUT_OF_RANGE, "mvcc: required revision is a future revision")
LEASE_TTL_TOO_LARGE: Final = _error(Code.OUT_OF_RANGE, "too large lease TTL")

NO_SPACE: Final = _error(Code.RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
TOO_MANY_REQUESTS: Final = _error(Code.RESOURCE_EXHAUSTED, "too many requests")

LEASE_NOT_FOUND: Final = _error(Code.NOT_FOUND, "requested lease not found")
MEMBER_NOT_FOUND: Final = _error(Code.NOT_FOUND, "member not found")

MEMBER_ID_EXISTS: Final = _error(Code.FAILED_PRECONDITION, "member ID already exist")
PEER_URL_EXISTS: Final = _error(Code.FAILED_PRECONDITION, "Peer URLs already exists")
# etcd's error.go lists another code for this error, but etcd's servers always send Unknown.
NOT_ENOUGH_STARTED: Final = _error(Code.UNKNOWN, "re-configuration failed due to not enough started members")
NOT_A_LEARNER: Final = _error(Code.FAILED_PRECONDITION, "can only promote a learner member")
LEARNER_NOT_READY: Final = _error(
    Code.FAILED_PRECONDITION, "can only promote a learner member which is in sync with leader"
)
TOO_MANY_LEARNERS: Final = _error(Code.FAILED_PRECONDITION, "too many learner members in cluster")
LEASE_EXISTS: Final = _error(Code.FAILED_PRECONDITION, "lease already exists")
NOT_LEADER: Final = _error(Code.FAILED_PRECONDITION, "not leader")
BAD_LEADER_TRANSFEREE: Final = _error(Code.FAILED_PRECONDITION, "bad leader transferee")
NOT_SUPPORTED_FOR_LEARNER: Final = _error(Code.FAILED_PRECONDITION, "rpc not supported for learner")
ROOT_USER_NOT_EXIST: Final = _error(Code.FAILED_PRECONDITION, "root user does not exist")
ROOT_ROLE_NOT_EXIST: Final = _error(Code.FAILED_PRECONDITION, "root user does not have root role")
USER_EXISTS: Final = _error(Code.FAILED_PRECONDITION, "user name already exists")
USER_NOT_FOUND: Final = _error(Code.FAILED_PRECONDITION, "user name not found")
USER_WAS_DELETED: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: a user of this name was deleted, and its certificates would work again; "
    "choose another name, or replace the cluster key first",
)
ROLE_EXISTS: Final = _error(Code.FAILED_PRECONDITION, "role name already exists")
ROLE_NOT_FOUND: Final = _error(Code.FAILED_PRECONDITION, "role name not found")
ROLE_NOT_GRANTED: Final = _error(Code.FAILED_PRECONDITION, "role is not granted to the user")
PERMISSION_NOT_GRANTED: Final = _error(Code.FAILED_PRECONDITION, "permission is not granted to the role")
AUTH_NOT_ENABLED: Final = _error(Code.FAILED_PRECONDITION, "authentication is not enabled")

CLUSTER_VERSION_UNAVAILABLE: Final = _error(Code.FAILED_PRECONDITION, "cluster version not found during downgrade")
DOWNGRADE_IN_PROCESS: Final = _error(Code.FAILED_PRECONDITION, "cluster has a downgrade job in progress")
NO_INFLIGHT_DOWNGRADE: Final = _error(Code.FAILED_PRECONDITION, "no inflight downgrade job")

PERMISSION_DENIED: Final = _error(Code.PERMISSION_DENIED, "permission denied")
INVALID_AUTH_TOKEN: Final = _error(Code.UNAUTHENTICATED, "invalid auth token")
CORRUPT: Final = _error(Code.DATA_LOSS, "corrupt cluster")

NO_LEADER: Final = _error(Code.UNAVAILABLE, "no leader")
LEADER_CHANGED: Final = _error(Code.UNAVAILABLE, "leader changed")
STOPPED: Final = _error(Code.UNAVAILABLE, "server stopped")
TIMEOUT: Final = _error(Code.UNAVAILABLE, "request timed out")
TIMEOUT_LEADER_FAIL: Final = _error(Code.UNAVAILABLE, "request timed out, possibly due to previous leader failure")
TIMEOUT_CONNECTION_LOST: Final = _error(Code.UNAVAILABLE, "request timed out, possibly due to connection lost")
UNHEALTHY: Final = _error(Code.UNAVAILABLE, "unhealthy cluster")

UNKNOWN_METHOD: Final = _error(Code.UNKNOWN, "unknown method")

REQUEST_CANCELED: Final = _error(Code.CANCELLED, "request canceled")

# Errors that have no gRPC code in etcd. The texts are those of etcd's Go packages.
NO_PASSWORD_USER: Final = KvError(Code.UNKNOWN, "auth: authentication failed, password was given for no password user")
PASSWORD_TOO_LONG: Final = KvError(Code.UNKNOWN, "bcrypt: password length exceeds 72 bytes")
VERIFY_ONLY: Final = KvError(Code.UNKNOWN, "auth: token signing attempted with verify-only key")

# The error for a message that cannot be decoded, with the text of Go's gRPC.
MALFORMED: Final = KvError(Code.INTERNAL, "grpc: error unmarshalling request: malformed message")

RESPONSE_MEMORY_FULL: Final = KvError(
    Code.RESOURCE_EXHAUSTED,
    "kvstore: other responses have used up --max-response-memory-bytes on this member: try again later",
)
# The RPC server drops responses without knowing whether the request was a write. So this message says only that the
# request was executed.
RESPONSE_DROPPED: Final = KvError(
    Code.RESOURCE_EXHAUSTED,
    "kvstore: the request was carried out, but its response was dropped: unread responses have used up "
    "--max-response-memory-bytes on this member, or this connection's half of it",
)
STREAM_DROPPED: Final = KvError(
    Code.RESOURCE_EXHAUSTED, "kvstore: the client reads too slowly, and --max-response-memory-bytes is used up"
)

UPLOAD_DROPPED: Final = KvError(
    Code.RESOURCE_EXHAUSTED,
    "kvstore: incomplete requests have used up their memory on this member, and this one was dropped: try again later",
)

# Prefixes of error messages, each of which has a `Reason`. Older clients match on the prefixes themselves.
NOT_APPLIED: Final = "kvstore: the request was not applied: "
DIVERTED: Final = NOT_APPLIED + "member "  # an unfit member asks the client to try another
LOGINS_OFF: Final = KvError(
    Code.UNAVAILABLE,
    NOT_APPLIED + "authentication is off, but this member's --cluster-key requires it; "
    "run `kvctl auth enable` at the member that turned it off, or restart this one",
)
STRANGER: Final = KvError(
    Code.PERMISSION_DENIED,
    "kvstore: authentication is off, so this member serves only its own machine; run `kvctl user add root` and "
    "`kvctl auth enable` there through a loopback address, or start the member with --insecure",
)
RESULT_PRUNED: Final = "kvstore: the task has completed"
APPLIED: Final = "kvstore: the request was applied at revision "
JOURNAL_FULL: Final = "kvstore: the run's journal is full: "
STALE_ATTEMPT: Final = "kvstore: this attempt is over: "
NOT_CONFIRMED: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: the run has compensated, and resuming it does not undo that; "
    "pass `confirmed` or --yes, with a client or kvctl of release 0.8 or newer",
)
CANNOT_USE: Final = "kvstore: cannot use "
DELETE_TOO_LARGE: Final = "kvstore: a delete may remove at most "


def not_applied(reason: str) -> KvError:
    return KvError(Code.RESOURCE_EXHAUSTED, NOT_APPLIED + reason)


def applied_without_response(revision: int, cause: KvError, detail: str = "") -> KvError:
    """Return the error for a write whose response was dropped. It quotes `cause` without its prefix and its advice."""
    reason = cause.message.removeprefix(NOT_APPLIED).removeprefix("kvstore: ").partition(": ")[0]
    return KvError(Code.RESOURCE_EXHAUSTED, f"{APPLIED}{revision}{detail}, but its response was dropped: {reason}")


# Prefixes of the quota errors. A later retry helps after RATE_LIMITED, but not after QUOTA_EXCEEDED.
RATE_LIMITED: Final = "kvstore: rate limit exceeded: "
QUOTA_EXCEEDED: Final = "kvstore: quota exceeded: "
# A refusal of new work that says who has taken the space. Released clients know NO_SPACE only by its exact text, and
# would take a longer one for a write with an unknown outcome.
NO_ROOM: Final = QUOTA_EXCEEDED + "database space exceeded: "
_RETRY_AFTER: Final = re.compile(r": retry after (\d{1,9}) ms\Z")


def rate_limited(reason: str, milliseconds: int) -> KvError:
    return KvError(Code.RESOURCE_EXHAUSTED, f"{RATE_LIMITED}{reason}: retry after {milliseconds} ms")


def retry_after(message: str) -> float | None:
    """Return the seconds to wait if `message` is a rate limit error, or None for any other message."""
    if not message.startswith(RATE_LIMITED):
        return None
    match = _RETRY_AFTER.search(message)
    return None if match is None else int(match[1]) / 1000


def quota_exceeded(reason: str) -> KvError:
    return KvError(Code.RESOURCE_EXHAUSTED, QUOTA_EXCEEDED + reason)


# Prefixes of the messages that refuse an increment.
OUT_OF_BOUNDS: Final = "kvstore: increment out of bounds: "
NOT_A_NUMBER: Final = "kvstore: not a number: "

VERSION_CONFLICT: Final = "kvstore: version conflict: "


def version_conflict(what: str, expected: int, actual: int) -> KvError:
    """Return the error that refuses an append. Clients read the numbers from its text, so that cannot change."""
    message = f"{VERSION_CONFLICT}{what} is at version {actual}, not at the expected version {expected}"
    return KvError(Code.FAILED_PRECONDITION, message)


POLICY_CHANGED: Final = KvError(Code.FAILED_PRECONDITION, "kvstore: the retention policy has been changed meanwhile")


def unimplemented(method: str) -> KvError:
    """Return the error for an RPC that this version does not serve."""
    return KvError(Code.UNIMPLEMENTED, f"{method} is not served by this version")


TOKEN_REFUSED: Final = "kvstore: the token was refused: "


def token_refused(reason: str) -> KvError:
    """Return the refusal of an OpenID Connect token."""
    return KvError(Code.UNAUTHENTICATED, TOKEN_REFUSED + reason)


TOKEN_EXPIRED: Final = token_refused("it has expired")

# The form of DIVERTED for etcd's Go client, which retries a write only if the error has a text of its own balancer.
GO_DIVERTED: Final = KvError(Code.UNAVAILABLE, "there is no connection available")

REASON: Final = "kvstore-reason"  # the trailer that marks an error as the cluster's own, and not a proxy's


class Reason(StrEnum):
    """What an error means for its caller, in a word that never changes."""

    DIVERTED = "diverted"
    NOT_APPLIED = "not-applied"
    APPLIED = "applied"
    RATE_LIMITED = "rate-limited"
    QUOTA_EXCEEDED = "quota-exceeded"
    UPGRADE_REQUIRED = "upgrade-required"
    DELETE_TOO_LARGE = "delete-too-large"
    OUT_OF_BOUNDS = "out-of-bounds"
    NOT_A_NUMBER = "not-a-number"
    VERSION_CONFLICT = "version-conflict"
    STALE_ATTEMPT = "stale-attempt"
    COMPENSATED = "compensated"
    JOURNAL_FULL = "journal-full"
    RESULT_PRUNED = "result-pruned"
    TOKEN_EXPIRED = "token-expired"
    OTHER = "other"


_REASONS: Final = {  # the first prefix that matches counts
    DIVERTED: Reason.DIVERTED,
    GO_DIVERTED.message: Reason.DIVERTED,
    NOT_APPLIED: Reason.NOT_APPLIED,
    APPLIED: Reason.APPLIED,
    RATE_LIMITED: Reason.RATE_LIMITED,
    QUOTA_EXCEEDED: Reason.QUOTA_EXCEEDED,
    CANNOT_USE: Reason.UPGRADE_REQUIRED,
    DELETE_TOO_LARGE: Reason.DELETE_TOO_LARGE,
    OUT_OF_BOUNDS: Reason.OUT_OF_BOUNDS,
    NOT_A_NUMBER: Reason.NOT_A_NUMBER,
    VERSION_CONFLICT: Reason.VERSION_CONFLICT,
    STALE_ATTEMPT: Reason.STALE_ATTEMPT,
    NOT_CONFIRMED.message: Reason.COMPENSATED,
    JOURNAL_FULL: Reason.JOURNAL_FULL,
    RESULT_PRUNED: Reason.RESULT_PRUNED,
    TOKEN_EXPIRED.message: Reason.TOKEN_EXPIRED,
}


def reason_of(message: str) -> str:
    """Return the `Reason` of an error. Stored responses and older members have only the text."""
    for prefix, reason in _REASONS.items():
        if message.startswith(prefix):
            return reason.value
    return Reason.OTHER.value

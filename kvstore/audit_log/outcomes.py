"""What an audit event says about the outcome of a request: ok, denied, failed, cancelled or unknown.

The outcome is "unknown" if a write may or may not have been applied. Some errors settle that by how their text begins:
errors.APPLIED means that the write succeeded despite the error, and errors.NOT_APPLIED that it had no effect.
"""

from typing import Any, Final

from kvstore import errors
from kvstore.audit_log.describe import TEXT_MAX
from kvstore.common.redaction import redact_urls
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import TaskCompleteManyResponse

# Denials are recognised by their text, because the services Lock and Election replace an error's status code.
_DENIAL_TEXTS: Final = (
    errors.PERMISSION_DENIED.message,
    errors.INVALID_AUTH_TOKEN.message,
    errors.USER_EMPTY.message,
    errors.AUTH_OLD_REVISION.message,
    errors.AUTH_FAILED.message,
    errors.NO_PASSWORD_USER.message,
)
# A write that ends with one of these codes may have been applied.
_UNCERTAIN_CODES: Final = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.INTERNAL, Code.UNKNOWN)

# The error texts that may be logged: those of the constants in kvstore/errors.py, and those with a safe prefix. Other
# texts may quote a stored value, as the error of a failed increment does.
_FIXED_TEXTS: Final = frozenset(error.message for error in vars(errors).values() if isinstance(error, KvError))
_SAFE_PREFIXES: Final = (errors.RATE_LIMITED, errors.QUOTA_EXCEEDED, errors.TOKEN_REFUSED)

_WORST_FIRST: Final = ("denied", "unknown", "failed")


def outcome_of(error: KvError | None, kind: str) -> dict[str, Any]:
    """Return the event's fields for a request of this kind that has ended with `error`."""
    if error is None or error.message.startswith(errors.APPLIED):
        return {"outcome": "ok"}

    fields = {"outcome": _classify(error, kind), "code": error.code.name}
    is_safe = error.message in _FIXED_TEXTS or error.message.startswith(_SAFE_PREFIXES)
    if is_safe or kind == "admin":
        fields["error"] = redact_urls(error.message[:TEXT_MAX])
    return fields


def outcome_of_attempts(response: bytes) -> dict[str, Any]:
    """Return the fields of the worst outcome in a response to CompleteMany, or {} if all attempts succeeded.

    That RPC succeeds as a whole even if it refuses some attempts, so the response has a status for each.
    """
    results = []
    for attempt in TaskCompleteManyResponse.FromString(response).attempts:
        error = None
        if attempt.code:  # 0 is gRPC's OK
            error = KvError(Code(attempt.code), attempt.error)
        results.append(outcome_of(error, "write"))

    outcomes = [result["outcome"] for result in results]
    for outcome in _WORST_FIRST:
        if outcome in outcomes:
            worst = results[outcomes.index(outcome)]
            return {**worst, "outcomes": outcomes}
    return {}


def is_denial(error: KvError) -> bool:
    """Whether the request was refused for its credentials or permissions."""
    if error.message.startswith(errors.APPLIED):
        return False
    if error.code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED):
        return True
    return error.message in _DENIAL_TEXTS or error.message.startswith(errors.TOKEN_REFUSED)


def _classify(error: KvError, kind: str) -> str:
    if is_denial(error):
        return "denied"

    may_be_applied = error.code in _UNCERTAIN_CODES and not error.message.startswith(errors.NOT_APPLIED)
    if kind in ("write", "admin") and may_be_applied:
        if error == errors.MALFORMED:
            return "failed"  # despite its code: a request that cannot be decoded has no effect
        return "unknown"
    if error.code is Code.CANCELLED:
        return "cancelled"
    return "failed"

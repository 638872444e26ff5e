"""What the error of one attempt means for its call: whether it is the result, or whether to try again and when."""

from typing import Final

from kvstore import errors
from kvstore.client.calls.endpoints import EndpointPool, with_jitter
from kvstore.client.errors import (
    ClientError,
    IdempotencyKeyExpired,
    NoSpace,
    Overloaded,
    RateLimited,
    Unavailable,
    UpgradeRequired,
)
from kvstore.common.idempotency import KEY_OUT_OF_TIME
from kvstore.errors import Code, KvError, Reason

# A call that meets an outage ends with one of these errors: the second, if the outage has outlasted its key. The
# cluster cannot recognise a repeat then, so a loop may make one only if a second effect is impossible or harmless.
OUTAGE_ERRORS: Final = (Unavailable, IdempotencyKeyExpired)

# Error codes that are the final result of a write. Other errors can occur before the member looks up the idempotency
# key, so they do not rule out that an earlier attempt was applied.
_FINAL_CODES: Final = frozenset(
    {Code.INVALID_ARGUMENT, Code.OUT_OF_RANGE, Code.NOT_FOUND, Code.ALREADY_EXISTS, Code.FAILED_PRECONDITION}
)
# These errors have one of those codes, but also say nothing about an earlier attempt.
_NON_FINAL_ERRORS: Final = frozenset(
    {errors.AUTH_FAILED, errors.AUTH_OLD_REVISION, errors.USER_EMPTY, errors.NOT_SUPPORTED_FOR_LEARNER, KEY_OUT_OF_TIME}
)


def is_final_error(error: BaseException, is_idempotent: bool) -> bool:
    """Return whether the error is the final result of the call, and not just the failure of one attempt."""
    if not isinstance(error, ClientError):
        return True
    if error.reason_code == Reason.APPLIED:  # the write was applied, and only its response was dropped
        return True
    # "Delete too large" is not final: an earlier attempt may have matched fewer keys, and succeeded. Nor is the
    # refusal of a feature level, which keeps only this attempt from being sent.
    if error.reason_code == Reason.DELETE_TOO_LARGE or isinstance(error, UpgradeRequired):
        return False
    if error.code not in _FINAL_CODES:
        return False
    if error.outcome_unknown and not is_idempotent:
        return False
    return KvError(error.code, error.message) not in _NON_FINAL_ERRORS


def is_temporary(error: ClientError) -> bool:
    """Return whether the error is an outage or an overload, which passes by itself. A lack of space does not."""
    return isinstance(error, Unavailable | Overloaded) and not isinstance(error, NoSpace)


def is_refused_by_learner(error: ClientError, pool: EndpointPool) -> bool:
    """Return whether a learner has refused the request, and the pool has another endpoint that may serve it."""
    return len(pool.endpoints) > 1 and KvError(error.code, error.message) == errors.NOT_SUPPORTED_FOR_LEARNER


def rate_limit_delay(error: RateLimited, seconds_left: float) -> float | None:
    """Return the seconds to wait for a rate limit, or None if the call's deadline comes first."""
    required = error.retry_after
    if required >= seconds_left:
        return None
    # Jitter may use at most half of the time that remains after the required wait.
    return min(with_jitter(required), (required + seconds_left) / 2)

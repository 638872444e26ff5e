"""The rules for idempotency keys that clients and members share (docs/guides/exactly-once.md).

A timed key begins with the cluster time of the first attempt. The cluster can thus tell the key's age, and refuses a
repeat that comes too late. Any other key is opaque: once the cluster has forgotten it, a repeat counts as a new write.

An empty key is refused over HTTP. Over gRPC it counts as no key, and the member logs it once.
"""

from functools import cache
from typing import Final

from kvstore.errors import Code, KvError

IDEMPOTENCY_KEY: Final = "idempotency-key"  # the name of the metadata and of the HTTP header
KEY_LENGTH_MAX: Final = 128
# The minimum time for which an idempotency key is remembered. It affects how log entries are applied, so all members
# must agree on it.
RETENTION_MS: Final = 5 * 60_000

BAD_KEY: Final = KvError(
    Code.INVALID_ARGUMENT, f"kvstore: an idempotency key must be 1 to {KEY_LENGTH_MAX} printable ASCII characters"
)
KEY_REUSED: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: the idempotency key was used for a different request")
KEY_OUT_OF_TIME: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: the time in the idempotency key is too far from the cluster's to recognise a repeat; "
    "this attempt was not applied, but an earlier one may have been",
)


def timed_key(log_time_ms: int, unique: str) -> str:
    return f"@{log_time_ms:012x}.{unique}"


def is_out_of_time(key: str, log_time_ms: int) -> bool:
    """Return whether a timed key is outside the three generations that kvstore/store/state/receipts.py keeps."""
    key_time_ms = int(key[1 : key.index(".")], 16)
    return abs(log_time_ms // RETENTION_MS - key_time_ms // RETENTION_MS) > 1


@cache
def warn_of_empty_key() -> None:
    """Warn once in the life of a member. Programs may rely on an empty key, so it is not refused."""
    import structlog

    structlog.get_logger(__name__).warning("a call has an empty idempotency-key, so a retry may be applied twice")

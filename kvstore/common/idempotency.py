"""The rules for idempotency keys that clients and members share (docs/guides/exactly-once.md).

A timed key begins with the cluster time of the first attempt. The cluster can thus tell the key's age, and refuses a
repeat that comes too late. Any other key is opaque: once the cluster has forgotten it, a repeat counts as a new write.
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

_METHODS: Final = {
    "etcdserverpb.KV": "Put DeleteRange Txn Compact",
    "etcdserverpb.Lease": "LeaseGrant LeaseRevoke",
    "etcdserverpb.Auth": "AuthEnable AuthDisable UserAdd UserDelete UserChangePassword UserGrantRole UserRevokeRole "
    "RoleAdd RoleDelete RoleGrantPermission RoleRevokePermission",
    "kvstore.v1.Tasks": "Submit Complete Fail Cancel Retry SetQueue SetSchedule DeleteSchedule",
    "kvstore.v1.History": "Erase",
    "kvstore.v1.Quotas": "Set Remove",
    "kvstore.v1.Keys": "Put Increment Expire Txn",
}
# The RPCs that honour an idempotency key. All other RPCs ignore the key.
KEYED_METHODS: Final = frozenset(f"/{service}/{name}" for service, names in _METHODS.items() for name in names.split())


def timed_key(log_time_ms: int, unique: str) -> str:
    return f"@{log_time_ms:012x}.{unique}"


@cache
def warn_of_empty_key() -> None:
    """Warn once in the life of a member. Programs may rely on an empty key, so it is not refused."""
    import structlog

    structlog.get_logger(__name__).warning("a call has an empty idempotency-key, so a retry may be applied twice")

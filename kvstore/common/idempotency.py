"""Idempotency keys as clients and members both see them (docs/guides/exactly-once.md).

A timed key begins with the cluster's log time at the first attempt. That proves its age, so a repeat that comes too
late is refused. Any other key is opaque: once it is forgotten, it counts as new.
"""

from typing import Final

from kvstore.errors import Code, KvError

IDEMPOTENCY_KEY: Final = "idempotency-key"  # the name of the metadata and of the HTTP header
KEY_LENGTH_MAX: Final = 128
RETENTION_MS: Final = 5 * 60_000  # a key is remembered for at least this long; applying entries depends on the value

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
# All other methods ignore the key.
KEYED_METHODS: Final = frozenset(f"/{service}/{name}" for service, names in _METHODS.items() for name in names.split())


def timed_key(log_time_ms: int, unique: str) -> str:
    return f"@{log_time_ms:012x}.{unique}"

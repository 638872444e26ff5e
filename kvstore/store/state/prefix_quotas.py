"""The limits of a prefix quota, and the errors with which it refuses a request. For example:

    prefix "app/" may hold 100 keys; delete keys, or raise the quota

txn/quotas.py checks txns against these limits, and tasks/admission/quotas.py checks queues. A prefix's *backlog* is
its unfinished tasks, unread messages and dead letters.
"""

from typing import Final, NamedTuple, final

from kvstore import errors
from kvstore.common.queues.offsets import offset_key
from kvstore.common.reserved import SUBSCRIPTION_KEYS, TOPIC_KEYS
from kvstore.pb.quota_pb2 import PrefixQuota
from kvstore.store.state.draining import OFFSET_BYTES_MAX
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.quotas import QuotaChanges

RETRY_MS: Final = 1000  # how soon a worker or a subscriber that waits for room should try again


class Limit(NamedTuple):
    """A limit that a request exceeds, with the texts from which the error message is built."""

    prefix: bytes
    amount: str  # such as "100 keys"
    remedy: str  # how to make room


@final
class Growth:
    """What a request adds to the usage of one prefix."""

    def __init__(self, quotas: QuotaChanges, prefix: bytes) -> None:
        self._prefix = prefix
        self._quota = quotas.quota(prefix)
        self.keys = 0
        self.size = 0

    def exceeded_limit(self, factor: int = 1) -> Limit | None:
        """Return the limit that this growth exceeds, if any, when each counts `factor` times."""
        quota = self._quota
        if self.keys > 0 and _exceeds(quota.used_keys + self.keys, factor * quota.max_keys):
            return _key_limit(self._prefix, f"{quota.max_keys} keys")
        if self.size > 0 and _exceeds(quota.used_bytes + self.size, factor * quota.max_bytes):
            return _key_limit(self._prefix, f"{quota.max_bytes} bytes")
        return None


def _exceeds(usage: int, maximum: int) -> bool:
    """A maximum of 0 means that there is none."""
    return maximum > 0 and usage > maximum


def is_backlog_full(quota: PrefixQuota) -> bool:
    return _exceeds(quota.backlog_bytes, quota.max_bytes)


def check_new_offset(group: WriteGroup, name: str) -> None:
    """Raise KvError if a new subscription's offset key exceeds a quota. Later updates of the key are exempt."""
    quotas = group.quotas
    if quotas is None:
        return
    key = offset_key(name)
    for prefix in quotas.covering(key):
        growth = Growth(quotas, prefix)
        growth.keys = 1
        growth.size = len(key) + OFFSET_BYTES_MAX
        if limit := growth.exceeded_limit():
            raise refusal(quotas, limit)


def prefix_bounds(prefix: bytes) -> tuple[bytes, bytes | None]:
    """Return the interval [low, high) of the keys that begin with `prefix`."""
    if not prefix.rstrip(b"\xff"):
        return prefix, None  # no key sorts after such a prefix, so there is no upper bound
    return prefix, schema.after(prefix)


def _key_limit(prefix: bytes, amount: str) -> Limit:
    if prefix.startswith(TOPIC_KEYS):
        return Limit(prefix, amount, "delete keys, set a topic limit")
    return Limit(prefix, amount, "delete keys")


def backlog_limit(quota: PrefixQuota) -> Limit:
    if quota.prefix.startswith(TOPIC_KEYS):
        remedy = "let the subscriptions catch up, delete unused ones"
    elif quota.prefix.startswith(SUBSCRIPTION_KEYS):
        remedy = "delete dead letters or subscriptions"
    else:
        remedy = "run or cancel tasks, delete dead letters"
    return Limit(quota.prefix, f"a backlog of {quota.max_bytes} bytes", remedy)


def refusal(quotas: QuotaChanges, limit: Limit) -> errors.KvError:
    """Count a refusal, and return its error."""
    quotas.count_refusal(limit.prefix)
    reason = f"{shown_prefix(limit.prefix)} may hold {limit.amount}"
    return errors.quota_exceeded(f"{reason}; {limit.remedy}, or raise the quota")


def shown_prefix(prefix: bytes) -> str:
    return f'prefix "{prefix.decode(errors="backslashreplace")}"'

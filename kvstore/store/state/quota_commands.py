"""Applies the requests that set and remove quotas, and those that count the existing keys of a prefix.

Setting a quota counts the first keys of its prefix. If there are more, the leader proposes further steps
(operations/retention/meter.py), so no entry takes long. Until the last step the usage is too low, never too high.
The limits are therefore enforced from the start, and refuse no write that the complete usage would allow.
"""

from typing import Final

from kvstore import errors
from kvstore.common import levels
from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.queues.topics import check_name, topic_key
from kvstore.common.reserved import QUEUE_KEYS
from kvstore.errors import Code, KvError
from kvstore.pb.quota_pb2 import (
    PrefixQuota,
    QuotaCommand,
    RemoveQuotaRequest,
    RemoveQuotaResponse,
    SetQuotaResponse,
    TopicLimits,
    UserQuota,
)
from kvstore.store.state.cluster.limits import apply_limits
from kvstore.store.state.kept_prefixes import limits_conflict
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.history.kept import KeptPrefixes
from kvstore.store.state.mvcc.quotas import QuotaChanges, stored_bytes
from kvstore.store.state.mvcc.store import history_state
from kvstore.store.state.prefix_quotas import prefix_bounds
from kvstore.store.state.txn.txn import AppliedResult

EVERYONE: Final = "*"  # the user name under which the default quota is set
QUOTAS_MAX: Final = 1000  # maximum number of prefix quotas, and separately of user quotas
PREFIX_BYTES_MAX: Final = 256
TOPICS_MAX: Final = 256  # maximum number of topics with limits; pruning scans each one separately
# Existing keys are counted in steps of a few milliseconds. A step ends at whichever limit it reaches first.
STEP_KEYS: Final = 1000
STEP_BYTES: Final = 2 << 20

NO_SUBJECT: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: a quota needs a prefix or a user")
PREFIX_TOO_LONG: Final = KvError(
    Code.INVALID_ARGUMENT, f"kvstore: the prefix of a quota may have at most {PREFIX_BYTES_MAX} bytes"
)
KEY_LIMIT_ON_QUEUES: Final = KvError(
    Code.INVALID_ARGUMENT, "kvstore: max_keys does not count tasks; limit the backlog of a queue with max_bytes"
)
FINISHED_LIMIT_NEEDS_QUEUES: Final = KvError(
    Code.INVALID_ARGUMENT, f"kvstore: a limit for finished tasks needs a prefix that begins with {QUEUE_KEYS.decode()}"
)
TOO_MANY_QUOTAS: Final = KvError(
    Code.FAILED_PRECONDITION, f"kvstore: at most {QUOTAS_MAX} prefixes and {QUOTAS_MAX} users may have a quota"
)
TOO_MANY_TOPICS: Final = KvError(Code.FAILED_PRECONDITION, f"kvstore: at most {TOPICS_MAX} topics may have limits")
BAD_TOPIC: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: limits need the name of one topic, without wildcards")
AGE_TOO_HIGH: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: the maximum age of a topic may be at most 100 years")
LIMIT_DELETES_KEYS: Final = KvError(
    Code.INVALID_ARGUMENT, "kvstore: a topic that keeps its keys cannot have limits, because they delete keys"
)
FEATURE_LEVEL_TOO_LOW: Final = KvError(Code.FAILED_PRECONDITION, f"kvstore: quotas need feature level {levels.WRITES}")

_CHUNK: Final = 16  # keys per read; few, since values may be large


async def apply_quota(group: WriteGroup, command: QuotaCommand) -> AppliedResult:
    """Apply a quota command. The result's body is the response without its header. A refusal changes nothing."""
    if group.feature_level < levels.WRITES:
        raise FEATURE_LEVEL_TOO_LOW.fresh()
    body = await _apply_command(group, group.open_quotas(), command)
    return AppliedResult(group.current_revision, body)


async def _apply_command(group: WriteGroup, quotas: QuotaChanges, command: QuotaCommand) -> bytes:  # noqa: PLR0911
    if command.set.HasField("prefix"):
        prefix_quota = await _set_prefix(group, quotas, command.set.prefix)
        return SetQuotaResponse(prefix=prefix_quota).SerializeToString()
    if command.set.HasField("user"):
        user_quota = _set_user(group, quotas, command.set.user)
        return SetQuotaResponse(user=user_quota).SerializeToString()
    if command.set.HasField("topic"):
        limits = _set_topic(group, command.set.topic)
        return SetQuotaResponse(topic=limits).SerializeToString()
    if command.backlogs and group.feature_level >= levels.TRANSACTIONS:
        _store_backlogs(quotas, command)
        return b""
    if command.HasField("limits") and group.feature_level >= levels.AGREED_LIMITS:
        agreed = apply_limits(group, command.limits, may_lower=command.may_lower_limits)
        return SetQuotaResponse(cluster=agreed).SerializeToString()
    if command.remove.WhichOneof("subject"):
        is_removed = _remove(quotas, command.remove)
        return RemoveQuotaResponse(removed=is_removed).SerializeToString()
    if command.HasField("count"):
        prefix = command.count
        if prefix in quotas.prefixes:  # its quota may have been removed meanwhile
            await _count_more(group, quotas.edit(prefix))
        return b""
    raise NO_SUBJECT.fresh()


def _store_backlogs(quotas: QuotaChanges, command: QuotaCommand) -> None:
    """Store the sizes that the leader has measured."""
    for measured in command.backlogs:
        if measured.prefix in quotas.prefixes:
            quota = quotas.edit(measured.prefix)
            quota.backlog_bytes = measured.backlog_bytes
            quota.finished_bytes = measured.finished_bytes  # 0 below levels.FINISHED_LIMIT


def _check_prefix_quota(requested: PrefixQuota, level: int) -> None:
    if len(requested.prefix) > PREFIX_BYTES_MAX:
        raise PREFIX_TOO_LONG.fresh()
    is_queue_prefix = requested.prefix.startswith(QUEUE_KEYS)
    if level >= levels.TRANSACTIONS and requested.max_keys and is_queue_prefix:
        raise KEY_LIMIT_ON_QUEUES.fresh()
    if level >= levels.FINISHED_LIMIT and requested.max_finished_bytes and not is_queue_prefix:
        raise FINISHED_LIMIT_NEEDS_QUEUES.fresh()


async def _set_prefix(group: WriteGroup, quotas: QuotaChanges, requested: PrefixQuota) -> PrefixQuota:
    _check_prefix_quota(requested, group.feature_level)
    if requested.prefix not in quotas.prefixes:
        if len(quotas.prefixes) >= QUOTAS_MAX:
            raise TOO_MANY_QUOTAS.fresh()
        quotas.add_prefix(requested.prefix)

    quota = quotas.edit(requested.prefix)
    if requested.HasField("max_bytes"):
        quota.max_bytes = requested.max_bytes
    if requested.HasField("max_keys"):
        quota.max_keys = requested.max_keys
    if requested.HasField("max_finished_bytes") and group.feature_level >= levels.FINISHED_LIMIT:
        quota.max_finished_bytes = requested.max_finished_bytes
    await _count_more(group, quota)
    return quota


def _set_user(group: WriteGroup, quotas: QuotaChanges, requested: UserQuota) -> UserQuota:
    quota = UserQuota(user=requested.user)
    if requested.user in quotas.users:
        quota.CopyFrom(quotas.users[requested.user])
    elif requested.user != EVERYONE and requested.user not in group.auth.table.users:
        raise errors.USER_NOT_FOUND.fresh()
    elif len(quotas.users) >= QUOTAS_MAX:
        raise TOO_MANY_QUOTAS.fresh()

    if requested.HasField("max_requests_per_second"):
        quota.max_requests_per_second = requested.max_requests_per_second
    if requested.HasField("max_watches"):
        quota.max_watches = requested.max_watches
    quotas.set_user(quota)
    return quota


def _set_topic(group: WriteGroup, requested: TopicLimits) -> TopicLimits:
    """Set a topic's limits, which are stored with the retention policy. The leader enforces them (topic_limits.py)."""
    try:
        check_name(requested.topic)
    except ValueError:
        raise BAD_TOPIC.fresh() from None
    if requested.max_age_ms > DURATION_MS_MAX:
        raise AGE_TOO_HIGH.fresh()

    state = history_state(group.get_cluster_row(schema.HISTORY))
    topics = {stored.topic: stored for stored in state.topics}
    limits = topics.pop(requested.topic, TopicLimits())
    limits.MergeFrom(requested)
    # Store only the fields that this version knows.
    limits.DiscardUnknownFields()
    if group.feature_level < levels.AGREED_LIMITS:
        limits.ClearField("keep_keys")
    has_limit = bool(limits.max_age_ms or limits.max_bytes or limits.max_messages)
    if has_limit and limits.keep_keys:
        raise LIMIT_DELETES_KEYS.fresh()
    if has_limit and KeptPrefixes(state.kept).overlaps(topic_key(requested.topic)):
        raise limits_conflict(requested.topic)
    if has_limit or limits.keep_keys:
        topics[requested.topic] = limits
    if len(topics) > TOPICS_MAX:
        raise TOO_MANY_TOPICS.fresh()

    state.ClearField("topics")
    state.topics.extend([topics[name] for name in sorted(topics)])
    group.put_cluster_row(schema.HISTORY, state.SerializeToString(deterministic=True))
    return limits


def _remove(quotas: QuotaChanges, request: RemoveQuotaRequest) -> bool:
    if request.HasField("prefix") and request.prefix in quotas.prefixes:
        quotas.remove_prefix(request.prefix)
    elif request.HasField("user") and request.user in quotas.users:
        quotas.remove_user(request.user)
    else:
        return False
    return True


async def _count_more(group: WriteGroup, quota: PrefixQuota) -> None:
    """Add the next batch of uncounted keys to the usage. The batch depends only on live keys, so all members agree.

    `quota.uncounted` is the first key that has not been counted. It is unset once the count is complete.
    """
    if not quota.HasField("uncounted"):
        return
    budget = group.budget()
    _, high = prefix_bounds(quota.prefix)
    scan = group.scan_latest(quota.uncounted, high)
    stop_at_keys = quota.used_keys + STEP_KEYS
    stop_at_bytes = quota.used_bytes + STEP_BYTES
    while not scan.done:
        for row, kv in scan.rows(_CHUNK):
            if quota.used_keys >= stop_at_keys or quota.used_bytes >= stop_at_bytes:
                quota.uncounted = row.removeprefix(schema.LATEST)
                return
            quota.used_keys += 1
            quota.used_bytes += stored_bytes(kv)
        await budget.pause_if_spent()
    quota.ClearField("uncounted")

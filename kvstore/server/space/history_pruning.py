"""Enforces the history retention policy: the leader decides what all members prune, oldest first.

The policy is part of the replicated state. Until a policy is set, the history's size limit equals the space quota. A
cluster that was bootstrapped before retention policies existed keeps everything, and its members warn before their
disks fill up. History that a subscription has not read is kept beyond the policy, up to a separate size limit
(server/space/subscription_holds.py).

The API calls the policy a *budget*. A *horizon* gives each key range the revision at which its history begins.
`a.raised(b)` has the later of the two revisions for each key.
"""

import shutil
from typing import Final, final

import structlog

from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.hot_counters import SPARED_PARTS, counter_horizon
from kvstore.mvcc.history.retention import daily_bytes, due_horizon, due_revision, floor_of, held_bytes, history_bytes
from kvstore.mvcc.history.size import HistorySize
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.server.members.features import PREFIX_RETENTION, RETENTION, FeatureGate
from kvstore.server.replica import Replica
from kvstore.server.space.quota import DEFAULT_BYTES
from kvstore.server.space.subscription_holds import SubscriptionRetention
from kvstore.state.command import Op

log = structlog.get_logger(__name__)

DAY_SECONDS: Final = 86_400
FIRST_WARNING_SECONDS: Final = 5.0  # the estimate needs the cluster's time, which a starting member does not know
WARN_SECONDS: Final = 86_400.0
PREFIXES_MAX: Final = 64  # maximum number of prefixes with their own age limit; each costs a history scan
PREFIX_BYTES_MAX: Final = 1024
FULL_DAYS: Final = 30  # a warning is logged if the disk will be full within this many days

_NO_PRUNING: Final = Horizon()


@final
class HistoryPruner:
    def __init__(self, replica: Replica, features: FeatureGate) -> None:
        self._replica = replica
        self._features = features
        self.subscriptions = SubscriptionRetention(replica)
        # The history that is kept beyond the policy for subscriptions, for all keys and for single prefixes. Only the
        # leader knows these sizes.
        self._held_for_all_keys = self._held_for_prefixes = 0
        # The measured size of the history. It is needed only if prefixes are pruned to different revisions.
        self._measured_size: HistorySize | None = None
        self._logged_subscription: str | None = None  # the last subscription that was logged as blocking pruning
        self._warn_at = replica.now() + FIRST_WARNING_SECONDS
        if compacted := replica.store.versions_missing_until:
            log.info("indexing history that an earlier version compacted", up_to_revision=compacted)

    @property
    def budget(self) -> HistoryBudget:
        state = self._replica.store.history
        if state.HasField("budget"):
            return state.budget
        return HistoryBudget(bytes=self._default_bytes)

    @property
    def bytes(self) -> int:
        """The size of the retained history before the compact revision."""
        written_bytes = history_bytes(self._replica.store)
        if self._measured_size is None:
            return written_bytes
        # The written bytes overstate the size once single prefixes have been pruned further than the rest.
        return min(written_bytes, self._measured_size.bytes + self._held_for_all_keys)

    @property
    def held_bytes(self) -> int:
        """How much of the limit `unread_bytes` is in use. That limit applies to each of the two sizes separately."""
        return max(self._held_for_all_keys, self._held_for_prefixes)

    @property
    def unread_bytes(self) -> int:
        """Maximum bytes of history that subscriptions can hold beyond the policy by not having read it."""
        state = self._replica.store.history
        return state.unread_bytes if state.HasField("unread_bytes") else self._default_bytes

    @property
    def _default_bytes(self) -> int:
        quota = self._replica.config.quota_backend_bytes
        return quota if quota > 0 else DEFAULT_BYTES

    async def set_unread_bytes(self, size: int, user: str, auth_revision: int) -> None:
        """Set the limit that `unread_bytes` returns. Raises KvError."""
        await self._features.require_level("a limit for unread history", schema.LEVEL_DELIVERY, user)
        command = HistoryCommand(unread_bytes=size)
        await self._replica.propose_one(Op.HISTORY, command.SerializeToString(), user, auth_revision)

    async def set(self, budget: HistoryBudget, user: str, auth_revision: int) -> None:
        """Set the retention policy. Raises KvError."""
        _check_prefixes([rule.prefix for rule in budget.prefixes])
        await self._features.require(RETENTION)
        if budget.prefixes:
            await self._features.require(PREFIX_RETENTION)
        command = HistoryCommand(budget=budget)
        await self._replica.propose_one(Op.HISTORY, command.SerializeToString(), user, auth_revision)

    async def measure_as_follower(self) -> None:
        """Keep the sizes current on a member that is not the leader."""
        self._held_for_all_keys = self._held_for_prefixes = 0
        await self._update_measured_size(self._replica.store.pruned)

    async def prune(self, policy: HistoryBudget) -> None:
        """Prune the history that exceeds the policy, except what subscriptions still need. Raises KvError."""
        store = self._replica.store
        if store.versions_missing_until:
            return  # what an earlier version compacted is still being indexed, so the history's size is unknown

        # First prune the messages that the limits of topics have dropped. Otherwise they would count against the
        # history's size limit, and other changes would be pruned in their place.
        await self._prune_dropped_messages()

        bytes_before = self.bytes
        policy_horizon = await self._find_policy_horizon(policy)
        if not _prunes_more(policy_horizon, store.horizon):
            self._held_for_all_keys = self._held_for_prefixes = 0
            self._logged_subscription = None
            return

        await self._features.require(RETENTION)
        floor = floor_of(store, policy_horizon, self.unread_bytes)  # subscriptions cannot hold history before this
        allowed = await self.subscriptions.prepare(policy_horizon, floor, self.unread_bytes)
        if _prunes_more(allowed, store.horizon):
            await self._replica.propose_one(Op.HISTORY, _prune_command(allowed).SerializeToString())
            log.info("pruned old history", first_revision=store.first_revision, bytes=self.bytes, before=bytes_before)
        self._record_held_history(policy_horizon)

    async def _prune_dropped_messages(self) -> None:
        revisions_by_topic = await self.subscriptions.prunable_topics()
        if revisions_by_topic:
            keep_other_keys = {b"": 0}
            horizon = Horizon.of_prefixes(keep_other_keys | revisions_by_topic)
            command = HistoryCommand(prune_dropped=horizon.encode())
            await self._replica.propose_one(Op.HISTORY, command.SerializeToString())

    def _record_held_history(self, policy_horizon: Horizon) -> None:
        """Record how much history before `policy_horizon` has been kept for subscriptions."""
        prefix_holds = self.subscriptions.prefix_holds
        slowest = self.subscriptions.slowest
        # The history that is held for single prefixes is counted in `_held_for_prefixes`. Leave it out of
        # `_held_for_all_keys`, so that it is not counted twice.
        sparing_prefixes = prefix_holds.lowered(policy_horizon, policy_horizon)
        self._held_for_all_keys = held_bytes(self._replica.store, sparing_prefixes)
        self._held_for_prefixes = prefix_holds.granted_bytes
        if slowest and slowest != self._logged_subscription:
            log.info(
                "keeping history beyond the retention policy for a subscription",
                subscription=slowest,
                bytes=self.held_bytes,
                limit=self.unread_bytes,
            )
        self._logged_subscription = slowest

    def time_for_age_limits(self) -> int:
        """Return the time against which age limits are checked.

        Pruning cannot be undone, so this is the earlier of the cluster time and the agreed time (members/clocks.py).
        """
        return min(self._replica.agreed_time(), self._replica.log_time() - read_offset(self._replica.store))

    async def _find_policy_horizon(self, current_policy: HistoryBudget) -> Horizon:
        """Measure the history, and return how far the policy wants to prune, ignoring subscriptions.

        Some keys are pruned further than the rest: prefixes with their own age limit, and counters whose increments
        fill the history. They are considered first, because the space that they free need not come from other keys.
        """
        store = self._replica.store
        now = self.time_for_age_limits()
        policy = HistoryBudget()
        policy.CopyFrom(current_policy)

        by_prefix_age = due_horizon(store, policy, now) if policy.prefixes else _NO_PRUNING
        for_counters = counter_horizon(store, policy.bytes)
        for_some_keys = by_prefix_age.raised(for_counters)
        await self._update_measured_size(for_some_keys.raised(store.pruned))
        if self.budget != policy:  # pruning is irreversible, so give up if the policy changed meanwhile
            return _NO_PRUNING

        revision = self._revision_for_all_keys(policy, now, prunes_counters=for_counters.highest() > 0)
        return for_some_keys.raised(Horizon(revisions=(revision,)))

    def _revision_for_all_keys(self, policy: HistoryBudget, now: int, *, prunes_counters: bool) -> int:
        """Return the revision up to which the policy's limits on size and age prune every key."""
        store = self._replica.store
        if self._measured_size is None or not policy.bytes:
            return due_revision(store, policy, now)

        size_limit = policy.bytes
        # Raise the size limit by a margin, so that the counters' increments do not cause the history of other keys to
        # be pruned.
        if prunes_counters:
            size_limit += policy.bytes // SPARED_PARTS
        # Both the written bytes and the measured size may be too high, so use the one that prunes less.
        by_written_bytes = due_revision(store, HistoryBudget(bytes=policy.bytes), now)
        by_size = min(self._measured_size.due_revision(size_limit), by_written_bytes)

        without_size_limit = HistoryBudget()
        without_size_limit.CopyFrom(policy)
        without_size_limit.ClearField("bytes")
        by_age = due_revision(store, without_size_limit, now)
        return max(by_size, by_age)

    async def _update_measured_size(self, horizon: Horizon) -> None:
        """Measure the history that would remain after pruning to the revisions in `horizon`.

        Nothing is measured if all keys are pruned to the same revision, or below LEVEL_TRANSACTIONS. At those levels,
        pruning does not delete history records, so pruned changes still count towards the size.
        """
        store = self._replica.store
        size = None
        differs_by_key = len(horizon.keys) > 1
        if differs_by_key and store.feature_level >= schema.LEVEL_TRANSACTIONS:
            size = self._measured_size or HistorySize(store)
            await size.measure(horizon)
        self._measured_size = size

    def full_seconds(self) -> int:
        """Estimate the seconds until the disk is full, at the last day's growth rate.

        Returns 0 if the history has a limit or does not grow.
        """
        has_limit = self.budget.HasField("bytes") or self.budget.HasField("age_seconds")
        if has_limit or self._replica.store.versions_missing_until:
            return 0
        bytes_per_day = daily_bytes(self._replica.store, self.time_for_age_limits())
        if bytes_per_day <= 0:
            return 0
        return shutil.disk_usage(self._replica.config.data_dir).free * DAY_SECONDS // bytes_per_day

    def warn_if_filling(self) -> None:
        if self._replica.now() < self._warn_at:
            return
        self._warn_at = self._replica.now() + WARN_SECONDS
        days = self.full_seconds() / DAY_SECONDS
        if 0 < days < FULL_DAYS:  # 0 means that the history will not fill the disk
            log.warning(
                "history has no retention policy and the disk will fill up",
                in_days=round(days, 1),
                what_to_do="kvctl history retention --size 10GB",
            )


def _prunes_more(horizon: Horizon, current: Horizon) -> bool:
    return horizon.raised(current) != current


def _prune_command(horizon: Horizon) -> HistoryCommand:
    """Return the command that prunes to `horizon`.

    Older members do not know the field `forget_by_key`, so that field is used only if prefixes are pruned to different
    revisions.
    """
    if len(horizon.keys) == 1:  # one range covers all keys
        return HistoryCommand(forget=horizon.revisions[0])
    return HistoryCommand(forget_by_key=horizon.encode())


def _check_prefixes(prefixes: list[bytes]) -> None:
    if len(prefixes) > PREFIXES_MAX:
        reason = f"at most {PREFIXES_MAX} prefixes can have their own retention period, not {len(prefixes)}"
    elif not all(0 < len(prefix) <= PREFIX_BYTES_MAX for prefix in prefixes):
        reason = f"a prefix with its own retention period must have 1 to {PREFIX_BYTES_MAX} bytes"
    elif len(set(prefixes)) < len(prefixes):
        reason = "a prefix is given twice"
    else:
        return
    raise KvError(Code.INVALID_ARGUMENT, f"kvstore: {reason}")

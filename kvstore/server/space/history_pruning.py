"""Enforces the history retention policy: the leader decides what all members prune, oldest first.

The policy is part of the replicated state. Until a policy is set, the history's size limit equals the space quota. A
cluster that was bootstrapped before retention policies existed keeps everything, and its members warn before their
disks fill up. History that a subscription has not read is kept beyond the policy, up to a separate size limit
(server/space/subscription_holds.py).

The API calls the policy a *budget*. A *horizon* gives each key range the revision at which its history begins.
`a.raised(b)` has the later of the two revisions for each key, and `Horizon()` prunes nothing.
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


@final
class HistoryPruner:
    def __init__(self, replica: Replica, features: FeatureGate) -> None:
        self._replica = replica
        self._features = features
        self.subscriptions = SubscriptionRetention(replica)
        # The history that is kept beyond the policy for subscriptions, for all keys and for single prefixes. Only the
        # leader knows these sizes.
        self._held_bytes = self._prefix_bytes = 0
        # The measured size of the history. It is needed only if prefixes are pruned to different revisions.
        self._size: HistorySize | None = None
        self._logged_holder = ""  # the last subscription that was logged as blocking pruning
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
        written = history_bytes(self._replica.store)
        # `written` overstates the size once single prefixes have been pruned further than the rest.
        return written if self._size is None else min(written, self._size.bytes + self._held_bytes)

    @property
    def held_bytes(self) -> int:
        """How much of `unread_bytes` is in use."""
        return max(self._held_bytes, self._prefix_bytes)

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

    async def follow(self) -> None:
        """Keep the sizes current on a member that is not the leader."""
        self._held_bytes = self._prefix_bytes = 0
        await self._measure(self._replica.store.pruned)

    async def prune(self, policy: HistoryBudget) -> None:
        """Prune the history that exceeds the policy, except what subscriptions still need. Raises KvError."""
        store = self._replica.store
        if store.versions_missing_until:
            return  # what an earlier version compacted is still being indexed, so the history's size is unknown

        # The messages that topics have dropped go first, or they would push other changes out of the history.
        if starts := await self.subscriptions.prunable_topics():
            keep_other_keys = {b"": 0}
            command = HistoryCommand(prune_dropped=Horizon.of_prefixes(keep_other_keys | starts).encode())
            await self._replica.propose_one(Op.HISTORY, command.SerializeToString())

        bytes_before = self.bytes
        due = await self._measure_due(policy)
        if not _prunes_more(due, store.horizon):
            self._held_bytes = self._prefix_bytes = 0
            self._logged_holder = ""
            return

        await self._features.require(RETENTION)
        floor = floor_of(store, due, self.unread_bytes)  # subscriptions cannot hold history before this
        allowed = await self.subscriptions.prepare(due, floor, self.unread_bytes)
        if _prunes_more(allowed, store.horizon):
            await self._replica.propose_one(Op.HISTORY, _prune_command(allowed).SerializeToString())
            log.info("pruned old history", first_revision=store.first_revision, bytes=self.bytes, before=bytes_before)
        self._note_held(due)

    def _note_held(self, due: Horizon) -> None:
        """Record how much history before `due` has been kept for subscriptions."""
        prefixes = self.subscriptions.prefixes
        holder = self.subscriptions.oldest
        self._held_bytes = held_bytes(self._replica.store, prefixes.lowered(due, due))
        self._prefix_bytes = prefixes.bytes
        if holder and holder != self._logged_holder:
            log.info(
                "keeping history beyond the retention policy for a subscription",
                subscription=holder,
                bytes=self.held_bytes,
                limit=self.unread_bytes,
            )
        self._logged_holder = holder

    def now(self) -> int:
        """Return the time against which age limits are checked.

        Pruning cannot be undone, so this is the earlier of the cluster time and the agreed time (members/clocks.py).
        """
        return min(self._replica.agreed_time(), self._replica.log_time() - read_offset(self._replica.store))

    async def _measure_due(self, policy: HistoryBudget) -> Horizon:
        """Measure the history, and return how far the policy allows pruning, ignoring subscriptions."""
        store = self._replica.store
        now = self.now()
        budget = HistoryBudget()
        budget.CopyFrom(policy)

        # First, what is due for some keys only: prefixes with their own age limit, and counters that fill the history.
        due = due_horizon(store, budget, now) if budget.prefixes else Horizon()
        hot_counters = counter_horizon(store, budget.bytes)
        due = due.raised(hot_counters)
        size_limit = budget.bytes
        if hot_counters.highest():  # the history of some counters is due, so the other keys get a margin
            size_limit += budget.bytes // SPARED_PARTS

        await self._measure(due.raised(store.pruned))
        if self.budget != budget:  # pruning is irreversible, so give up if the policy changed meanwhile
            return Horizon()

        # Then, what is due for all keys, by the limits on size and age.
        if self._size is not None and budget.bytes:
            # The measured size may be an overestimate. To avoid pruning too much, compute a second revision from the
            # store's running totals of written bytes, and use the earlier of the two.
            by_totals = due_revision(store, HistoryBudget(bytes=budget.bytes), now)
            by_size = min(self._size.due_revision(size_limit), by_totals)
            due = due.raised(Horizon(revisions=(by_size,)))
            budget.ClearField("bytes")  # only the age limit is left to apply
        revision = due_revision(store, budget, now)
        return due.raised(Horizon(revisions=(revision,)))

    async def _measure(self, horizon: Horizon) -> None:
        """Measure the history that would remain after pruning to the revisions in `horizon`.

        Nothing is measured if all keys are pruned to the same revision, or below LEVEL_TRANSACTIONS. At those levels,
        pruning does not delete history records, so pruned changes still count towards the size.
        """
        store = self._replica.store
        size = None
        differs_by_key = len(horizon.keys) > 1
        if differs_by_key and store.feature_level >= schema.LEVEL_TRANSACTIONS:
            size = self._size or HistorySize(store)
            await size.measure(horizon)
        self._size = size

    def full_seconds(self) -> int:
        """Estimate the seconds until the disk is full, at the last day's growth rate.

        Returns 0 if the history has a limit or does not grow.
        """
        has_limit = self.budget.HasField("bytes") or self.budget.HasField("age_seconds")
        if has_limit or self._replica.store.versions_missing_until:
            return 0
        bytes_per_day = daily_bytes(self._replica.store, self.now())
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

"""Enforces the history retention policy: the leader decides what all members prune, oldest first.

The policy is part of the replicated state. Until a policy is set, the history's size limit is the cluster's quota.
A cluster that was bootstrapped before retention policies existed keeps everything, and its members warn before their
disks fill up. History that a subscription has not read is kept beyond the policy, up to a separate size limit
(queues/space/subscription_holds.py).

The API calls the policy a *budget*. A *horizon* gives each key range the revision at which its history begins.
`store.horizon` is the current one, and `store.pruned` also includes what the limits of topics have pruned.
"""

import builtins
import shutil
from typing import Final, final

import structlog

from kvstore.errors import Code, KvError
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import HistoryBudget, KeptPrefix
from kvstore.queues.space.dead_letters import copy_due_messages
from kvstore.queues.space.dropped_messages import prune_dropped_messages
from kvstore.queues.space.subscription_holds import SubscriptionHolds
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.membership.own_limits import limits_of
from kvstore.store.replica import Replica
from kvstore.store.space.agreement import LimitAgreement
from kvstore.store.space.policy_horizon import HorizonFinder, time_for_age_limits
from kvstore.store.state.command import Op
from kvstore.store.state.history_retention import has_default_size, policy_digest
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.records import first_known
from kvstore.store.state.mvcc.history.retention import daily_bytes, history_bytes

log = structlog.get_logger(__name__)

DAY_SECONDS: Final = 86_400
FIRST_WARNING_SECONDS: Final = 5.0  # the estimate needs the cluster's time, which a starting member does not know
WARN_SECONDS: Final = 86_400.0
PREFIXES_MAX: Final = 64  # maximum number of prefixes with their own age limit; each costs a history scan
PREFIX_BYTES_MAX: Final = 1024
FULL_DAYS: Final = 30  # a warning is logged if the disk will be full within this many days

_NO_PRUNING: Final = Horizon()
_NO_LIMIT: Final = 1 << 60  # more bytes than any history has


@final
class HistoryPruner:
    """Sets, reports and enforces the policy. The reports are named after the fields of the API.

    `budget` is the policy, and `bytes` the history's size. `unread_bytes` is the limit on what subscriptions may keep
    beyond the policy, and `held_bytes` is what they do keep.
    """

    def __init__(self, replica: Replica, tasks: Tasks, limits: LimitAgreement) -> None:
        self._replica = replica
        self._tasks = tasks
        self._limits = limits
        self._finder = HorizonFinder(replica.store)
        self.holds = SubscriptionHolds(replica, tasks)
        self._logged_subscription: str | None = None  # the last subscription that was logged as blocking pruning
        self._warn_at = replica.now() + FIRST_WARNING_SECONDS
        if compacted := replica.store.versions_missing_until:
            log.info("indexing history that an earlier version compacted", up_to_revision=compacted)

    # The policy and its usage

    @property
    def budget(self) -> HistoryBudget:
        policy = HistoryBudget()
        policy.CopyFrom(self._replica.store.history.budget)
        if has_default_size(self._replica.store.history):
            policy.bytes = self._default_bytes
            policy.follows_quota = False  # a client that sends the policy back with another size means that size
        return policy

    @property
    def bytes(self) -> int:
        """The size of the retained history before the compact revision."""
        written_bytes = history_bytes(self._replica.store)
        if self._finder.measured_size is None:
            return written_bytes
        # The written bytes overstate the size once single prefixes have been pruned further than the rest.
        return min(written_bytes, self._finder.measured_size.bytes)

    @property
    def held_bytes(self) -> int:
        """How much of the limit `unread_bytes` is in use."""
        return self.holds.held_bytes

    @property
    def unread_bytes(self) -> int:
        """Maximum bytes of history that subscriptions can hold beyond the policy by not having read it."""
        state = self._replica.store.history
        return state.unread_bytes if state.HasField("unread_bytes") else self._default_bytes

    @property
    def _is_indexing(self) -> bool:
        """Whether history that an earlier release compacted is still being indexed, so that its size is unknown."""
        return bool(self._replica.store.versions_missing_until)

    @property
    def _default_bytes(self) -> int:
        """The cluster's quota. While that is not known, this member's own is reported, but not enforced."""
        limits = self._limits.agreed() or limits_of(self._replica.config)
        return limits.quota_bytes

    async def set_unread_bytes(self, size: int, user: str, auth_revision: int, tag: builtins.bytes = b"") -> None:
        """Set the limit that `unread_bytes` returns. Raises KvError."""
        command = HistoryCommand(unread_bytes=size)
        await self._replica.propose_one(Op.HISTORY, command.SerializeToString(), user, auth_revision, tag=tag)

    async def set(
        self,
        budget: HistoryBudget,
        user: str,
        auth_revision: int,
        tag: builtins.bytes = b"",
        *,
        expected: HistoryBudget | None = None,
    ) -> None:
        """Set the retention policy, unless it has changed since it was `expected`. Raises KvError."""
        _check_prefixes([rule.prefix for rule in budget.prefixes])
        if expected is not None and policy_digest(expected) == policy_digest(self.budget):
            expected = self._replica.store.history.budget  # whose size may be that of an earlier quota
        command = HistoryCommand(budget=budget, expected_digest=None if expected is None else policy_digest(expected))
        await self._replica.propose_one(Op.HISTORY, command.SerializeToString(), user, auth_revision, tag=tag)

    async def keep(self, prefix: builtins.bytes, user: str, auth_revision: int, tag: builtins.bytes) -> None:
        """Exempt the history of a prefix from pruning. Raises KvError."""
        command = HistoryCommand(keep=KeptPrefix(prefix=prefix, from_revision=first_known(self._replica.store)))
        await self._replica.propose_one(Op.HISTORY, command.SerializeToString(), user, auth_revision, tag=tag)

    async def stop_keeping(self, prefix: builtins.bytes, user: str, auth_revision: int, tag: builtins.bytes) -> None:
        """Return a kept prefix to the policy. Raises KvError."""
        command = HistoryCommand(stop_keeping=prefix)
        await self._replica.propose_one(Op.HISTORY, command.SerializeToString(), user, auth_revision, tag=tag)

    # Pruning

    async def measure_as_follower(self) -> None:
        """Keep the sizes current on a member that is not the leader."""
        self.holds.forget()
        await self._finder.measure(self._replica.store.pruned)

    async def prune(self, policy: HistoryBudget) -> None:
        """Prune the history that exceeds the policy, except what subscriptions still need. Raises KvError.

        For example, the history begins at 100 (`store.horizon`), and the policy would prune up to 900. If a
        subscription needs 700, its keys are `allowed` to be pruned up to 700, and all others up to 900.
        """
        store = self._replica.store
        if self._is_indexing:
            return

        # First prune the messages that the limits of topics have dropped. Otherwise they would count against the
        # history's size limit, and other changes would be pruned in their place.
        await prune_dropped_messages(self._replica, self._tasks)

        knows_default = self._limits.agreed() is not None
        if not knows_default and has_default_size(store.history):
            return
        unread_bytes = self.unread_bytes if knows_default or store.history.HasField("unread_bytes") else _NO_LIMIT

        bytes_before = self.bytes
        policy_horizon = await self._find_policy_horizon(policy)
        if unread_bytes:
            await copy_due_messages(self._replica, self._tasks, policy_horizon)
        if not _prunes_more(policy_horizon, store.horizon):
            await self.holds.release()
            self._logged_subscription = None
            return

        allowed = await self.holds.limit_pruning(policy_horizon, unread_bytes)
        if _prunes_more(allowed, store.horizon):
            await self._replica.propose_one(Op.HISTORY, _prune_command(allowed).SerializeToString())
            first_revision = store.first_prunable_revision
            log.info("pruned old history", first_revision=first_revision, bytes=self.bytes, before=bytes_before)
        self._log_slowest_subscription()

    def _log_slowest_subscription(self) -> None:
        slowest = self.holds.slowest
        if slowest and slowest != self._logged_subscription:
            log.info(
                "keeping history beyond the retention policy for a subscription",
                subscription=slowest,
                bytes=self.held_bytes,
                limit=self.unread_bytes,
            )
        self._logged_subscription = slowest

    async def _find_policy_horizon(self, policy: HistoryBudget) -> Horizon:
        """Return how far the policy wants to prune. Pruning is irreversible, so give up if it changes meanwhile."""
        policy_at_start = HistoryBudget()
        policy_at_start.CopyFrom(policy)
        horizon = await self._finder.find(policy_at_start, time_for_age_limits(self._replica))
        current_policy = self.budget
        return horizon if current_policy == policy_at_start else _NO_PRUNING

    # History that no limit applies to

    @property
    def _has_limit(self) -> bool:
        return self.budget.HasField("bytes") or self.budget.HasField("age_seconds")

    def full_seconds(self) -> int:
        """Estimate the seconds until the disk is full, at the last day's growth rate.

        Returns 0 if the history does not grow. Under a policy with a limit, only kept prefixes do.
        """
        if self._is_indexing:
            return 0
        if self._has_limit:
            bytes_per_day = self._replica.store.kept.daily_bytes
        else:
            bytes_per_day = daily_bytes(self._replica.store, time_for_age_limits(self._replica))
        if bytes_per_day <= 0:
            return 0
        return shutil.disk_usage(self._replica.config.data_dir).free * DAY_SECONDS // bytes_per_day

    def warn_if_filling(self) -> None:
        if self._replica.now() < self._warn_at:
            return
        self._warn_at = self._replica.now() + WARN_SECONDS
        days = self.full_seconds() / DAY_SECONDS
        if not 0 < days < FULL_DAYS:  # 0 means that the history will not fill the disk
            return
        if self._has_limit:
            log.warning(
                "the history of kept prefixes will fill up the disk",
                in_days=round(days, 1),
                kept_bytes=self._replica.store.kept.total_bytes,
                what_to_do="enlarge the disk, or see `kvctl history retention`",
            )
        else:
            log.warning(
                "history has no retention policy and the disk will fill up",
                in_days=round(days, 1),
                what_to_do="kvctl history retention --size 10GB",
            )


def _prunes_more(horizon: Horizon, current: Horizon) -> bool:
    raised = horizon.raised(current)  # the later revision for each key
    return raised != current or raised.topics != current.topics


def _prune_command(horizon: Horizon) -> HistoryCommand:
    if len(horizon.keys) == 1 and not horizon.topics:  # one range covers all keys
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

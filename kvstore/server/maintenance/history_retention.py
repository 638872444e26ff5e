"""Enforces the history retention policy: the leader decides what all members prune, oldest first.

The policy is part of the replicated state. Until one is set, history may use as much space as the quota allows the
keys. A cluster that was bootstrapped before retention policies existed keeps everything, and its members warn before
their disks fill up.
"""

import asyncio
import shutil
from contextlib import suppress
from typing import Final, final

import structlog

from kvstore.errors import Code, KvError
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.retention import daily_bytes, due_horizon, due_revision, history_bytes
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.server.maintenance.quota import DEFAULT_BYTES
from kvstore.server.members.features import PREFIX_RETENTION, RETENTION, FeatureGate
from kvstore.server.replica import Replica
from kvstore.state.command import Op

log = structlog.get_logger(__name__)

CHECK_SECONDS: Final = 10.0
WARN_SECONDS: Final = 86_400.0
PREFIXES_MAX: Final = 64  # each age costs a walk over the changes that have become old
PREFIX_BYTES_MAX: Final = 1024
FULL_DAYS: Final = 30  # a disk that lasts longer is no news


@final
class HistoryPruner:
    def __init__(self, replica: Replica, features: FeatureGate) -> None:
        self._replica = replica
        self._features = features
        self._refused = ""  # why nothing could be forgotten the last time
        self._compact_revision = replica.store.compact_revision
        self._compacted = asyncio.Event()

    def applied(self) -> None:
        """A batch has become visible. If it has compacted, more may be hidden than the budget allows."""
        if self._replica.store.compact_revision != self._compact_revision:
            self._compact_revision = self._replica.store.compact_revision
            self._compacted.set()

    @property
    def budget(self) -> HistoryBudget:
        state = self._replica.store.history
        if state.HasField("budget"):
            return state.budget
        quota = self._replica.config.quota_backend_bytes
        return HistoryBudget(bytes=quota if quota > 0 else DEFAULT_BYTES)

    async def set(self, budget: HistoryBudget, user: str, auth_revision: int) -> None:
        """Raises KvError."""
        _check_prefixes([one.prefix for one in budget.prefixes])
        await self._features.require(RETENTION)
        if budget.prefixes:
            await self._features.require(PREFIX_RETENTION)
        command = HistoryCommand(budget=budget)
        await self._replica.propose_one(Op.HISTORY, command.SerializeToString(), user, auth_revision)

    async def run(self) -> None:
        compacted = self._replica.store.compacted_revision
        if compacted:
            log.info("indexing history that an earlier version compacted", up_to_revision=compacted)
        told = -WARN_SECONDS
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_SECONDS):
                    await self._compacted.wait()
            self._compacted.clear()
            if self._replica.leads:
                await self.prune()
            if self._replica.now() >= told + WARN_SECONDS:
                told = self._replica.now()
                self._warn_if_filling()

    async def prune(self) -> None:
        """Propose what has to be forgotten now, if anything has."""
        store = self._replica.store
        if store.compacted_revision:
            return  # how much it takes is not known yet (mvcc/history/pruning.py)
        command = self._due()
        if command is None:
            return
        before = history_bytes(store)
        try:
            await self._features.require(RETENTION)
            await self._replica.propose_one(Op.HISTORY, command.SerializeToString())
        except KvError as error:
            if error.message != self._refused:
                log.warning("could not prune history", bytes=before, reason=error.message, again_in=CHECK_SECONDS)
            self._refused = error.message
        else:
            self._refused = ""
            log.info(
                "pruned old history", first_revision=store.first_revision, bytes=history_bytes(store), before=before
            )

    def _now(self) -> int:
        """Pruning cannot be undone, so a change is old only if both the cluster's time and the clocks say so."""
        return min(self._replica.agreed_time(), self._replica.log_time() - read_offset(self._replica.store))

    def _due(self) -> HistoryCommand | None:
        store, budget, now = self._replica.store, self.budget, self._now()
        revision = due_revision(store, budget, now)
        if not budget.prefixes:
            return HistoryCommand(forget=revision) if revision else None
        horizon = due_horizon(store, budget, now).raised(Horizon(revisions=(revision,)))
        return None if horizon == store.horizon else HistoryCommand(forget_by_key=horizon.encode())

    def full_seconds(self) -> int:
        """Until the disk is full, if all goes on as in the last day; 0: history has a budget, or nothing is written."""
        budget = self.budget
        if budget.HasField("bytes") or budget.HasField("age_seconds") or self._replica.store.compacted_revision:
            return 0
        rate = daily_bytes(self._replica.store, self._now())
        return shutil.disk_usage(self._replica.config.data_dir).free * 86_400 // rate if rate > 0 else 0

    def _warn_if_filling(self) -> None:
        days = self.full_seconds() / 86_400
        if 0 < days < FULL_DAYS:
            log.warning(
                "history has no retention policy and the disk will fill up",
                in_days=round(days, 1),
                what_to_do="kvctl history retention --size 10GB",
            )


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

"""Keeps one team's writes from pruning the unread messages of another.

A subscription *holds* the history that it has not read, so that the retention policy does not prune it. There is a size
limit for unread history, and the writes to all keys count against it. The revision at which that limit is reached is
the *floor*, and older history is pruned even if it is unread.

For example, the limit is 2 GB. Team a has 1 MB of unread messages under a/, and team b then writes 3 GB. The floor
passes the messages of team a. But if a/ has a quota, the hold is *granted* for that prefix alone, and only its 1 MB
counts. All such prefixes together may keep 2 GB, and the largest is given up first.

A *horizon* gives each key range the revision at which its history begins.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.size import CHANGE_BYTES
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.walk import walk
from kvstore.server.space.tally import Series


class Hold(NamedTuple):
    """The history that a subscription needs: that of the keys [low, high), from `revision` on."""

    revision: int
    low: bytes
    high: bytes | None  # None if the range has no end
    name: str  # of the subscription

    @property
    def span(self) -> tuple[int, bytes, bytes | None]:
        """The hold in the form that `Horizon.held` takes."""
        return self.revision, self.low, self.high


@final
@dataclass(slots=True)
class _PrefixChanges:
    """The changes under a prefix in the revisions [first_revision, end_revision)."""

    first_revision: int
    end_revision: int
    sizes: Series = field(default_factory=Series)  # their running total of bytes


@final
class PrefixHolds:
    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._changes: dict[bytes, _PrefixChanges] = {}  # by prefix
        self._granted: dict[bytes, list[Hold]] = {}  # by prefix: the holds that the last `choose` has granted
        self.granted_bytes = 0  # the size of the history that they keep

    async def choose(self, holds: Sequence[Hold], policy_horizon: Horizon, floor: Horizon, bytes_max: int) -> None:
        """Decide anew which of the holds below the floor are granted.

        The holds of a prefix are granted together, the prefix with the fewest bytes first, up to `bytes_max` in all.
        """
        candidates: dict[bytes, list[Hold]] = {}
        if bytes_max and self._store.feature_level >= schema.LEVEL_TRANSACTIONS:
            candidates = await self._holds_below_floor(holds, floor)

        first_revisions = {}
        for prefix, prefix_holds in candidates.items():
            first_revisions[prefix] = min([hold.revision for hold in prefix_holds])
        await self._update_changes(first_revisions, policy_horizon)

        self._granted = {}
        self.granted_bytes = 0
        smallest_first = sorted((changes.sizes.size, prefix) for prefix, changes in self._changes.items())
        for size, prefix in smallest_first:
            if self.granted_bytes + size <= bytes_max:
                self._granted[prefix] = candidates[prefix]
                self.granted_bytes += size

    def granted_holds(self) -> list[Hold]:
        return [hold for holds in self._granted.values() for hold in holds]

    def lowered(self, horizon: Horizon, policy_horizon: Horizon) -> Horizon:
        """Return `horizon`, lowered so that it prunes nothing that the granted holds need.

        A hold lowers every key range that it overlaps. So the ranges are first split at the edges of the granted
        prefixes and of the ranges of `policy_horizon`, which keeps a hold from affecting other keys.
        """
        edges = sorted({*horizon.keys, *policy_horizon.keys, *self._granted, *map(schema.after, self._granted)})
        revisions = [horizon.at(key) for key in edges]
        spans = [hold.span for hold in self.granted_holds()]
        return Horizon(tuple(edges), tuple(revisions)).held(spans)

    async def _holds_below_floor(self, holds: Sequence[Hold], floor: Horizon) -> dict[bytes, list[Hold]]:
        """Return the holds that begin before `floor` and lie within the prefix of a quota, by that prefix."""
        by_prefix: dict[bytes, list[Hold]] = defaultdict(list)
        budget = self._store.budget()
        for hold in holds:
            if hold.revision < floor.highest(hold.low, hold.high):
                prefix = self._quota_prefix_of(hold)
                if prefix is not None:
                    by_prefix[prefix].append(hold)
            await budget.pause_if_spent()
        return by_prefix

    def _quota_prefix_of(self, hold: Hold) -> bytes | None:
        """Return the longest prefix with a quota that covers all keys of the hold, if there is one."""
        if not hold.high:  # no prefix covers a range without an end
            return None
        quotas = self._store.quotas
        for length in reversed(quotas.lengths):
            prefix = hold.low[:length]
            # A prefix that consists only of 0xff bytes has no upper bound, since no key sorts after all of its keys.
            has_upper_bound = bool(prefix.strip(b"\xff"))
            if prefix in quotas.prefixes and has_upper_bound and hold.high <= schema.after(prefix):
                return prefix
        return None

    async def _update_changes(self, first_revisions: dict[bytes, int], policy_horizon: Horizon) -> None:
        """Count each prefix's changes from its first held revision up to the policy's horizon.

        The counts of the previous call are reused. If that call counted the revisions [10, 50) and this one needs
        [20, 70), the changes before 20 are dropped, and only [50, 70) is read.
        """
        previous = self._changes
        self._changes = {}
        # Prefixes that lack the same revisions share one scan: (begin, end) -> prefix -> its changes.
        scans: dict[tuple[int, int], dict[bytes, Series]] = defaultdict(dict)
        for prefix, first_revision in first_revisions.items():
            changes = previous.get(prefix)
            if changes is None or changes.first_revision > first_revision:
                changes = _PrefixChanges(first_revision=first_revision, end_revision=first_revision)
            begin = max(first_revision, changes.end_revision)
            end = max(changes.end_revision, policy_horizon.highest(prefix, schema.after(prefix)))
            changes.sizes.drop_before(schema.event_from(first_revision))
            scans[begin, end][prefix] = changes.sizes
            self._changes[prefix] = _PrefixChanges(first_revision, end, changes.sizes)

        budget = self._store.background_budget()
        for (begin, end), sizes_by_prefix in scans.items():
            await self._count_revisions(begin, end, sizes_by_prefix, budget)

    async def _count_revisions(
        self, begin: int, end: int, sizes_by_prefix: dict[bytes, Series], budget: Budget
    ) -> None:
        """Add each change in the revisions [begin, end) to the series of the prefixes that its key has."""
        lengths = {len(prefix) for prefix in sizes_by_prefix}
        async for rows in walk(self._store.scan, schema.event_from(begin), schema.event_from(end), budget):
            for row, event in rows:
                key = event_key(event)
                key_prefixes = {key[:length] for length in lengths}
                for prefix in key_prefixes & sizes_by_prefix.keys():
                    sizes_by_prefix[prefix].add(row, len(event) + len(key) + CHANGE_BYTES)

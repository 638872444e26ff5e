"""Keeps one team's writes from pruning the unread messages of another.

A subscription normally holds the history of all keys, so everybody's writes use up the limit for unread history. If it
reads within a prefix that has a quota, it then falls back to holding only that prefix. These prefixes share the same
limit, counting only their own changes, and the largest is given up first.

A *horizon* gives each key range the revision at which its history begins. `due` is the horizon that the retention
policy asks for, and `floor` is the one up to which even unread history is pruned.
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
    """The changes under a prefix in the revisions [first, end)."""

    first: int
    end: int
    changes: Series = field(default_factory=Series)  # their running total of bytes


@final
class PrefixHolds:
    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._counted: dict[bytes, _PrefixChanges] = {}  # by prefix
        self.kept: dict[bytes, list[Hold]] = {}  # by prefix: the holds that the last `choose` has granted
        self.bytes = 0  # the size of the history that they keep

    async def choose(self, holds: Sequence[Hold], due: Horizon, floor: Horizon, limit: int) -> None:
        """Choose the holds that survive although they begin before `floor`, and store them in `kept`.

        The holds of a prefix are kept together, the smallest prefix first, until they take `limit` bytes.
        """
        candidates: dict[bytes, list[Hold]] = {}
        if limit and self._store.feature_level >= schema.LEVEL_TRANSACTIONS:
            candidates = await self._overridden(holds, floor)

        first_revisions = {}
        for prefix, prefix_holds in candidates.items():
            first_revisions[prefix] = min([hold.revision for hold in prefix_holds])
        await self._count(first_revisions, due)

        self.kept = {}
        self.bytes = 0
        smallest_first = sorted((counted.changes.size, prefix) for prefix, counted in self._counted.items())
        for size, prefix in smallest_first:
            if self.bytes + size <= limit:
                self.kept[prefix] = candidates[prefix]
                self.bytes += size

    def kept_holds(self) -> list[Hold]:
        return [hold for holds in self.kept.values() for hold in holds]

    def lowered(self, horizon: Horizon, due: Horizon) -> Horizon:
        """Return `horizon`, lowered so that it prunes nothing that the kept holds need.

        A hold lowers every key range that it overlaps. So the ranges are first split at the edges of the kept prefixes
        and of the ranges of `due`, which keeps a hold from affecting other keys.
        """
        edges = sorted({*horizon.keys, *due.keys, *self.kept, *map(schema.after, self.kept)})
        revisions = [horizon.at(key) for key in edges]
        spans = [hold.span for hold in self.kept_holds()]
        return Horizon(tuple(edges), tuple(revisions)).held(spans)

    async def _overridden(self, holds: Sequence[Hold], floor: Horizon) -> dict[bytes, list[Hold]]:
        """Return the holds that begin before `floor` and lie within the prefix of a quota, by that prefix."""
        by_prefix: dict[bytes, list[Hold]] = defaultdict(list)
        budget = self._store.budget()
        for hold in holds:
            if hold.revision < floor.highest(hold.low, hold.high):
                prefix = self._prefix_of(hold)
                if prefix:
                    by_prefix[prefix].append(hold)
            await budget.pause_if_spent()
        return by_prefix

    def _prefix_of(self, hold: Hold) -> bytes:
        """Return the longest prefix with a quota that covers all keys of the hold, or b""."""
        if not hold.high:  # no prefix covers a range without an end
            return b""
        quotas = self._store.quotas
        for length in reversed(quotas.lengths):
            prefix = hold.low[:length]
            has_upper_bound = bool(prefix.strip(b"\xff"))  # no key follows the keys of a prefix of 0xff bytes
            if prefix in quotas.prefixes and has_upper_bound and hold.high <= schema.after(prefix):
                return prefix
        return b""

    async def _count(self, first_revisions: dict[bytes, int], due: Horizon) -> None:
        """Count each prefix's changes from its first held revision up to `due`. Only new revisions are read."""
        previous = self._counted
        self._counted = {}
        # Prefixes that lack the same revisions share one scan: (begin, end) -> prefix -> its changes.
        scans: dict[tuple[int, int], dict[bytes, Series]] = defaultdict(dict)
        for prefix, first in first_revisions.items():
            counted = previous.get(prefix)
            if counted is None or counted.first > first:
                counted = _PrefixChanges(first=first, end=first)  # start anew, with nothing counted
            begin = max(first, counted.end)
            end = max(counted.end, due.highest(prefix, schema.after(prefix)))
            counted.changes.drop_before(schema.event_from(first))
            scans[begin, end][prefix] = counted.changes
            self._counted[prefix] = _PrefixChanges(first, end, counted.changes)

        budget = self._store.background_budget()
        for (begin, end), series in scans.items():
            await self._scan(begin, end, series, budget)

    async def _scan(self, begin: int, end: int, series: dict[bytes, Series], budget: Budget) -> None:
        """Add each change in the revisions [begin, end) to the series of the prefixes that its key has."""
        lengths = {len(prefix) for prefix in series}
        async for rows in walk(self._store.scan, schema.event_from(begin), schema.event_from(end), budget):
            for row, event in rows:
                key = event_key(event)
                key_prefixes = {key[:length] for length in lengths}
                for prefix in key_prefixes & series.keys():
                    series[prefix].add(row, len(event) + len(key) + CHANGE_BYTES)

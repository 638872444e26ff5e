"""Keeps one team's writes from pruning the unread messages of another.

A subscription normally holds the history of all keys, so everybody's writes use up the limit for unread history. If it
reads within a prefix that has a quota, it then falls back to holding only that prefix. These prefixes share the same
limit, counting only their own changes, and the largest is given up first.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, final

from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.size import CHANGE_BYTES
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.walk import walk
from kvstore.server.space.tally import Series


class Hold(NamedTuple):
    """The history that a subscription needs: that of the keys [low, high), from `revision` on."""

    revision: int
    low: bytes
    high: bytes | None
    name: str


@final
@dataclass(slots=True)
class _Counted:
    """The changes under a prefix in the revisions [first, end)."""

    first: int
    end: int
    changes: Series = field(default_factory=Series)


@final
class PrefixHolds:
    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._counted: dict[bytes, _Counted] = {}
        self.kept: dict[bytes, list[Hold]] = {}  # by prefix: the holds that the last `choose` has granted
        self.bytes = 0  # the size of the history that they keep

    async def choose(self, holds: Sequence[Hold], due: Horizon, floor: Horizon, limit: int) -> None:
        """Set `kept` to those holds that `floor` would override, as far as their prefixes fit into `limit` bytes."""
        wanted: dict[bytes, list[Hold]] = defaultdict(list)
        budget = self._store.budget()
        for hold in holds if limit and self._store.feature_level >= schema.LEVEL_TRANSACTIONS else ():
            if hold.revision < floor.highest(hold.low, hold.high) and (prefix := self._prefix_of(hold)):
                wanted[prefix].append(hold)
            await budget.pause_if_spent()
        await self._count({prefix: min([one.revision for one in found]) for prefix, found in wanted.items()}, due)
        self.kept = {}
        self.bytes = 0
        for size, prefix in sorted((one.changes.size, prefix) for prefix, one in self._counted.items()):
            if self.bytes + size <= limit:
                self.kept[prefix], self.bytes = wanted[prefix], self.bytes + size

    def lowered(self, horizon: Horizon, due: Horizon) -> Horizon:
        """Return `horizon` with the kept holds. Each is confined to its prefix, and to its own steps of `due`."""
        keys = sorted({*horizon.keys, *due.keys, *self.kept, *map(schema.after, self.kept)})
        holds = [hold[:3] for found in self.kept.values() for hold in found]
        return Horizon(tuple(keys), tuple(map(horizon.at, keys))).held(holds)

    def _prefix_of(self, hold: Hold) -> bytes:
        """Return the longest prefix with a quota that covers all keys of the hold, or b""."""
        quotas = self._store.quotas
        for prefix in [hold.low[:length] for length in reversed(quotas.lengths)]:
            if prefix in quotas.prefixes and prefix.strip(b"\xff") and hold.high and hold.high <= schema.after(prefix):
                return prefix
        return b""

    async def _count(self, firsts: dict[bytes, int], due: Horizon) -> None:
        """Count each prefix's changes from its first held revision up to `due`. Only new revisions are read."""
        known = self._counted
        self._counted = {}
        spans: dict[tuple[int, int], dict[bytes, Series]] = defaultdict(dict)
        for prefix, first in firsts.items():
            one = known[prefix] if prefix in known and known[prefix].first <= first else _Counted(first, first)
            begin = max(first, one.end)
            end = max(one.end, due.highest(prefix, schema.after(prefix)))
            one.changes.drop_before(schema.event_from(first))
            spans[begin, end][prefix], self._counted[prefix] = one.changes, _Counted(first, end, one.changes)
        store = self._store
        budget = self._store.background_budget()
        for (begin, end), series in spans.items():
            lengths = {len(prefix) for prefix in series}
            async for rows in walk(store.scan, schema.event_from(begin), schema.event_from(end), budget):
                for row, event in rows:
                    key = event_key(event)
                    for prefix in {key[:length] for length in lengths} & series.keys():
                        series[prefix].add(row, len(event) + len(key) + CHANGE_BYTES)

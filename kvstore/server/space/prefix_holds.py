"""Keeps one team's writes from pruning the unread messages of another.

A subscription *holds* the history that it has not read. A `Horizon` gives each key range the revision before which
its history is pruned. Two horizons matter here:

    policy_horizon   how far the retention policy would prune if nothing were held
    floor            how far even held history is pruned, so that it stays within the limit on unread history

For example, that limit is 2 GB. Team a has 1 MB of unread messages under a/, and team b then writes 3 GB, so the floor
passes the messages of team a. But if a/ has a quota, that prefix is *exempt* from the floor, and only its own 1 MB
counts. All exempt prefixes together may keep 2 GB, and the largest loses its exemption first.
"""

from collections import defaultdict
from collections.abc import Sequence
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
        """The hold in the form that `Horizon.held` takes, which lowers a horizon to spare it."""
        return self.revision, self.low, self.high


def _split_ranges(horizon: Horizon, edges: set[bytes]) -> Horizon:
    """Return a horizon with the same revision for every key, in which a new range begins at each of the edges."""
    first_keys = tuple(sorted({*horizon.keys, *edges}))
    revisions = tuple(horizon.at(key) for key in first_keys)
    return Horizon(first_keys, revisions)


@final
class _PrefixChanges:
    """The sizes of the changes under a prefix, in a window of revisions that moves forward."""

    def __init__(self, first_revision: int) -> None:
        self.first_revision = first_revision
        self._end_revision = first_revision
        self.sizes = Series()

    def advance(self, first_revision: int, end_revision: int) -> range:
        """Move the window, and return the revisions whose changes the caller must add to `sizes`.

        For example, a move from [10, 50) to [20, 70) drops the changes before 20, and returns range(50, 70).
        """
        first_missing = max(first_revision, self._end_revision)
        self.first_revision = first_revision
        self._end_revision = max(self._end_revision, end_revision)
        self.sizes.drop_before(schema.event_from(first_revision))
        return range(first_missing, self._end_revision)


@final
class PrefixHolds:
    """Decides which prefixes are exempt from the floor."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._changes: dict[bytes, _PrefixChanges] = {}  # by prefix
        self._exempt: dict[bytes, list[Hold]] = {}  # the holds of each exempt prefix
        self.exempt_bytes = 0  # the size of the history that they keep

    async def choose_exempt(
        self, holds: Sequence[Hold], policy_horizon: Horizon, floor: Horizon, bytes_max: int
    ) -> None:
        """Decide anew which prefixes are exempt: those that hold the fewest bytes, up to `bytes_max` in all."""
        candidates: dict[bytes, list[Hold]] = {}
        allows_exemptions = bytes_max != 0
        if allows_exemptions:
            candidates = await self._holds_below_floor(holds, floor)

        first_revisions = {}
        for prefix, prefix_holds in candidates.items():
            first_revisions[prefix] = min([hold.revision for hold in prefix_holds])
        await self._update_changes(first_revisions, policy_horizon)

        self._exempt = {}
        self.exempt_bytes = 0
        smallest_first = sorted((changes.sizes.total_bytes, prefix) for prefix, changes in self._changes.items())
        for size, prefix in smallest_first:
            if self.exempt_bytes + size <= bytes_max:
                self._exempt[prefix] = candidates[prefix]
                self.exempt_bytes += size

    def exempt_holds(self) -> list[Hold]:
        return [hold for holds in self._exempt.values() for hold in holds]

    def lower_for_exempt_holds(self, horizon: Horizon, *, split_at: Sequence[bytes] = ()) -> Horizon:
        """Return `horizon`, lowered so that it prunes nothing that the exempt prefixes hold.

        A hold lowers every key range that it overlaps. So the ranges are first split at the edges of the exempt
        prefixes and at the keys `split_at`, which keeps a hold from affecting other keys.
        """
        edges = set(split_at)
        for prefix in self._exempt:
            edges.add(prefix)
            edges.add(schema.after(prefix))
        split_horizon = _split_ranges(horizon, edges)
        return split_horizon.held([hold.span for hold in self.exempt_holds()])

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
        """Count each prefix's changes from its first held revision up to the policy's horizon."""
        previous = self._changes
        self._changes = {}
        scans: dict[range, set[bytes]] = defaultdict(set)  # prefixes that lack the same revisions share one scan
        for prefix, first_revision in first_revisions.items():
            changes = previous.get(prefix)
            if changes is None or changes.first_revision > first_revision:  # a window cannot move back
                changes = _PrefixChanges(first_revision)
            self._changes[prefix] = changes

            end_revision = policy_horizon.highest(prefix, schema.after(prefix))
            missing_revisions = changes.advance(first_revision, end_revision)
            scans[missing_revisions].add(prefix)

        budget = self._store.background_budget()
        for revisions, prefixes in scans.items():
            await self._count_revisions(revisions, prefixes, budget)

    async def _count_revisions(self, revisions: range, prefixes: set[bytes], budget: Budget) -> None:
        """Add the size of each change in these revisions to every prefix with which its key begins."""
        lengths = {len(prefix) for prefix in prefixes}
        first_row = schema.event_from(revisions.start)
        end_row = schema.event_from(revisions.stop)
        async for rows in walk(self._store.scan, first_row, end_row, budget):
            for row, event in rows:
                key = event_key(event)
                key_prefixes = {key[:length] for length in lengths}
                for prefix in key_prefixes & prefixes:
                    self._changes[prefix].sizes.add(row, len(event) + len(key) + CHANGE_BYTES)

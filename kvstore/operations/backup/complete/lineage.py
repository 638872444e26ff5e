"""A cluster's lineage: its record of the timelines that preceded a restore or a forced new cluster.

A *timeline* is one unbroken history of one cluster in a backup destination. Its *heartbeat* is the time at which that
cluster was last known to run. It is NO_HEARTBEAT if the cluster wrote none, and negative if it cannot be read.

The lineage is a row of the store, and only a restore writes that row. Every base backup has the lineage in its header.
A later restore uses it to tell whether another timeline has writes that were neither restored nor deliberately
discarded (catalog/).

For example, timeline A ends at entry 900, and an operator restores it to entry 700, which begins timeline B. The
lineage of B has the parent A, and A is *settled* up to entry 900: 700 entries were restored, and 200 were knowingly
discarded. If A later reaches entry 901, or its heartbeat advances, then its cluster was still running, and B has not
replaced it.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from kvstore.operations.backup.complete.timeline import NO_HEARTBEAT, started_at


class Position(NamedTuple):
    """Identifies a log entry of a timeline."""

    entry: int  # its index
    term: int


def heartbeat_key(timeline: str, folder_identity: str = "") -> str:
    """Return a key of `Lineage.heartbeats`.

    Members may ship one timeline to folders of their own, each with its own heartbeat. So the key includes the folder's
    identity, if it has one.
    """
    return timeline + folder_identity


@dataclass(frozen=True, slots=True)
class Lineage:
    parent: str = ""  # the timeline whose state the cluster began with
    # Maps each timeline to a position. Its writes up to that position were either restored or deliberately discarded.
    settled: Mapping[str, Position] = field(default_factory=dict)
    # Each earlier timeline's heartbeat at the time of the restore, by `heartbeat_key`.
    heartbeats: Mapping[str, int] = field(default_factory=dict)

    def settles(self, name: str, end: Position) -> bool:
        """Whether all writes of the timeline `name`, which ends at `end`, were restored or deliberately discarded.

        Terms are compared as well as indexes. If a cluster was recreated from one member's data, that member may have
        held entries that a later leader overwrote on the other members.
        """
        settled_end = self.settled.get(name)
        return settled_end is not None and end.entry <= settled_end.entry and end.term <= settled_end.term

    def heartbeat_at_restore(self, name: str, folder_identity: str, *, default: int) -> int:
        """Return the heartbeat that the restore recorded for the timeline `name`, preferably in this folder."""
        in_any_folder = self.heartbeats.get(heartbeat_key(name), default)
        return self.heartbeats.get(heartbeat_key(name, folder_identity), in_any_folder)

    def branch(self, parent: str, at: Position, left_behind: Lineage) -> Lineage:
        """Return the lineage of a new cluster that continues the timeline `parent` from the position `at`.

        parent: "" if the old cluster shipped no log.
        left_behind: a lineage that settles every timeline that the restore has seen. It is merged into the result.
        """
        settled = _furthest_ends(self.settled, left_behind.settled)
        heartbeats = {**self.heartbeats, **left_behind.heartbeats}
        if not parent:
            return Lineage(self.parent, settled, heartbeats)

        # If no heartbeat is recorded for an older timeline, assume that its cluster stopped when the parent began.
        for name in self.settled:
            heartbeats.setdefault(heartbeat_key(name), started_at(parent))
        return Lineage(parent, _furthest_ends(settled, {parent: at}), heartbeats)

    def encode(self) -> str:
        document = {"parent": self.parent, "settled": self.settled, "alive": self.heartbeats}
        return json.dumps(document, sort_keys=True, separators=(",", ":"))

    @classmethod
    def decode(cls, text: str) -> Self:
        """Decode a lineage. Missing or invalid text gives an empty lineage.

        At worst, an operator then has to choose the timeline to restore.
        """
        try:
            document = json.loads(text)
            settled = {name: Position(int(entry), int(term)) for name, (entry, term) in document["settled"].items()}
            heartbeats = {name: int(time) for name, time in document.get("alive", {}).items()}
            return cls(str(document["parent"]), settled, heartbeats)
        except ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError:
            return cls()


def _furthest_ends(ours: Mapping[str, Position], theirs: Mapping[str, Position]) -> dict[str, Position]:
    """Merge two maps from timelines to positions. A timeline in both gets the higher index and the higher term."""
    merged = dict(ours)
    for name, their_end in theirs.items():
        our_end = ours.get(name, their_end)
        merged[name] = Position(max(our_end.entry, their_end.entry), max(our_end.term, their_end.term))
    return merged


def may_have_run_since_restore(heartbeat: int, at_restore: int) -> bool:
    """Whether a cluster may have run after a restore, judging by its heartbeat now and at that restore."""
    if heartbeat == NO_HEARTBEAT:
        return False
    is_unreadable = heartbeat < 0
    if is_unreadable:
        # Assume that an unreadable heartbeat has advanced, unless it was already unreadable at the restore.
        return heartbeat != at_restore
    return heartbeat > at_restore

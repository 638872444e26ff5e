"""A cluster's lineage: its record of the timelines that preceded a restore or a forced new cluster.

A *timeline* is one unbroken history of one cluster in a backup destination. Its *heartbeat* is the time at which that
cluster was last known to run.

The lineage is a row of the store, and only a restore writes that row. Every base backup has the lineage in its header.
A later restore uses it to tell whether another timeline has writes that were neither restored nor deliberately
discarded (catalog.py).

For example, timeline A ends at entry 900, and an operator restores it to entry 700, which begins timeline B. The
lineage of B has the parent A, and A is *settled* up to entry 900: 700 entries were restored, and 200 were knowingly
discarded. If A later reaches entry 901, or its heartbeat advances, then its cluster was still running, and B has not
replaced it.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import NamedTuple, Self

from kvstore.backup.complete.timeline import NO_HEARTBEAT, started_at


class Position(NamedTuple):
    """Identifies a log entry of a timeline."""

    entry: int  # its index
    term: int


@dataclass(frozen=True, slots=True)
class Lineage:
    parent: str = ""  # the timeline whose state the cluster began with
    # Maps each timeline to a position. Its writes up to that position were either restored or deliberately discarded.
    settled: Mapping[str, Position] = field(default_factory=dict)
    # Each earlier timeline's heartbeat at the time of the restore. The key is the timeline's name, followed by the
    # identity of the folder that was restored from, since each member's folder has a heartbeat of its own. The key is
    # the name alone if the source had no such identity.
    alive: Mapping[str, int] = field(default_factory=dict)

    def settles(self, name: str, end: Position) -> bool:
        """Whether all writes of the timeline `name`, which ends at `end`, were restored or deliberately discarded.

        Terms are compared as well as indexes. If a cluster was recreated from one member's data, that member may have
        held entries that a later leader overwrote on the other members.
        """
        settled_end = self.settled.get(name)
        return settled_end is not None and end.entry <= settled_end.entry and end.term <= settled_end.term

    def saw_end_of(self, name: str, folder_identity: str, heartbeat: int, own_timeline: str) -> bool:
        """Whether the cluster of the timeline `name` has not run since a restore replaced it.

        `heartbeat` is the current heartbeat of the timeline `name`, in the folder with this identity.
        `own_timeline` is the timeline that has this lineage.
        """
        at_restore = self._heartbeat_at_restore(name, folder_identity, own_timeline)
        return not _may_have_advanced(heartbeat, at_restore)

    def _heartbeat_at_restore(self, name: str, folder_identity: str, own_timeline: str) -> int:
        for key in (name + folder_identity, name):
            if key in self.alive:
                return self.alive[key]
        # No heartbeat was recorded. Use the time of the restore, which is when this lineage's timeline began.
        return started_at(own_timeline)

    def branch(self, parent: str, at: Position, left_behind: "Lineage") -> "Lineage":
        """Return the lineage of a new cluster that continues the timeline `parent` from the position `at`.

        `parent` is "" if the old cluster shipped no log. `left_behind` has the ends and the heartbeats of all
        timelines that the restore has seen.
        """
        ends = list(left_behind.settled.items())
        if parent:
            ends.append((parent, at))
        settled = dict(self.settled)
        for name, end in ends:
            settled_end = settled.get(name, end)
            settled[name] = Position(max(settled_end.entry, end.entry), max(settled_end.term, end.term))

        heartbeats: dict[str, int] = {}
        # If no heartbeat is recorded for an older timeline, assume that its cluster stopped when the parent began.
        if parent:
            heartbeats = dict.fromkeys(self.settled, started_at(parent))
        # Recorded heartbeats override that default, and those of this restore override those of earlier ones.
        heartbeats.update(self.alive)
        heartbeats.update(left_behind.alive)
        return Lineage(parent or self.parent, settled, heartbeats)

    def encode(self) -> str:
        return json.dumps(asdict(self), sort_keys=True, separators=(",", ":"))

    @classmethod
    def decode(cls, text: str) -> Self:
        """Decode a lineage. Missing or invalid text gives an empty lineage.

        At worst, an operator then has to choose the timeline to restore.
        """
        try:
            document = json.loads(text)
            settled = {name: Position(int(entry), int(term)) for name, (entry, term) in document["settled"].items()}
            alive = {name: int(time) for name, time in document.get("alive", {}).items()}
            return cls(str(document["parent"]), settled, alive)
        except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
            return cls()


def _may_have_advanced(heartbeat: int, at_restore: int) -> bool:
    if heartbeat == NO_HEARTBEAT:
        return False
    is_unreadable = heartbeat < 0
    if is_unreadable:
        # Assume that an unreadable heartbeat has advanced, unless it was already unreadable at the restore.
        return heartbeat != at_restore
    return heartbeat > at_restore

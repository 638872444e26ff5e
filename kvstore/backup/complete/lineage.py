"""A cluster's lineage: its record of the timelines that preceded a restore or a forced new cluster.

A *timeline* is one unbroken history of one cluster in a backup destination. Its *heartbeat* is the time at which that
cluster was last known to run.

The lineage is a row of the store, and only a restore writes that row. Every base backup has the lineage in its header.
A later restore uses it to tell whether another timeline has writes that were neither restored nor deliberately
discarded (catalog.py).
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import NamedTuple, Self

from kvstore.backup.complete.timeline import started_at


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
        known = self.settled.get(name)
        return known is not None and end.entry <= known.entry and end.term <= known.term

    def saw_end_of(self, name: str, folder: str, heartbeat: int, own: str) -> bool:
        """Whether the cluster of the timeline `name` has not run since this lineage's cluster took over from it.

        `heartbeat` is that timeline's current heartbeat in the folder with the identity `folder`. It is 0 if there is
        none, and -1 if it cannot be read. `own` is the name of the timeline that has this lineage.
        """
        known = self.alive.get(name + folder)
        if known is None:
            known = self.alive.get(name, started_at(own))  # without a record, the takeover was when `own` began
        # An unreadable heartbeat is accepted only if the restore could not read it either. A missing one is always
        # accepted, and any other must not have advanced.
        return heartbeat == known or 0 <= heartbeat <= max(known, 0)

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
            known = settled.get(name, end)
            settled[name] = Position(max(known.entry, end.entry), max(known.term, end.term))

        alive: dict[str, int] = {}
        if parent:  # an older timeline without a known heartbeat was left when the parent began
            alive = dict.fromkeys(self.settled, started_at(parent))
        # Recorded heartbeats override that default, and those of this restore override those of earlier ones.
        alive.update(self.alive)
        alive.update(left_behind.alive)
        return Lineage(parent or self.parent, settled, alive)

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

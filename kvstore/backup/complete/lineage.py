"""A cluster's lineage: its record of the timelines that preceded a restore or a forced new cluster.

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
    # The time of each timeline's heartbeat when it was left, by its name followed by the identity of the folder that
    # was restored from. Other members' folders have other heartbeats, and a file or a data directory has none.
    alive: Mapping[str, int] = field(default_factory=dict)

    def settles(self, name: str, end: Position) -> bool:
        """Whether all writes of the timeline `name`, which ends at `end`, were restored or deliberately discarded.

        Terms are compared as well as indexes. If a cluster was recreated from one member's data, that member may have
        held entries that a later leader overwrote on the other members.
        """
        known = self.settled.get(name)
        return known is not None and end.entry <= known.entry and end.term <= known.term

    def saw_end_of(self, name: str, folder: str, heartbeat: int, own: str) -> bool:
        """Whether the cluster of the timeline `name` has not run since this lineage's timeline `own` left it."""
        known = self.alive.get(name + folder)
        if known is None:
            known = self.alive.get(name, started_at(own))
        # A heartbeat that cannot be read is -1. It is accepted only if the restore could not read it either.
        return heartbeat == known or 0 <= heartbeat <= max(known, 0)

    def branch(self, parent: str, at: Position, left_behind: "Lineage") -> "Lineage":
        """Return the lineage of a new cluster that continues the timeline `parent` from the position `at`.

        `parent` is "" if the old cluster shipped no log.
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

"""What a restored or forced cluster knows about the timelines before its own.

The lineage is a row of the store that only a restore writes, and every base backup has it in its header. With it, a
later restore can tell whether another timeline has writes that were neither restored nor deliberately discarded
(catalog.py).
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Self


class Position(NamedTuple):
    """An entry of a timeline."""

    entry: int  # its index
    term: int


@dataclass(frozen=True, slots=True)
class Lineage:
    parent: str = ""  # the timeline whose state the cluster began with
    # For each timeline, the position up to which its writes are in this cluster or were discarded by an operator.
    settled: Mapping[str, Position] = field(default_factory=dict)

    def settles(self, name: str, end: Position) -> bool:
        """Whether all writes of the timeline `name`, which ends at `end`, were restored or deliberately discarded.

        The term matters because a forced cluster may have kept entries that a later leader had replaced.
        """
        known = self.settled.get(name)
        return known is not None and end.entry <= known.entry and end.term <= known.term

    def branch(self, parent: str, at: Position, left_behind: Mapping[str, Position]) -> "Lineage":
        """Return the lineage of a cluster that continues `parent`, which is "" if it never shipped its log."""
        settled = dict(self.settled)
        for name, end in [*left_behind.items(), *([(parent, at)] if parent else [])]:
            known = settled.get(name, end)
            settled[name] = Position(max(known.entry, end.entry), max(known.term, end.term))
        return Lineage(parent or self.parent, settled)

    def encode(self) -> str:
        return json.dumps({"parent": self.parent, "settled": self.settled}, sort_keys=True, separators=(",", ":"))

    @classmethod
    def decode(cls, text: str) -> Self:
        """Decode a lineage. A missing or invalid one is taken as empty, so at worst an operator has to choose."""
        try:
            found = json.loads(text)
            settled = {name: Position(int(entry), int(term)) for name, (entry, term) in found["settled"].items()}
            return cls(str(found["parent"]), settled)
        except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
            return cls()

"""Describes the timelines and backup files of a destination, and tells whether one makes another unnecessary.

A *timeline* is one unbroken history of one cluster: complete *base* backups, log *parts* with the entries after them,
and a heartbeat that shows when the cluster last ran. The field `last` of a base or a part is its last log index.

A restore begins a new timeline, whose *lineage* records where the earlier ones ended. The lineage *settles* an earlier
timeline if all writes of that timeline were either restored or deliberately discarded.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvstore.common.sizes import shown_bytes
from kvstore.common.times import shown_ns
from kvstore.operations.backup.complete.archive import Header
from kvstore.operations.backup.complete.lineage import Lineage, Position, may_have_run_since_restore
from kvstore.operations.backup.complete.timeline import Base, Heartbeat, Part, Timeline, cluster_of, started_at

TITLES: Final = ("TIMELINE", "CLUSTER", "PARENT", "FIRST", "LAST", "KEYS", "SIZE")


def newest_file(bases: list[Base], parts: list[Part]) -> Base | Part:
    """Return the file that reaches furthest in the log. One of the two sorted lists may be empty."""
    files: list[Base | Part] = [*bases[-1:], *parts[-1:]]
    return max(files, key=lambda file: file.last)


@dataclass(frozen=True, slots=True)
class Summary:
    """A timeline that has at least one file."""

    timeline: Timeline
    bases: list[Base]
    parts: list[Part]
    lineage: Lineage
    term: int  # the term of the last entry; 0 if it is unknown
    keys: int | None  # the approximate number of keys at the timeline's end
    alive: Heartbeat  # when the cluster was last known to run
    folder_identity: str  # the name of the oldest file that identifies the destination folder, or "" if it has none

    @property
    def name(self) -> str:
        """The timeline's name, or its location if its folder is not named after a timeline."""
        return self.timeline.name or self.timeline.bucket.location

    @property
    def newest(self) -> Base | Part:
        return newest_file(self.bases, self.parts)

    @property
    def end(self) -> Position:
        return Position(self.newest.last, self.term)

    @property
    def size(self) -> int:
        return sum([base.size for base in self.bases]) + sum([part.size for part in self.parts])

    def supersedes(self, other: Summary) -> bool:
        """Whether this timeline's cluster has taken the place of the other one, as opposed to running beside it.

        For example, production is lost and restored, and the new timeline supersedes the old one. A staging cluster
        that is restored from the same backups supersedes nothing, because production's heartbeat keeps advancing.
        """
        restored_at = started_at(self.name)
        heartbeat_at_restore = self.lineage.heartbeat_at_restore(other.name, other.folder_identity, default=restored_at)
        if may_have_run_since_restore(other.alive.time, heartbeat_at_restore):
            return False
        return self.lineage.settles(other.name, other.end)

    def columns(self) -> list[str]:
        """Return the timeline's row in a table with the columns TITLES."""
        cluster = cluster_of(self.name)
        return [
            self.name,
            f"{cluster:x}" if cluster else "unknown",
            self.lineage.parent or "none",
            shown_ns(self.bases[0].time) if self.bases else "no base backup",
            shown_ns(self.newest.time),
            "unknown" if self.keys is None else str(self.keys),
            shown_bytes(self.size),
        ]


class BackupFile(NamedTuple):
    """A standalone backup file. If log shipping has stopped, it may be newer than every shipped log."""

    name: str  # its path or URL
    header: Header

    @property
    def name_in_lineage(self) -> str:
        """The name of this backup in a Lineage: its timeline's name, or its short name if it has no timeline."""
        return self.header.timeline or self.header.short_name

    @property
    def end(self) -> Position:
        return Position(self.header.index, self.header.term)

    def is_covered_by(self, summary: Summary) -> bool:
        """Whether the timeline has all writes of this backup, or has deliberately discarded them."""
        return self._is_contained_in(summary) or summary.lineage.settles(self.name_in_lineage, self.end)

    def _is_contained_in(self, summary: Summary) -> bool:
        header = self.header
        if header.timeline:
            return header.timeline == summary.name and header.index <= summary.end.entry

        # Files from earlier releases do not name their timeline.
        if header.time_ns >= started_at(summary.name):
            return header.cluster_id == cluster_of(summary.name) and header.index <= summary.end.entry

        # The file is older than the timeline, so the first base backup must have reached the file's index and revision.
        # A cluster that started empty fails this test.
        if not summary.bases:
            return False
        first_base = summary.bases[0]
        return first_base.last >= header.index and first_base.revision >= header.revision


def table(timelines: Sequence[Summary]) -> str:
    """Return the timelines as an indented table, for error messages."""
    rows = [list(TITLES)]
    for summary in timelines:
        # Cells come from files, so escape them. The slice drops the quotes that `ascii` adds.
        rows.append([ascii(cell)[1:-1] for cell in summary.columns()])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]

    lines = []
    for row in rows:
        cells = map(str.ljust, row, widths, strict=False)
        lines.append("  " + "  ".join(cells).rstrip())
    return "\n".join(lines)

"""Chooses which timeline of a backup destination to restore. A *timeline* is one unbroken history of one cluster.

The operator has to choose, unless one timeline meets all of these conditions:

1. Every write of the other timelines was restored into it, or was deliberately discarded by that restore.
2. The clusters of the other timelines have not run since. With 1, this means that it *supersedes* them.
3. No standalone backup file has further writes.

The newest timeline is not preferred, because staging clusters and members that restart on empty disks also begin one.
"""

from dataclasses import dataclass
from typing import Final

from kvstore.operations.backup.complete.catalog.summary import BackupFile, Summary, table
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.lineage import Lineage, heartbeat_key
from kvstore.operations.backup.complete.timeline import started_at

_ADVICE: Final = (
    "Choose a timeline with --timeline NAME. One without a parent began as a new cluster, as it does when members "
    "restart on empty disks."
)


@dataclass(frozen=True, slots=True)
class Catalog:
    """The timelines and backup files of one destination."""

    location: str  # the path or URL of the destination
    timelines: list[Summary]  # the oldest first
    files: list[BackupFile]  # the oldest first
    named: str = ""  # the timeline's name, if the user gave the folder of one timeline as the location

    def choose(self, name: str = "", time: int | None = None) -> Summary:
        """Return the timeline whose name is or ends with `name`. Without a name, choose one automatically.

        time: the moment to restore, or None for the latest. Timelines that began after that moment are ignored.
        """
        name = name.rstrip("/") or self.named
        if name:
            return self._find(name)

        if not self.timelines:
            raise BackupError(f"{self.location} has no shipped log")
        if problem := self.choice_needed(time):
            raise BackupError(f"{problem}:\n{table(self.timelines)}\n{_ADVICE}")
        chosen = self._superseding_timeline(time)
        assert chosen is not None
        return chosen

    def _find(self, name: str) -> Summary:
        matches = [summary for summary in self.timelines if summary.name.endswith(name)]
        if len(matches) != 1:
            raise BackupError(f"{self.location} has {len(matches)} timelines named {name}:\n{table(self.timelines)}")
        return matches[0]

    def choice_needed(self, time: int | None = None) -> str:
        """Return why the operator has to choose a timeline, or "" if one can be chosen automatically."""
        if not self.timelines:
            return ""
        chosen = self._superseding_timeline(time)
        if chosen is None:
            cause = "lacks writes that another one has, or was restored from a cluster that went on running"
            return f"each timeline in {self.location} {cause}"

        files = self.files_beyond(chosen)
        if time is not None:
            files = [file for file in files if file.header.time_ns <= time]
        if files:  # the operator may prefer to restore that file, by passing it to the option --from
            return f"the backup {files[-1].name} has writes that the shipped log lacks, and --from takes it too"
        return ""

    def files_beyond(self, chosen: Summary) -> list[BackupFile]:
        """Return the backup files that have writes which the chosen timeline lacks."""
        return [file for file in self.files if not file.is_covered_by(chosen)]

    def _superseding_timeline(self, time: int | None) -> Summary | None:
        """Return a timeline whose cluster restored or deliberately discarded every write of the other timelines.

        Return None if there is no such timeline.
        """
        candidates = self._timelines_begun_by(time)
        for candidate in reversed(candidates):
            others = [other for other in candidates if other is not candidate]
            if all(candidate.supersedes(other) for other in others):
                return candidate
        return None

    def _timelines_begun_by(self, time: int | None) -> list[Summary]:
        """Return the timelines that had begun at `time`, or the oldest one if none had."""
        if time is None:
            return self.timelines
        begun = [summary for summary in self.timelines if started_at(summary.name) <= time]
        return begun or self.timelines[:1]

    def ends(self) -> Lineage:
        """Return where each timeline and each cluster's backup files end.

        A restore stores the result, to record that all entries up to these ends were restored or deliberately
        discarded.
        """
        ends = [(summary.name, summary.end) for summary in self.timelines]
        ends += [(file.name_in_lineage, file.end) for file in self.files]
        latest_ends = dict(sorted(ends))  # sorted, so that the furthest end of each name comes last and wins
        heartbeats = {
            heartbeat_key(summary.name, summary.folder_identity): summary.alive.time for summary in self.timelines
        }
        return Lineage(parent="", settled=latest_ends, heartbeats=heartbeats)

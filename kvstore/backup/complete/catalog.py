"""Lists the timelines in a backup destination, and chooses the timeline to restore.

A *timeline* is one unbroken history of one cluster: complete *base* backups, log *parts* with the entries after them,
and a heartbeat that shows when the cluster last ran. A restore begins a new timeline, whose *lineage* records where the
earlier ones ended. The field `last` of a base or a part is the index of its last log entry.

A timeline is chosen automatically only if its lineage (lineage.py) shows that all entries of the other timelines and of
the backup files were restored or deliberately discarded, and that their clusters have not run since. The newest
timeline is not preferred, because staging clusters and members that restart on empty disks also begin one. Reading
blocks, and raises BackupError.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from kvstore.backup.complete.archive import Header, describe, job_files
from kvstore.backup.complete.bucket import Bucket, split_location
from kvstore.backup.complete.codec import BackupError
from kvstore.backup.complete.drivers import Forbidden, Transient
from kvstore.backup.complete.lineage import Lineage, Position
from kvstore.backup.complete.timeline import (
    FOLDER,
    IDENTITY,
    NO_HEARTBEAT,
    Base,
    Heartbeat,
    Part,
    Timeline,
    cluster_of,
    is_name,
    started_at,
    timeline_names,
)
from kvstore.common.sizes import shown_bytes
from kvstore.common.times import shown_ns

TITLES: Final = ("TIMELINE", "CLUSTER", "PARENT", "FIRST", "LAST", "KEYS", "SIZE")
_ADVICE: Final = (
    "Choose a timeline with --timeline NAME. One without a parent began as a new cluster, as it does when members "
    "restart on empty disks."
)
_FILES_MAX: Final = 100  # how many of the newest backup files are compared with the timelines
_HEADERS_MAX: Final = 3  # maximum number of base backups to try, newest first, when looking for a readable header


@dataclass(frozen=True, slots=True)
class Summary:
    """A timeline that has at least one file."""

    timeline: Timeline
    bases: list[Base]
    parts: list[Part]
    lineage: Lineage
    term: int  # the term of the last entry; 0 if it is unknown
    keys: int | None  # the approximate number of keys at the timeline's end
    alive: Heartbeat
    folder_identity: str  # the name of the oldest file that identifies the destination folder, or "" if it has none

    @property
    def name(self) -> str:
        """The timeline's name, or its location if its folder is not named after a timeline."""
        return self.timeline.name or self.timeline.bucket.location

    @property
    def newest(self) -> Base | Part:
        """The file that reaches furthest in the log. A timeline may lack either bases or parts."""
        files: list[Base | Part] = [*self.bases[-1:], *self.parts[-1:]]
        return max(files, key=lambda file: file.last)

    @property
    def end(self) -> Position:
        return Position(self.newest.last, self.term)

    @property
    def size(self) -> int:
        return sum([base.size for base in self.bases]) + sum([part.size for part in self.parts])

    def supersedes(self, other: "Summary") -> bool:
        """Whether this timeline's cluster has taken the place of the other one, as opposed to running beside it.

        For example, production is lost and restored, and the new timeline supersedes the old one. A staging cluster
        that is restored from the same backups supersedes nothing, because production's heartbeat keeps advancing.
        """
        has_ended = self.lineage.saw_end_of(other.name, other.folder_identity, other.alive.time, self.name)
        accounts_for_all_writes = self.lineage.settles(other.name, other.end)
        return has_ended and accounts_for_all_writes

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


class File(NamedTuple):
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


@dataclass(frozen=True, slots=True)
class Catalog:
    """The timelines and backup files of one destination."""

    location: str  # the path or URL of the destination
    timelines: list[Summary]  # the oldest first
    files: list[File]  # the oldest first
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
        if files:
            return f"the backup {files[-1].name} has writes that the shipped log lacks, and --from takes it too"
        return ""

    def files_beyond(self, chosen: Summary) -> list[File]:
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
        heartbeats = {summary.name + summary.folder_identity: summary.alive.time for summary in self.timelines}
        return Lineage(parent="", settled=latest_ends, alive=heartbeats)


def read_catalog(location: str) -> Catalog:
    """List the timelines in a destination. `location` may also be the folder of one timeline in the destination."""
    root = Bucket(location)
    parent, _, name = root.location.rpartition("/")
    _, _, parent_name = parent.rpartition("/")
    if is_name(name) and parent_name == FOLDER:  # DESTINATION/log/TIMELINE
        with suppress(Forbidden):  # the credentials may allow listing only this timeline's folder
            destination, _ = split_location(parent)
            return replace(_read_destination(destination), named=name)
    return _read_destination(root)


def is_encrypted(root: Bucket, timeline: str) -> bool:
    """Whether the destination is encrypted, judging by the newest job backup and the timeline's newest base backup.

    If the timeline has no base backup yet, as after a restore, the newest timeline that has one is checked instead.
    """
    files_to_check = [(root, name) for name, _ in job_files(root)[-1:]]
    # Try the given timeline first, then the others from newest to oldest, and last the destination's own folder.
    names = sorted(timeline_names(root), key=lambda name: (name == timeline, name), reverse=True)
    candidates = [Timeline.of(root, name) for name in names]
    candidates.append(Timeline(root))
    for candidate in candidates:
        bases = candidate.bases()
        if bases:
            files_to_check.append((candidate.bucket, bases[-1].name))
            break
    return any(describe(folder, name).is_encrypted for folder, name in files_to_check)


def _read_destination(root: Bucket) -> Catalog:
    timelines = [Timeline(root)]  # the destination may itself be the folder of a timeline
    timelines += [Timeline.of(root, name) for name in timeline_names(root)]
    files = _backup_files(root)
    identity = _first_identity(root)

    summaries = []
    for timeline in timelines:
        summary = _read_summary(timeline, identity)
        if summary is not None:
            summaries.append(summary)
    return Catalog(root.location, summaries, files)


def _backup_files(root: Bucket) -> list[File]:
    files = []
    for name, _ in job_files(root)[-_FILES_MAX:]:
        with _ignoring_unreadable():
            header = describe(root, name).header
            if header is not None:
                files.append(File(root.url(name), header))
    return files


def _first_identity(root: Bucket) -> str:
    """Return the name of the oldest file that identifies the folder (identity.py), or "". Object stores have none."""
    if root.folder is None:
        return ""
    identities = [path.name for path in root.folder.glob(f"{IDENTITY}*[0-9]")]
    return min(identities, default="")


def _read_summary(timeline: Timeline, identity: str) -> Summary | None:
    """Describe a timeline by the headers of its newest files. Returns None if it has no files."""
    bases = timeline.bases()
    parts = timeline.parts()
    if not bases and not parts:
        return None

    header = _newest_base_header(timeline, bases)
    summary = Summary(
        timeline, bases, parts, Lineage(), term=0, keys=None, alive=timeline.heartbeat(), folder_identity=identity
    )
    if header is not None:
        summary = replace(summary, lineage=Lineage.decode(header.lineage), term=header.term, keys=header.keys)
    if parts:
        summary = _with_last_part(summary)
    return summary


def _newest_base_header(timeline: Timeline, bases: list[Base]) -> Header | None:
    for base in reversed(bases[-_HEADERS_MAX:]):
        with _ignoring_unreadable(), timeline.open_base(base) as archive:
            return archive.header
    return None


def _with_last_part(summary: Summary) -> Summary:
    """Return the summary, updated from the header of its last log part."""
    part = summary.parts[-1]
    is_newest = summary.newest is part
    if is_newest:
        # The key count from the base backup is outdated.
        summary = replace(summary, keys=None)

    has_heartbeat = summary.alive.time > NO_HEARTBEAT
    is_after_heartbeat = has_heartbeat and part.last > summary.alive.entry
    with _ignoring_unreadable(), summary.timeline.open_part(part) as (header, _):
        if is_after_heartbeat and not header.has_heartbeats:
            # This part is newer than the heartbeat, and comes from an earlier release that writes no heartbeats. So the
            # stored heartbeat does not show when the cluster last ran.
            summary = replace(summary, alive=Heartbeat())
        if is_newest:
            term, _, _ = header.last.partition("/")  # the text is TERM/TIME
            summary = replace(summary, term=int(term), keys=header.keys)
    return summary


@contextmanager
def _ignoring_unreadable() -> Iterator[None]:
    """Ignore a header that cannot be read. A restore or a verification that needs the file will report the error."""
    try:
        yield
    except Transient:
        raise
    except (BackupError, ValueError):
        pass


def table(timelines: Sequence[Summary]) -> str:
    """Return the timelines as an indented table, for error messages."""
    rows = [list(TITLES)]
    for summary in timelines:
        # Cells come from files, so escape them. The slice drops the quotes that `ascii` adds.
        rows.append([ascii(cell)[1:-1] for cell in summary.columns()])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]

    lines = []
    for row in rows:
        cells = map(str.ljust, row, widths)
        lines.append("  " + "  ".join(cells).rstrip())
    return "\n".join(lines)

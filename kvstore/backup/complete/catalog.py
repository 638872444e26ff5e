"""Lists the timelines in a backup destination, and chooses the timeline to restore.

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
    folder: str  # the first identity of the destination (identity.py), or "" if it has none

    @property
    def name(self) -> str:
        return self.timeline.name or self.timeline.bucket.location

    @property
    def newest(self) -> Base | Part:
        files: list[Base | Part] = [*self.bases[-1:], *self.parts[-1:]]
        return max(files, key=lambda file: file.last)

    @property
    def end(self) -> Position:
        return Position(self.newest.last, self.term)

    @property
    def size(self) -> int:
        return sum([base.size for base in self.bases]) + sum([part.size for part in self.parts])

    def supersedes(self, other: "Summary") -> bool:
        """Whether this timeline's cluster has taken the place of the other one, as opposed to running beside it."""
        has_ended = self.lineage.saw_end_of(other.name, other.folder, other.alive.time, self.name)
        return has_ended and self.lineage.settles(other.name, other.end)

    def columns(self) -> list[str]:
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
    def source(self) -> str:
        """The name of this backup in a Lineage: its timeline's name, or its short name if it has no timeline."""
        return self.header.timeline or self.header.short_name

    @property
    def end(self) -> Position:
        return Position(self.header.index, self.header.term)

    def is_covered_by(self, one: Summary) -> bool:
        header = self.header
        if not header.timeline and header.time_ns < started_at(one.name):
            # Files from earlier releases do not name their timeline. Such a file is covered if the timeline's first
            # base backup has reached the file's index and revision. A cluster that started empty fails this test.
            if any(base.last >= header.index and base.revision >= header.revision for base in one.bases[:1]):
                return True
            return one.lineage.settles(self.source, self.end)
        is_own = header.timeline == one.name if header.timeline else header.cluster_id == cluster_of(one.name)
        return (is_own and header.index <= one.end.entry) or one.lineage.settles(self.source, self.end)


@dataclass(frozen=True, slots=True)
class Catalog:
    location: str  # the path or URL of the destination
    timelines: list[Summary]  # the oldest first
    files: list[File]  # the oldest first
    named: str = ""  # the timeline's name, if the user gave the folder of one timeline as the location

    def choose(self, name: str = "", time: int | None = None) -> Summary:
        """Return the timeline whose name is or ends with `name`. Without a name, choose one automatically.

        time: the moment to restore, or None for the latest. Timelines that began after that moment are ignored.
        """
        if name := name.rstrip("/") or self.named:
            found = [one for one in self.timelines if one.name.endswith(name)]
            if len(found) != 1:
                raise BackupError(f"{self.location} has {len(found)} timelines named {name}:\n{table(self.timelines)}")
            return found[0]
        if not self.timelines:
            raise BackupError(f"{self.location} has no shipped log")
        if problem := self.choice_needed(time):
            raise BackupError(f"{problem}:\n{table(self.timelines)}\n{_ADVICE}")
        complete = self._complete(time)
        assert complete is not None
        return complete

    def choice_needed(self, time: int | None = None) -> str:
        """Return why the operator has to choose a timeline, or "" if one can be chosen automatically."""
        if (complete := self._complete(time)) is None:
            cause = "lacks writes that another one has, or was restored from a cluster that went on running"
            return f"each timeline in {self.location} {cause}" if self.timelines else ""
        files = [one.name for one in self.files_beyond(complete) if time is None or one.header.time_ns <= time]
        return f"the backup {files[-1]} has writes that the shipped log lacks, and --from takes it too" if files else ""

    def files_beyond(self, chosen: Summary) -> list[File]:
        return [one for one in self.files if not one.is_covered_by(chosen)]

    def _complete(self, time: int | None) -> Summary | None:
        """Return a timeline whose cluster restored or deliberately discarded every write of the other timelines.

        Return None if there is no such timeline.
        """
        begun = [one for one in self.timelines if time is None or started_at(one.name) <= time] or self.timelines[:1]
        for one in reversed(begun):
            if all(other is one or one.supersedes(other) for other in begun):
                return one
        return None

    def ends(self) -> Lineage:
        """Return where each timeline and each cluster's backup files end, which a restore leaves on purpose."""
        ends = [(one.name, one.end) for one in self.timelines] + [(one.source, one.end) for one in self.files]
        return Lineage("", dict(sorted(ends)), {one.name + one.folder: one.alive.time for one in self.timelines})


def read_catalog(location: str) -> Catalog:
    """List the timelines in a destination. `location` may also be the folder of one timeline in the destination."""
    root = Bucket(location)
    parent, _, name = root.location.rpartition("/")
    if is_name(name) and parent.rpartition("/")[2] == FOLDER:
        with suppress(Forbidden):  # the credentials may allow listing only this timeline's folder
            return replace(_catalog(split_location(parent)[0]), named=name)
    return _catalog(root)


def is_encrypted(root: Bucket, timeline: str) -> bool:
    """Whether the destination is encrypted, judging by the newest job backup and the timeline's newest base backup.

    If the timeline has no base backup yet, as after a restore, the newest timeline that has one is checked instead.
    """
    newest = [(root, name) for name, _ in job_files(root)[-1:]]
    names = sorted(timeline_names(root), key=lambda name: (name == timeline, name), reverse=True)
    for one in [*[Timeline.of(root, name) for name in names], Timeline(root)]:
        if bases := one.bases():
            newest.append((one.bucket, bases[-1].name))
            break
    return any(describe(folder, name).is_encrypted for folder, name in newest)


def _catalog(root: Bucket) -> Catalog:
    timelines = [Timeline(root), *[Timeline.of(root, name) for name in timeline_names(root)]]
    files = []
    for name, _ in job_files(root)[-_FILES_MAX:]:
        with _unless_transient():
            files += [File(root.url(name), header)] if (header := describe(root, name).header) else []
    folder = min([path.name for path in root.folder.glob(f"{IDENTITY}*[0-9]")], default="") if root.folder else ""
    return Catalog(root.location, [summary for one in timelines if (summary := _summary(one, folder))], files)


def _summary(timeline: Timeline, folder: str) -> Summary | None:
    bases, parts = timeline.bases(), timeline.parts()
    lineage, term, keys = Lineage(), 0, None
    for base in reversed(bases[-_HEADERS_MAX:]):
        with _unless_transient(), timeline.open_base(base) as archive:
            lineage, term, keys = Lineage.decode(archive.header.lineage), archive.header.term, archive.header.keys
            break
    if not bases and not parts:
        return None
    alive = timeline.heartbeat()
    if parts:
        is_newest = not bases or parts[-1].last > bases[-1].last
        keys = None if is_newest else keys
        with _unless_transient(), timeline.open_part(parts[-1]) as (header, _):
            if not header.has_heartbeats and parts[-1].last > alive.entry and alive.time > 0:
                alive = Heartbeat()  # an earlier release has taken over, so the heartbeat says nothing about the end
            if is_newest:
                term, keys = int(header.last.partition("/")[0]), header.keys
    return Summary(timeline, bases, parts, lineage, term, keys, alive, folder)


@contextmanager
def _unless_transient() -> Iterator[None]:
    """Ignore a header that cannot be read. A restore or a verification that needs the file will report the error."""
    try:
        yield
    except Transient:
        raise
    except (BackupError, ValueError):
        pass


def table(timelines: Sequence[Summary]) -> str:
    rows = [TITLES, *[[ascii(cell)[1:-1] for cell in one.columns()] for one in timelines]]
    widths = [max(len(row[column]) for row in rows) for column in range(len(TITLES))]
    return "\n".join("  " + "  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)

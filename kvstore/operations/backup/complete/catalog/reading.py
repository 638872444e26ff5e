"""Reads the catalog of a backup destination from its file names and headers. Everything here is blocking I/O.

    DESTINATION/                       the standalone backup files of jobs
    DESTINATION/log/TIMELINE/base/     the complete *base* backups of one cluster
    DESTINATION/log/TIMELINE/parts/    the log *parts*, which hold the entries after them

A *timeline* is one unbroken history of one cluster. Its *heartbeat* file says when the cluster last ran, and which
entry it had reached.

Unreadable headers are skipped. Other failures raise BackupError.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Final

from kvstore.common.paths import glob
from kvstore.operations.backup.complete.archive import Header, describe, job_files
from kvstore.operations.backup.complete.bucket import Bucket, split_location
from kvstore.operations.backup.complete.catalog.choosing import Catalog
from kvstore.operations.backup.complete.catalog.summary import BackupFile, Summary, newest_file
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.drivers import Forbidden, Transient
from kvstore.operations.backup.complete.lineage import Lineage
from kvstore.operations.backup.complete.timeline import (
    FOLDER,
    IDENTITY,
    NO_HEARTBEAT,
    Base,
    Heartbeat,
    Part,
    PartHeader,
    Timeline,
    is_name,
    timeline_names,
)

_FILES_MAX: Final = 100  # how many of the newest backup files are compared with the timelines
_HEADERS_MAX: Final = 3  # maximum number of base backups to try, newest first, when looking for a readable header


def read_catalog(location: str) -> Catalog:
    """List the timelines in a destination. `location` may also be the folder of one timeline in the destination."""
    root = Bucket(location)
    parent, _, name = root.location.rpartition("/")
    _, _, parent_name = parent.rpartition("/")
    is_timeline_folder = is_name(name) and parent_name == FOLDER  # DESTINATION/log/TIMELINE
    if is_timeline_folder:
        with suppress(Forbidden):  # the credentials may allow listing only this timeline's folder
            destination, _ = split_location(parent)
            catalog = _read_destination(destination)
            return replace(catalog, named=name)  # `named` is the timeline that the user has asked for
    return _read_destination(root)


def is_encrypted(root: Bucket, timeline: str) -> bool:
    """Whether the destination is encrypted, judging by the newest job backup and the timeline's newest base backup.

    If the timeline has no base backup yet, as after a restore, the newest timeline that has one is checked instead.
    """
    files_to_check: list[tuple[Bucket, str]] = []
    job_backups = job_files(root)
    if job_backups:
        files_to_check.append((root, job_backups[-1].name))
    base = _newest_base(root, preferred_timeline=timeline)
    if base is not None:
        files_to_check.append(base)
    return any(describe(folder, name).is_encrypted for folder, name in files_to_check)


def _newest_base(root: Bucket, preferred_timeline: str) -> tuple[Bucket, str] | None:
    """Return the folder and the name of the newest base backup in the first timeline that has any."""
    names = sorted(timeline_names(root), reverse=True)  # the newest first
    if preferred_timeline in names:
        names.remove(preferred_timeline)
        names.insert(0, preferred_timeline)
    timelines = [Timeline.of(root, name) for name in names]
    timelines.append(Timeline(root))  # the destination may itself be the folder of a timeline

    for timeline in timelines:
        bases = timeline.bases()
        if bases:
            return timeline.bucket, bases[-1].name
    return None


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


def _backup_files(root: Bucket) -> list[BackupFile]:
    files = []
    for name, _ in job_files(root)[-_FILES_MAX:]:
        with _ignoring_unreadable():
            header = describe(root, name).header
            if header is not None:
                files.append(BackupFile(root.url(name), header))
    return files


def _first_identity(root: Bucket) -> str:
    """Return the name of the oldest file that identifies the folder (identity.py), or "". Object stores have none."""
    if root.folder is None:
        return ""
    identities = [path.name for path in glob(root.folder, f"{IDENTITY}*[0-9]")]
    return min(identities, default="")


def _read_summary(timeline: Timeline, identity: str) -> Summary | None:
    """Describe a timeline by the headers of its newest files. Returns None if it has no files."""
    bases = timeline.bases()
    parts = timeline.parts()
    if not bases and not parts:
        return None

    base_header = _newest_base_header(timeline, bases)
    heartbeat = timeline.heartbeat()
    part_header = _part_header(timeline, parts[-1]) if parts else None
    if part_header and _is_heartbeat_abandoned(heartbeat, parts[-1], part_header):
        heartbeat = Heartbeat()  # it is unknown when the cluster last ran

    lineage = Lineage.decode(base_header.lineage) if base_header else Lineage()
    ends_with_base = isinstance(newest_file(bases, parts), Base)
    term, key_count = _term_and_key_count(base_header, part_header, ends_with_base)
    return Summary(timeline, bases, parts, lineage, term, key_count, heartbeat, identity)


def _term_and_key_count(base: Header | None, part: PartHeader | None, ends_with_base: bool) -> tuple[int, int | None]:
    """Return the Raft term and the number of keys at a timeline's end. If unknown, they are 0 and None."""
    if part and not ends_with_base:
        with _ignoring_unreadable():
            return part.last_term(), part.keys
    if not base:
        return 0, None
    if ends_with_base:
        return base.term, base.keys
    return base.term, None  # the log after the base backup has outdated its count


def _newest_base_header(timeline: Timeline, bases: list[Base]) -> Header | None:
    for base in reversed(bases[-_HEADERS_MAX:]):
        with _ignoring_unreadable(), timeline.open_base(base) as archive:
            return archive.header
    return None


def _part_header(timeline: Timeline, part: Part) -> PartHeader | None:
    with _ignoring_unreadable(), timeline.open_part(part) as (header, _):
        return header
    return None


def _is_heartbeat_abandoned(heartbeat: Heartbeat, part: Part, header: PartHeader) -> bool:
    """Whether a release that writes no heartbeats has shipped this part after the heartbeat was written."""
    is_after_heartbeat = heartbeat.time > NO_HEARTBEAT and part.last > heartbeat.entry
    return is_after_heartbeat and not header.has_heartbeats


@contextmanager
def _ignoring_unreadable() -> Iterator[None]:
    """Ignore a header that cannot be read. A restore or a verification that needs the file will report the error."""
    try:
        yield
    except Transient:
        raise
    except BackupError, ValueError:
        pass

"""Reads the marks that `kvctl backup verify` leaves for corrupt files, and deletes those whose files are gone.

A mark is a file named log/corrupt-PATH, with "_" for each "/". A destination has two kinds of files that can be marked:

    file         its mark                 what it is
    log/T/NAME   log/corrupt-log_T_NAME   a file of the timeline T, which is one cluster's shipped log
    NAME         log/corrupt-NAME         a complete backup that the scheduled backup job has written

`kvctl backup verify --delete-corrupt` keeps the files that a cluster's newest state needs, until a new base backup or a
restore has replaced them.
"""

from contextlib import suppress
from typing import NamedTuple

from kvstore.operations.backup.complete.archive import job_files
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.drivers import Forbidden
from kvstore.operations.backup.complete.timeline import FOLDER, Base, Part, Timeline, corruption_mark


class MarkedFiles(NamedTuple):
    """The names of existing files that are marked as corrupt."""

    of_timeline: set[str]
    of_backup_job: set[str]


def sweep_marks(root: Bucket, timeline: Timeline) -> MarkedFiles:
    """Delete the marks of vanished files, and return the other marked files. Ignores other timelines. Blocks."""
    marks = _list_marks(root)
    timeline_marks = {mark for mark in marks if mark.startswith(_mark_prefix(timeline))}
    job_marks = {mark for mark in marks if not _is_of_any_timeline(mark)}

    file_by_mark: dict[str, str] = {}
    if timeline_marks:  # usually nothing is marked, and the listings are saved
        file_by_mark.update(_timeline_files_by_mark(timeline))
    if job_marks:
        file_by_mark.update(_job_files_by_mark(root))

    # Pruning or a lifecycle rule has deleted the files of these marks.
    orphans = (timeline_marks | job_marks) - file_by_mark.keys()
    _delete_if_permitted(root, orphans)
    return MarkedFiles(
        of_timeline={file_by_mark[mark] for mark in timeline_marks - orphans},
        of_backup_job={file_by_mark[mark] for mark in job_marks - orphans},
    )


def _list_marks(root: Bucket) -> list[str]:
    any_mark_prefix = corruption_mark("")
    return [name for name, _ in root.list(FOLDER) if name.startswith(any_mark_prefix)]


def _mark_prefix(timeline: Timeline) -> str:
    return corruption_mark(f"{FOLDER}/{timeline.name}/")


def _is_of_any_timeline(mark: str) -> bool:
    return mark.startswith(corruption_mark(f"{FOLDER}/"))


def _timeline_files_by_mark(timeline: Timeline) -> dict[str, str]:
    """Return the names of all files of the timeline, by the mark that each would have."""
    prefix = _mark_prefix(timeline)
    files: list[Base | Part] = [*timeline.bases(), *timeline.parts()]
    return {prefix + file.name.replace("/", "_"): file.name for file in files}


def _job_files_by_mark(root: Bucket) -> dict[str, str]:
    return {corruption_mark(name): name for name, _ in job_files(root)}


def _delete_if_permitted(root: Bucket, marks: set[str]) -> None:
    for mark in sorted(marks):
        with suppress(Forbidden):
            root.delete(mark)

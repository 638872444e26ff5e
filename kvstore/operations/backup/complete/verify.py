"""Reads every file of a backup destination, and reports what can be restored. Everything here blocks.

A destination has standalone backup files and *timelines*. A timeline is the shipped log of one cluster: complete *base*
backups, log *parts* with the entries after them, and a heartbeat (`alive`) with the cluster's newest entry. The field
`last` of a base or a part is the index of its last entry. A *span* is a period in which any moment can be restored.

Call `Verifier.backup_file` for each file and `Verifier.timeline` for each timeline, and then `Verifier.publish`.

The loss of parts that are newer than the last heartbeat cannot be noticed.
"""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from typing import Final, final

from kvstore.common.times import shown_ns
from kvstore.operations.backup.complete.archive import Listed, OnProgress, job_files
from kvstore.operations.backup.complete.bucket import DOWNLOADS, Bucket
from kvstore.operations.backup.complete.catalog import Catalog, Summary
from kvstore.operations.backup.complete.corruption_marks import update_marks
from kvstore.operations.backup.complete.file_checker import FileChecker, Findings
from kvstore.operations.backup.complete.timeline import FOLDER, Base, Part, PartHeader, Span, spans

__all__ = ["Findings", "Verifier"]

SHIPPING_SECONDS: Final = 10  # how long to wait for entries that a running cluster is about to ship
_BATCH: Final = 256  # log parts to read per batch; after an error or Ctrl-C, only the current batch finishes


@final
class Verifier:
    """Verifies backups. Corrupt files are listed in `findings`; a failure of the object store raises BucketError."""

    def __init__(self, keys: Sequence[bytes], *, is_deep: bool, on_progress: OnProgress) -> None:
        """is_deep: whether to unpack each backup and read its rows. on_progress gets the size of each file."""
        self._checker = FileChecker(keys, is_deep=is_deep, on_progress=on_progress)
        self.findings = self._checker.findings
        # If a timeline's newest state cannot be restored, its files are *protected*: even corrupt ones are not deleted,
        # since they may be the only copy of that state.
        self._protected_paths: set[str] = set()

    def backup_file(self, bucket: Bucket, listed: Listed) -> None:
        """Verify a standalone backup file."""
        is_etcd_snapshot = listed.header is None and not listed.problem  # readable, but without our header
        if is_etcd_snapshot:
            url = bucket.url(listed.name)
            self.findings.warn_once(f"{url} is a snapshot in etcd's format, which `kvctl snapshot status` checks")
        else:
            read = partial(self._checker.read_backup_file, bucket, listed.name)
            self._checker.check(read, listed.name, listed.size)

    def timeline(self, catalog: Catalog, summary: Summary, wait_seconds: int = SHIPPING_SECONDS) -> list[Span]:
        """Verify the files of a timeline, and return the spans that the intact files can restore."""
        bases = list(self._verify_bases(summary))
        parts = list(self._verify_parts(summary))
        intact_spans = spans(bases, parts)
        location = summary.timeline.bucket.location
        for before, after in pairwise(intact_spans):
            self.findings.warn_once(
                f"{location} cannot restore {shown_ns(before.end.time)} to {shown_ns(after.base.time)}"
            )

        # The cluster of a superseded timeline has been replaced, so there are no further entries to wait for.
        is_superseded = any(other.supersedes(summary) for other in catalog.timelines)
        problem = _problem_at_end(summary, intact_spans, 0 if is_superseded else wait_seconds)
        if not problem:
            return intact_spans
        if is_superseded:
            # This is only a warning, because no member could repair a superseded timeline, and restoring the newest
            # state does not need that timeline.
            self.findings.warn_once(problem)
        else:
            self.findings.problems.append(problem)
            self._protected_paths.update(_paths_of(summary))
        return intact_spans

    def publish(self, catalog: Catalog, *, deletes: bool) -> None:
        """Mark the corrupt files in the destination, where members find them, and remove the marks that are outdated.

        deletes: whether to delete the corrupt files instead, unless they are protected.
        """
        root = Bucket(catalog.location)
        only_timeline = catalog.named  # set if the user has asked for one timeline only
        timelines = _markable_timelines(catalog.timelines, only_timeline)
        paths: list[str] = []
        if only_timeline:
            folder = f"{FOLDER}/{only_timeline}"
        else:
            folder = ""  # the whole destination
            paths += [file.name for file in job_files(root)]
        for summary in timelines:
            paths += _paths_of(summary)

        if deletes:
            deleted = self._delete_corrupt(root, paths)
            paths = [path for path in paths if path not in deleted]
        if timelines:  # marks lie in the folder of the shipped log, so a destination without one gets none
            update_marks(root, folder, paths, self._checker)

    def _delete_corrupt(self, root: Bucket, paths: list[str]) -> set[str]:
        """Delete the corrupt files among `paths` that are not protected, and return their paths."""
        deletable = set(paths) - self._protected_paths
        corrupt = self._checker.corrupt.keys() & deletable
        for path in corrupt:
            root.delete(path)
            self._checker.report_deleted(path)
        return corrupt

    def _verify_bases(self, summary: Summary) -> Iterator[Base]:
        """Read the base backups, and yield those that are intact."""
        for base in summary.bases:
            read = partial(self._checker.read_base, summary.timeline, base)
            header = self._checker.check(read, _path_in_destination(summary, base), base.size)
            if header is not None:
                yield base

    def _verify_parts(self, summary: Summary) -> Iterator[Part]:
        """Yield the parts that are intact and continue the part before them."""
        header_by_last_index: dict[int, PartHeader] = {}
        for part, header in self._readable_parts(summary):
            if _continues(header, header_by_last_index.get(part.first - 1)):
                header_by_last_index[part.last] = header
                yield part
            else:
                problem = f"{summary.timeline.bucket.url(part.name)} does not continue the part before it"
                self._checker.report_corrupt(_path_in_destination(summary, part), problem)

    def _readable_parts(self, summary: Summary) -> Iterator[tuple[Part, PartHeader]]:
        """Read the parts in parallel, and yield the readable ones in order."""
        with ThreadPoolExecutor(DOWNLOADS) as pool:
            for start in range(0, len(summary.parts), _BATCH):
                batch = summary.parts[start : start + _BATCH]
                reads = [pool.submit(self._checker.read_part, summary.timeline, part) for part in batch]
                for part, read in zip(batch, reads, strict=True):
                    header = self._checker.check(read.result, _path_in_destination(summary, part), part.size)
                    if header is not None:
                        yield part, header


def _continues(header: PartHeader, predecessor: PartHeader | None) -> bool:
    """Whether two adjacent parts may come from the same history.

    A header has fingerprints of the part's last entry (`last`) and of the entry before its first (`previous`).
    """
    if predecessor is None or not header.previous:
        return True  # there is nothing to compare
    return header.previous == predecessor.last


def _problem_at_end(summary: Summary, intact_spans: list[Span], wait_seconds: int) -> str:
    """Return why the timeline's newest state cannot be restored, or "" if it can."""
    location = summary.timeline.bucket.location
    if not intact_spans:
        return f"{location} has no intact base backup, so nothing can be restored from it"

    end = intact_spans[-1].end
    if end.last < summary.newest.last:
        return f"{location} cannot restore entry {end.last + 1}, nor the writes after {shown_ns(end.time)}"
    if not _wait_for_heartbeat_entry(summary, wait_seconds):
        return (
            f"{location} ends at {shown_ns(end.time)}, and lacks at least "
            f"{summary.alive.entry - end.last} entries that the cluster had at {shown_ns(summary.alive.time)}"
        )
    return ""


def _wait_for_heartbeat_entry(summary: Summary, seconds: int) -> bool:
    """Whether the log has the entry that the heartbeat names, or gets it within `seconds`."""
    heartbeat = summary.alive
    if summary.newest.last >= heartbeat.entry:
        return True
    for _ in range(seconds):
        time.sleep(1)
        listed_spans = spans(summary.timeline.bases(), summary.timeline.parts())
        if listed_spans and listed_spans[-1].end.last >= heartbeat.entry:
            return True
    return False


def _markable_timelines(timelines: list[Summary], only_timeline: str) -> list[Summary]:
    if only_timeline:
        return [summary for summary in timelines if summary.timeline.name == only_timeline]
    # A timeline without a name lies outside of FOLDER, where members neither ship nor look for marks.
    return [summary for summary in timelines if summary.timeline.name]


def _paths_of(summary: Summary) -> list[str]:
    files: list[Base | Part] = [*summary.bases, *summary.parts]
    return [_path_in_destination(summary, file) for file in files]


def _path_in_destination(summary: Summary, file: Base | Part) -> str:
    return f"{FOLDER}/{summary.timeline.name}/{file.name}"

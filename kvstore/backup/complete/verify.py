"""Reads every file of a backup destination, and reports what can be restored. Everything here blocks.

A destination has standalone backup files and *timelines*. A timeline is the shipped log of one cluster: complete *base*
backups, log *parts* with the entries after them, and a heartbeat (`alive`) with the cluster's newest entry. The field
`last` of a base or a part is the index of its last entry.

A *mark* is a small file that tells the members that a file is corrupt.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Final, TypeVar, final

from kvstore.backup.complete.archive import Archive, Header, Listed, OnProgress, job_files
from kvstore.backup.complete.bucket import DOWNLOADS, Bucket
from kvstore.backup.complete.catalog import Catalog, Summary
from kvstore.backup.complete.codec import BackupError, Corrupt, Decoder
from kvstore.backup.complete.drivers import Missing, is_fault_of_file
from kvstore.backup.complete.timeline import FOLDER, Base, Part, PartHeader, Span, body_of, corruption_mark, spans
from kvstore.common.times import shown_ns

T = TypeVar("T")

SHIPPING_SECONDS: Final = 10  # how long to wait for entries that a running cluster is about to ship
_PLAIN_MARK: Final = b""
# The content of a mark from a deep verification, which reads every row. Only a deep verification may remove that mark.
_DEEP_MARK: Final = b"deep"
_BATCH: Final = 256  # log parts to read per batch; after an error or Ctrl-C, only the current batch finishes


@dataclass(slots=True)
class Findings:
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    files: int = 0  # the number of files that were read and are intact


@final
class Verifier:
    """Verifies backups. Corrupt files are listed in `findings`; a failure of the object store raises BucketError."""

    def __init__(self, keys: Sequence[bytes], *, is_deep: bool, on_progress: OnProgress) -> None:
        """is_deep: whether to unpack each backup and read its rows. on_progress gets the size of each file."""
        self.findings = Findings()
        self._keys = keys
        self._is_deep = is_deep
        self._on_progress = on_progress
        self._problem_by_corrupt_path: dict[str, str] = {}
        self._corrupt_but_needed: set[str] = set()  # corrupt files that no later base backup or timeline has replaced
        self._readable_paths: set[str] = set()  # the files that were read without a problem
        self._has_read_rows = is_deep  # false once a file could not be decoded for lack of a key

    def backup_file(self, bucket: Bucket, listed: Listed) -> None:
        """Verify a standalone backup file."""

        def read() -> Header:
            with bucket.open(listed.name) as file:
                return self._read_archive(Archive(file, bucket.url(listed.name), self._keys))

        if listed.header is None and not listed.problem:
            self._warn(
                f"{bucket.url(listed.name)} is a snapshot in etcd's format, which `kvctl snapshot status` checks"
            )
        else:
            self._read_and_record(read, listed.name, listed.size)

    def timeline(self, catalog: Catalog, summary: Summary, wait_seconds: int = SHIPPING_SECONDS) -> list[Span]:
        """Verify the files of a timeline, and return the periods that the intact files can restore."""
        corrupt_before = set(self._problem_by_corrupt_path)
        bases = list(self._verify_bases(summary))
        parts = list(self._verify_parts(summary))
        periods = spans(bases, parts)
        location = summary.timeline.bucket.location
        for before, after in pairwise(periods):
            self._warn(f"{location} cannot restore {shown_ns(before.end.time)} to {shown_ns(after.base.time)}")

        # The cluster of a superseded timeline has been replaced, so there are no further entries to wait for.
        is_superseded = any(other.supersedes(summary) for other in catalog.timelines)
        problem = _problem_at_end(summary, periods, 0 if is_superseded else wait_seconds)
        if not problem:
            return periods
        if is_superseded:
            # This is only a warning, because no member could repair a superseded timeline, and restoring the newest
            # state does not need that timeline.
            self._warn(problem)
        else:
            self.findings.problems.append(problem)
            self._corrupt_but_needed |= self._problem_by_corrupt_path.keys() - corrupt_before
        return periods

    def publish(self, catalog: Catalog, *, deletes: bool) -> None:
        """Mark the corrupt files in the destination, where members find them, and remove the marks that are outdated.

        deletes: whether to delete the corrupt files instead, except while a cluster's newest state depends on them.
        """
        root = Bucket(catalog.location)
        timelines = [summary for summary in catalog.timelines if summary.timeline.name]
        paths: list[str] = []
        if catalog.named:  # the user has asked for one timeline only
            timelines = [summary for summary in timelines if summary.name == catalog.named]
        else:
            paths += [file.name for file in job_files(root)]
        for summary in timelines:
            paths += [_path_in_destination(summary, base) for base in summary.bases]
            paths += [_path_in_destination(summary, part) for part in summary.parts]

        if deletes:
            self._delete_corrupt(root, paths)
        if timelines:
            folder = f"{FOLDER}/{catalog.named}" if catalog.named else ""
            self._update_marks(root, folder, paths)

    def _delete_corrupt(self, root: Bucket, paths: list[str]) -> None:
        """Delete the corrupt files among `paths` that are not needed, and remove them from that list."""
        deletable = set(paths) - self._corrupt_but_needed
        for path in self._problem_by_corrupt_path.keys() & deletable:
            root.delete(path)
            paths.remove(path)
            problem = self._problem_by_corrupt_path[path]
            self.findings.problems.remove(problem)
            cause, _, _ = problem.partition("; ")  # drops the advice that follows the cause
            self._warn(f"deleted, because {cause}")

    def _update_marks(self, root: Bucket, folder: str, paths: list[str]) -> None:
        """Update the corruption marks for a folder of the destination, whose files are `paths`."""
        path_by_mark = {corruption_mark(path): path for path in paths}
        prefix = corruption_mark(folder)
        mark_sizes = {name: size for name, size in root.list(FOLDER) if name.startswith(prefix)}

        content = _DEEP_MARK if self._is_deep else _PLAIN_MARK
        for mark, path in path_by_mark.items():
            if path in self._problem_by_corrupt_path and mark not in mark_sizes:
                root.put(mark, content)

        for mark, size in mark_sizes.items():
            is_file_gone = mark not in path_by_mark
            if is_file_gone or self._refutes_mark(path_by_mark[mark], is_deep_mark=size > len(_PLAIN_MARK)):
                root.delete(mark)

    def _refutes_mark(self, path: str, *, is_deep_mark: bool) -> bool:
        """Whether this verification has shown that a file which is marked as corrupt is intact."""
        if is_deep_mark and not self._has_read_rows:
            return False  # corrupt rows show only if the rows are read
        return path in self._readable_paths and path not in self._problem_by_corrupt_path

    def _verify_bases(self, summary: Summary) -> Iterator[Base]:
        """Read the base backups, and yield those that are intact."""
        for base in summary.bases:
            read = partial(self._read_base, summary, base)
            header = self._read_and_record(read, _path_in_destination(summary, base), base.size)
            if header is not None:
                yield base

    def _verify_parts(self, summary: Summary) -> Iterator[Part]:
        """Read the parts in parallel, and yield those that are intact and continue the part before them.

        A part's header has fingerprints of its last entry and of the entry before its first. If two parts disagree
        about an entry, they come from different histories. An unknown fingerprint is empty, and is not compared.
        """
        fingerprints: dict[int, str] = {}  # by log index
        with ThreadPoolExecutor(DOWNLOADS) as pool:
            for start in range(0, len(summary.parts), _BATCH):
                batch = summary.parts[start : start + _BATCH]
                reads = [pool.submit(self._read_part, summary, part) for part in batch]
                for part, read in zip(batch, reads, strict=True):
                    header = self._read_and_record(read.result, _path_in_destination(summary, part), part.size)
                    if header is None:
                        continue

                    expected = fingerprints.get(part.first - 1, header.previous)
                    if header.previous and header.previous != expected:
                        self._report_divergence(summary, part)
                        continue
                    fingerprints[part.last] = header.last
                    yield part

    def _report_divergence(self, summary: Summary, part: Part) -> None:
        path = _path_in_destination(summary, part)
        url = summary.timeline.bucket.url(part.name)
        self._problem_by_corrupt_path.setdefault(path, f"{url} does not continue the part before it")
        self.findings.problems.append(self._problem_by_corrupt_path[path])

    def _read_and_record(self, read: Callable[[], T], path: str, size: int) -> T | None:
        """Read a file and record the outcome. Returns the result of `read`, or None if the file cannot be used."""
        self._on_progress(size)
        try:
            result = read()
        except Missing:  # the file was pruned meanwhile; any resulting gap in the log is reported
            return None
        except BackupError as error:
            if not is_fault_of_file(error):
                raise
            self.findings.problems.append(str(error))
            if isinstance(error, Corrupt):
                self._problem_by_corrupt_path[path] = str(error)
            return None
        self.findings.files += 1
        self._readable_paths.add(path)
        return result

    def _read_base(self, summary: Summary, base: Base) -> Header:
        with summary.timeline.open_base(base, self._keys) as archive:
            return self._read_archive(archive)

    def _read_archive(self, archive: Archive) -> Header:
        """Verify a backup and return its header. Raises BackupError."""
        self._warn_if_plaintext(archive.decoder)
        if self._lacks_key(archive.decoder):
            self._verify_checksums_only(archive.decoder)
        elif self._is_deep:
            archive.verify_rows()
        else:
            archive.verify()
        return archive.header

    def _read_part(self, summary: Summary, part: Part) -> PartHeader:
        with summary.timeline.open_part(part, self._keys) as (header, decoder):
            if summary.timeline.name and summary.timeline.name != header.timeline:
                raise BackupError(f"{decoder.name} belongs to timeline {header.timeline}")
            self._warn_if_plaintext(decoder)
            if self._lacks_key(decoder):
                self._verify_checksums_only(decoder)
            else:
                body_of(part, decoder)  # raises if the body is corrupt
            return header

    def _warn_if_plaintext(self, decoder: Decoder) -> None:
        if self._keys and not decoder.is_encrypted:
            self._warn("some files are not encrypted, so the key does not prove who wrote them")

    def _lacks_key(self, decoder: Decoder) -> bool:
        return decoder.is_encrypted and not self._keys

    def _verify_checksums_only(self, decoder: Decoder) -> None:
        self._warn("without --key-file, only the checksums of encrypted files were verified")
        self._has_read_rows = False
        for _ in decoder.blocks():  # reading a block verifies its checksum
            pass

    def _warn(self, text: str) -> None:
        if text not in self.findings.warnings:
            self.findings.warnings.append(text)


def _problem_at_end(summary: Summary, periods: list[Span], wait_seconds: int) -> str:
    """Return why the timeline's newest state cannot be restored, or "" if it can."""
    location = summary.timeline.bucket.location
    if not periods:
        return f"{location} has no intact base backup, so nothing can be restored from it"

    end = periods[-1].end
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
    if summary.newest.last >= summary.alive.entry:
        return True
    for _ in range(seconds):
        time.sleep(1)
        periods = spans(summary.timeline.bases(), summary.timeline.parts())
        if periods and periods[-1].end.last >= summary.alive.entry:
            return True
    return False


def _path_in_destination(summary: Summary, file: Base | Part) -> str:
    return f"{FOLDER}/{summary.timeline.name}/{file.name}"

"""Reads every file of a backup destination, and reports what can be restored. Everything here blocks."""

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Final, TypeVar, final

from kvstore.backup.complete.archive import Archive, Listed, OnProgress, job_files
from kvstore.backup.complete.bucket import DOWNLOADS, Bucket
from kvstore.backup.complete.catalog import Catalog, Summary
from kvstore.backup.complete.codec import BackupError, Corrupt, Decoder
from kvstore.backup.complete.drivers import Missing, is_fault_of_file
from kvstore.backup.complete.timeline import FOLDER, Base, Part, PartHeader, Span, body_of, corruption_mark, spans
from kvstore.common.times import shown_ns

T = TypeVar("T")

SHIPPING_SECONDS: Final = 10  # how long to wait for entries that a running cluster is about to ship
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
        self._corrupt: dict[str, str] = {}  # the problem of each corrupt file, by its path in the destination
        self._needed: set[str] = set()  # those of them that no later base backup or timeline has replaced
        self._intact: set[str] = set()  # the files that were read without a problem
        self._has_read_rows = is_deep  # false once a file could not be decoded for lack of a key

    def backup_file(self, bucket: Bucket, listed: Listed) -> None:
        def read() -> bool:
            with bucket.open(listed.name) as file:
                return self._read_archive(Archive(file, bucket.url(listed.name), self._keys))

        if listed.header is None and not listed.problem:
            self._warn(
                f"{bucket.url(listed.name)} is a snapshot in etcd's format, which `kvctl snapshot status` checks"
            )
        else:
            self._checked(read, listed.name, listed.size)

    def timeline(self, catalog: Catalog, summary: Summary, wait_seconds: int = SHIPPING_SECONDS) -> list[Span]:
        """Verify the files of a timeline, and return the periods that the intact files can restore."""
        earlier = set(self._corrupt)
        bases = [
            base
            for base in summary.bases
            if self._checked(partial(self._read_base, summary, base), _path(summary, base), base.size)
        ]
        parts = list(self._intact_parts(summary))
        found, where = spans(bases, parts), summary.timeline.bucket.location
        for before, after in pairwise(found):
            self._warn(f"{where} cannot restore {shown_ns(before.end.time)} to {shown_ns(after.base.time)}")
        is_superseded = any(one.supersedes(summary) for one in catalog.timelines)
        if not found:
            problem = f"{where} has no intact base backup, so nothing can be restored from it"
        elif found[-1].end.last < summary.newest.last:
            until, entry = shown_ns(found[-1].end.time), found[-1].end.last + 1
            problem = f"{where} cannot restore entry {entry}, nor the writes after {until}"
        elif not _reaches_heartbeat(summary, 0 if is_superseded else wait_seconds):
            problem = (
                f"{where} ends at {shown_ns(found[-1].end.time)}, and lacks at least "
                f"{summary.alive.entry - found[-1].end.last} entries that the cluster had at "
                f"{shown_ns(summary.alive.time)}"
            )
        else:
            return found
        if is_superseded:
            self._warn(problem)  # no member could repair it, and the newest state does not depend on it
        else:
            self.findings.problems.append(problem)
            self._needed |= self._corrupt.keys() - earlier
        return found

    def publish(self, catalog: Catalog, *, deletes: bool) -> None:
        """Mark the corrupt files in the destination, where members find them, and remove the marks that are outdated.

        deletes: whether to delete the corrupt files instead, except while a cluster's newest state depends on them.
        """
        root = Bucket(catalog.location)
        timelines = [one for one in catalog.timelines if one.timeline.name and catalog.named in ("", one.name)]
        files = [] if catalog.named else [name for name, _ in job_files(root)]
        files += [_path(one, file) for one in timelines for kind in (one.bases, one.parts) for file in kind]
        for path in self._corrupt.keys() & set(files) - self._needed if deletes else ():
            root.delete(path)
            files.remove(path)
            self.findings.problems.remove(problem := self._corrupt[path])
            self._warn(f"deleted, because {problem.partition('; ')[0]}")
        if not timelines:
            return
        present = {corruption_mark(path): path for path in files}
        start = corruption_mark(f"{FOLDER}/{catalog.named}" if catalog.named else "")
        marks = {name: size for name, size in root.list(FOLDER) if name.startswith(start)}
        for name in [name for name, path in present.items() if path in self._corrupt and name not in marks]:
            root.put(name, b"deep" * self._is_deep)
        intact = self._intact - self._corrupt.keys()
        for name, is_deep in marks.items():  # only --deep can tell that what it has found is gone
            if name not in present or (present[name] in intact and (self._has_read_rows or not is_deep)):
                root.delete(name)

    def _intact_parts(self, summary: Summary) -> Iterator[Part]:
        fingerprints: dict[int, str] = {}
        with ThreadPoolExecutor(DOWNLOADS) as pool:
            for start in range(0, len(summary.parts), _BATCH):
                batch = summary.parts[start : start + _BATCH]
                for part, read in [(part, pool.submit(self._read_part, summary, part)) for part in batch]:
                    if (header := self._checked(read.result, _path(summary, part), part.size)) is None:
                        continue
                    if header.previous and fingerprints.get(part.first - 1, header.previous) != header.previous:
                        problem = f"{summary.timeline.bucket.url(part.name)} does not continue the part before it"
                        self.findings.problems.append(self._corrupt.setdefault(_path(summary, part), problem))
                        continue
                    fingerprints[part.last] = header.last
                    yield part

    def _checked(self, read: Callable[[], T], path: str, size: int) -> T | None:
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
                self._corrupt[path] = str(error)
            return None
        self.findings.files += 1
        self._intact.add(path)
        return result

    def _read_base(self, summary: Summary, base: Base) -> bool:
        with summary.timeline.open_base(base, self._keys) as archive:
            return self._read_archive(archive)

    def _read_archive(self, archive: Archive) -> bool:
        if self._can_decode(archive.decoder):
            archive.verify_rows() if self._is_deep else archive.verify()
        return True

    def _read_part(self, summary: Summary, part: Part) -> PartHeader:
        with summary.timeline.open_part(part, self._keys) as (header, decoder):
            if summary.timeline.name not in ("", header.timeline):
                raise BackupError(f"{decoder.name} belongs to timeline {header.timeline}")
            if self._can_decode(decoder):
                body_of(part, decoder)
            return header

    def _can_decode(self, decoder: Decoder) -> bool:
        """Whether the body can be decoded. If it is encrypted and there is no key, verify only its checksums."""
        if self._keys and not decoder.is_encrypted:
            self._warn("some files are not encrypted, so the key does not prove who wrote them")
        if self._keys or not decoder.is_encrypted:
            return True
        self._warn("without --key-file, only the checksums of encrypted files were verified")
        self._has_read_rows = False
        for _ in decoder.blocks():
            pass
        return False

    def _warn(self, text: str) -> None:
        if text not in self.findings.warnings:
            self.findings.warnings.append(text)


def _reaches_heartbeat(summary: Summary, seconds: int) -> bool:
    """Whether the log has the entry that the heartbeat names, or gets it within `seconds`."""
    if summary.newest.last >= summary.alive.entry:
        return True
    for _ in range(seconds):
        time.sleep(1)
        found = spans(summary.timeline.bases(), summary.timeline.parts())
        if found and found[-1].end.last >= summary.alive.entry:
            return True
    return False


def _path(summary: Summary, file: Base | Part) -> str:
    return f"{FOLDER}/{summary.timeline.name}/{file.name}"

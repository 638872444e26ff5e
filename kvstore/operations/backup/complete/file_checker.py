"""Reads single files of a backup destination to their end, and records which are intact. Everything here blocks.

How much is checked depends on the options:

    an encrypted file, but no key    only the checksums
    by default                       the file is also decrypted and decompressed
    deep                             a backup is also unpacked, and all its rows are read
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import final

from kvstore.operations.backup.complete.archive import Archive, Header, OnProgress
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.codec import BackupError, Corrupt, Decoder
from kvstore.operations.backup.complete.drivers import Missing, is_fault_of_file
from kvstore.operations.backup.complete.timeline import Base, Part, PartHeader, Timeline, body_of


@dataclass(slots=True)
class Findings:
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    files: int = 0  # the number of files that were read and are intact

    def warn_once(self, text: str) -> None:
        if text not in self.warnings:
            self.warnings.append(text)


@final
class FileChecker:
    """The `read_*` methods raise BackupError and may run in any thread. Pass them to `check` to record the outcome."""

    def __init__(self, keys: Sequence[bytes], *, is_deep: bool, on_progress: OnProgress) -> None:
        self._keys = keys
        self.is_deep = is_deep
        self._on_progress = on_progress

        self.findings = Findings()
        self.corrupt: dict[str, str] = {}  # maps the path of each corrupt file to its problem
        self._readable_paths: set[str] = set()
        self.has_lacked_key = False  # whether only the checksums of some file were verified

    def check[T](self, read: Callable[[], T], path: str, size: int) -> T | None:
        """Read a file and record the outcome. Returns the result of `read`, or None if the file cannot be used."""
        self._on_progress(size)
        try:
            result = read()
        except Missing:  # the file was pruned meanwhile; any resulting gap in the log is reported
            return None
        except BackupError as error:
            if not is_fault_of_file(error):
                raise
            if isinstance(error, Corrupt):
                self.report_corrupt(path, str(error))
            else:
                self.findings.problems.append(str(error))
            return None
        self.findings.files += 1
        self._readable_paths.add(path)
        return result

    def report_corrupt(self, path: str, problem: str) -> None:
        self.corrupt[path] = problem
        self.findings.problems.append(problem)

    def report_deleted(self, path: str) -> None:
        """Turn the problem of a corrupt file into a warning."""
        problem = self.corrupt[path]
        self.findings.problems.remove(problem)
        cause, _, _ = problem.partition("; ")  # drops the advice that follows the cause
        self.findings.warn_once(f"deleted, because {cause}")

    def is_intact(self, path: str) -> bool:
        return path in self._readable_paths and path not in self.corrupt

    def read_backup_file(self, bucket: Bucket, name: str) -> Header:
        with bucket.open(name) as file:
            return self._read_archive(Archive(file, bucket.url(name), self._keys))

    def read_base(self, timeline: Timeline, base: Base) -> Header:
        with timeline.open_base(base, self._keys) as archive:
            return self._read_archive(archive)

    def read_part(self, timeline: Timeline, part: Part) -> PartHeader:
        with timeline.open_part(part, self._keys) as (header, decoder):
            if timeline.name and timeline.name != header.timeline:
                raise BackupError(f"{decoder.name} belongs to timeline {header.timeline}")
            self._warn_if_plaintext(decoder)
            if self._lacks_key(decoder):
                self._verify_checksums_only(decoder)
            else:
                body_of(part, decoder)  # raises if the body is corrupt
            return header

    def _read_archive(self, archive: Archive) -> Header:
        """Verify a backup and return its header. Raises BackupError."""
        self._warn_if_plaintext(archive.decoder)
        if self._lacks_key(archive.decoder):
            self._verify_checksums_only(archive.decoder)
        elif self.is_deep:
            archive.verify_rows()
        else:
            archive.verify()
        return archive.header

    def _warn_if_plaintext(self, decoder: Decoder) -> None:
        if self._keys and not decoder.is_encrypted:
            self.findings.warn_once("some files are not encrypted, so the key does not prove who wrote them")

    def _lacks_key(self, decoder: Decoder) -> bool:
        return decoder.is_encrypted and not self._keys

    def _verify_checksums_only(self, decoder: Decoder) -> None:
        self.findings.warn_once("without --key-file, only the checksums of encrypted files were verified")
        self.has_lacked_key = True
        for _ in decoder.blocks():  # reading a block verifies its checksum
            pass

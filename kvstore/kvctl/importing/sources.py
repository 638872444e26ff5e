"""Reads and checks the whole input of `kvctl import`, `diff` or `apply` before anything is written.

The result is a series of items, each of which becomes one put. A directory has an item for each file. A single file is
parsed into records, such as the rows of a CSV file, and each valid record becomes an item.
"""

import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.common.paths import exists, is_dir
from kvstore.kvctl.copying import INTERNAL_SKIPPED, is_protected
from kvstore.kvctl.failures import Failure, LeftOut
from kvstore.kvctl.formats import quote
from kvstore.kvctl.importing.items import Item, StagedRecords, scan_folder
from kvstore.kvctl.importing.readers import read
from kvstore.kvctl.importing.records import Format, Leased, Problem, Reading, Unreadable
from kvstore.kvctl.importing.text import open_as_text

PROBLEMS_SHOWN: Final = 20


@dataclass(slots=True)
class Source:
    """A directory or a file to import. A file's records are staged: they wait in a temporary database."""

    path: Path  # "-" is stdin
    prefix: bytes
    options: Reading
    request_bytes_max: int
    skip_invalid: bool | None  # None skips invalid items only in a directory or in JSON Lines
    left_out: LeftOut
    is_import: bool = True  # `diff` and `apply` have their own rules for leased keys and for an empty source

    @property
    def format_name(self) -> str:
        """The file's format, once `checked` has detected it, or "directory"."""
        return self.options.format or "directory"

    @contextmanager
    def checked(self) -> Iterator[tuple[Iterator[Item], int]]:
        """Yield the items in key order, and their number. Raises Failure if the source is refused."""
        if str(self.path) != "-" and not exists(self.path):
            raise Failure(f"{self.path}: no such file or directory; check the path")
        if str(self.path) != "-" and is_dir(self.path):
            files = self._check_files()
            yield self._skip_unwritable(iter(files)), len(files)
        else:
            with closing(StagedRecords(self.prefix, self.request_bytes_max)) as staged:
                self._stage_and_check_file(staged)
                yield self._skip_unwritable(iter(staged)), len(staged)

    def _check_files(self) -> list[Item]:
        defaults = Reading()
        for name in ("format", "encoding", "separator", "document", "key_column", "value_column", "base64"):
            if getattr(self.options, name) != getattr(defaults, name):
                flag = "--" + name.replace("_", "-")
                raise self._failure(f"{flag} does not apply to a directory, whose files are stored byte for byte")
        must_be_valid = self.skip_invalid is False
        invalid = LeftOut(quiet=True) if must_be_valid else self.left_out
        files = sorted(scan_folder(self.path, self.prefix, self.request_bytes_max, invalid), key=lambda item: item.key)
        if must_be_valid:
            self._fail_on_problems(Problem(name, reason) for name, reason in invalid.reasons.items())
        return files

    def _stage_and_check_file(self, staged: StagedRecords) -> None:
        try:
            self._fail_on_problems(self._stage(staged))
        except Unreadable as error:
            raise self._failure(str(error)) from None
        except sqlite3.Error as error:
            raise self._failure(f"cannot keep a temporary copy: {error}; set TMPDIR to a larger disk") from None

        # Empty JSON Lines input is a valid export of zero keys. In other formats, empty input usually means that
        # the previous command in the pipeline failed.
        may_be_empty = self.options.format is Format.JSONL or self.options.allow_empty
        if self.is_import and not len(staged) and not may_be_empty:
            raise self._failure("there are no records; if that is expected, pass --allow-empty")

    def _skip_unwritable(self, items: Iterator[Item]) -> Iterator[Item]:
        """Skip the items that are valid but must not be written, and report their number at the end."""
        counts: Counter[str] = Counter()
        example_keys: dict[str, bytes] = {}
        for item in items:
            reason = self._skip_reason(item)
            if reason is None:
                yield item
            else:
                counts[reason] += 1
                example_keys.setdefault(reason, item.key)
        for reason, count in counts.items():
            self.options.warn(f"{reason} ({count}, such as {quote(example_keys[reason])})")

    def _skip_reason(self, item: Item) -> str | None:
        if is_protected(item.key, self.prefix):  # writing the key would publish a message or move an offset
            return INTERNAL_SKIPPED
        if item.deadline is not None and item.deadline <= time.time():
            return "keys are skipped because they have expired"
        if item.is_leased and self.is_import:
            if self.options.leased is Leased.SKIP:
                return "keys with a lease are left out; --leased keep stores them forever"
            self.options.warn("keys are stored without their lease and will not expire", item.name)
        return None

    def _stage(self, staged: StagedRecords) -> Iterator[Problem]:
        """Add the source's records to `staged`, and yield the problems that must fail the import."""
        with open_as_text(self.path, self.options) as file:
            for record in read(file, self.path, self.options):
                problem = record if isinstance(record, Problem) else staged.add(record)
                if problem is None:
                    continue
                if self._skips_invalid_records():
                    self.left_out.add(problem.location, problem.cause)
                else:
                    yield problem

    def _skips_invalid_records(self) -> bool:
        if self.skip_invalid is None:
            return self.options.format is Format.JSONL
        return self.skip_invalid

    def _fail_on_problems(self, problems: Iterator[Problem]) -> None:
        """If there are problems, print the first ones and raise Failure."""
        count = 0
        advice = "--skip-invalid imports the others" if self.is_import else "the source must be complete"
        for problem in problems:
            count += 1
            if count <= PROBLEMS_SHOWN:
                print(f"invalid: {problem.location}: {problem.cause}", file=sys.stderr)
            if problem.is_collision:
                advice = "give each key one value"
                if self.options.format in (Format.JSON, Format.YAML, Format.TOML):
                    advice += f", or if a name contains {self.options.separator!r}, pass another --separator"
        if count:
            records_are = "1 record is" if count == 1 else f"{count} records are"
            raise self._failure(f"{records_are} invalid, see above; {advice}")

    def _failure(self, cause: str) -> Failure:
        name = "stdin" if str(self.path) == "-" else self.path
        return Failure(f"{name}: {cause}; nothing was {'imported' if self.is_import else 'written'}")

"""Reads and checks a whole source before anything is written."""

import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.kvctl.copying import INTERNAL_SKIPPED, is_protected
from kvstore.kvctl.failures import Failure, LeftOut
from kvstore.kvctl.formats import quote
from kvstore.kvctl.importing.items import Item, Staged, scan_folder
from kvstore.kvctl.importing.readers import read
from kvstore.kvctl.importing.records import Format, Problem, Reading, Unreadable
from kvstore.kvctl.importing.text import opened

PROBLEMS_SHOWN: Final = 20


@dataclass(slots=True)
class Source:
    path: Path  # "-" is stdin
    prefix: bytes
    reading: Reading
    request_bytes_max: int
    skip_invalid: bool | None
    left_out: LeftOut

    @contextmanager
    def checked(self) -> Iterator[tuple[Iterator[Item], int]]:
        """Yield the items and their number. Raises Failure if the source is refused."""
        if str(self.path) != "-" and self.path.is_dir():
            found = LeftOut(quiet=True)
            count = sum(1 for _ in scan_folder(self.path, self.prefix, self.request_bytes_max, found))
            if self.skip_invalid is False:
                self._refuse_any(Problem(*pair) for pair in found.reasons.items())
            yield self._wanted(scan_folder(self.path, self.prefix, self.request_bytes_max, self.left_out)), count
            return
        with closing(Staged(self.prefix, self.request_bytes_max)) as staged:
            try:
                self._refuse_any(self._stage(staged))
            except Unreadable as error:
                raise self._refusal(str(error)) from None
            except sqlite3.Error as error:
                raise self._refusal(f"cannot keep a temporary copy: {error}; set TMPDIR to a larger disk") from None
            # Empty JSON Lines input is a valid export of zero keys. In other formats, empty input usually means that
            # the previous command in the pipeline failed.
            if not len(staged) and self.reading.format is not Format.JSONL and not self.reading.allow_empty:
                raise self._refusal("there are no records; if that is expected, pass --allow-empty")
            yield self._wanted(iter(staged)), len(staged)

    def _wanted(self, items: Iterator[Item]) -> Iterator[Item]:
        """Skip the items that are valid but must not be written, and report their number at the end."""
        skipped: dict[str, tuple[int, bytes]] = {}
        for item in items:
            if is_protected(item.key, self.prefix):
                cause = INTERNAL_SKIPPED
            elif item.deadline is not None and item.deadline <= time.time():
                cause = "keys are skipped because they have expired"
            else:
                yield item
                continue
            count, first = skipped.get(cause, (0, item.key))
            skipped[cause] = count + 1, first
        for cause, (count, first) in skipped.items():
            self.reading.warn(f"{cause} ({count}, such as {quote(first)})")

    def _stage(self, staged: Staged) -> Iterator[Problem]:
        """Add the source's records to `staged`, and yield the problems that must fail the import."""
        with opened(self.path, self.reading) as text:
            for record in read(text, self.path, self.reading):
                problem = record if isinstance(record, Problem) else staged.add(record)
                if problem is None:
                    continue
                if self.skip_invalid or (self.skip_invalid is None and self.reading.format is Format.JSONL):
                    self.left_out.add(problem.place, problem.cause)
                else:
                    yield problem

    def _refuse_any(self, problems: Iterator[Problem]) -> None:
        count = 0
        advice = "--skip-invalid imports the others"
        for count, problem in enumerate(problems, 1):
            if count <= PROBLEMS_SHOWN:
                print(f"invalid: {problem.place}: {problem.cause}", file=sys.stderr)
            if problem.is_collision:
                advice = "give each key one value"
                if self.reading.format in (Format.JSON, Format.YAML, Format.TOML):
                    advice += f", or if a name contains {self.reading.separator!r}, pass another --separator"
        if count:
            found = "1 record is" if count == 1 else f"{count} records are"
            raise self._refusal(f"{found} invalid, see above; {advice}")

    def _refusal(self, cause: str) -> Failure:
        return Failure(f"{'stdin' if str(self.path) == '-' else self.path}: {cause}; nothing was imported")

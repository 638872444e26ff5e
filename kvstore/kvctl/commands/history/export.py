"""`kvctl history export`: write changes as JSON Lines, CSV or Parquet."""

import codecs
import csv
import json
import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import IO, Annotated, Any, Final

import typer

from kvstore.client.types import Change
from kvstore.kvctl.arguments import Prefix
from kvstore.kvctl.changes import (
    Key,
    Only,
    Partial,
    User,
    change_type,
    from_arguments,
    iso_time,
    key_arguments,
    point_option,
    to_arguments,
)
from kvstore.kvctl.commands.export import replacing
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, say, write
from kvstore.kvctl.printers import change_json

TITLES: Final = ("revision", "time", "type", "key", "value", "user", "member", "request_id", "version", "lease")
GROUP_ROWS: Final = 10_000  # rows per Parquet row group; a whole group is buffered in memory
# A spreadsheet treats a cell as a formula if it starts with -, =, + or @, or with their full-width forms.
_FORMULA: Final = re.compile("[-=+@\uff0d\uff1d\uff0b\uff20]")
_NUMBER: Final = re.compile(r" *-?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)? *")  # what a spreadsheet converts to a number
# The numbers that it gives back as they were written. It keeps 15 digits, and drops the zeros of 01067 and of 1.10.
_EXACT_NUMBER: Final = re.compile(r"-?(?=.{1,15}$)(0|[1-9]\d*)(\.\d*[1-9])?")

WriteChange = Callable[[Change], object]  # each format has a context manager in WRITERS that yields such a function


@dataclass(slots=True)
class _Tally:
    """Counts the exported changes, and those that the file may not show in full."""

    total: int = 0
    erased: int = 0
    with_ttl: int = 0

    def add(self, change: Change) -> None:
        self.total += 1
        if change.event.kv.erased:
            self.erased += 1
        if change.event.ttl or change.event.expired or change.ttl_changes:
            self.with_ttl += 1


@contextmanager
def _reporting_missing(*, partial: bool) -> Iterator[None]:
    """Unless a part is accepted, fail like `follow` where `history` warns of missing changes."""
    from kvstore.client.history.missing import MissingChanges, refuse  # imports grpc, which slows `--help`

    try:
        with nullcontext() if partial else warnings.catch_warnings(action="error", category=MissingChanges):
            yield
    except MissingChanges as warning:
        refuse(str(warning))


async def history_export(
    context: Context,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The output file: *.jsonl, *.csv or *.parquet.")],
    key: Key = "",
    prefix: Prefix = False,
    from_: Annotated[str, point_option("--from", "Start at this point")] = "",
    to: Annotated[str, point_option("--to", "Stop at this point")] = "",
    by: User = "",
    only: Only = "",
    partial: Partial = False,
) -> None:
    """Export changes to a JSON Lines, CSV or Parquet file.

    JSON Lines encodes keys and values in base64, like `-w json`, and Parquet stores the raw bytes. CSV is for
    spreadsheets. It has a byte order mark, and escapes non-printable characters. A cell is prefixed with ' if it could
    be a formula, or would lose digits as a number, such as 01067, 1.10 or a long id.

    Examples:

    kvctl history export changes.csv config/ --prefix --from "monday 8:00"

    kvctl history export all.jsonl
    """
    open_writer = WRITERS.get(file.suffix)
    if open_writer is None:
        raise usage(f"history export: the file extension must be one of {', '.join(WRITERS)}, not {file.suffix!r}")
    tally = _Tally()
    changes = context.client.history(
        **key_arguments("history export", key, prefix=prefix),
        **from_arguments(from_),
        **to_arguments(to),
        user=by,
        only=change_type(only),
    )
    with _reporting_missing(partial=partial), replacing(str(file)) as out, open_writer(out) as write_change:
        async for change in changes:
            write_change(change)
            tally.add(change)

    if tally.with_ttl and open_writer is not json_lines:
        say(f"Changes whose TTL or expiry only a .jsonl file would show: {tally.with_ttl}")
    if tally.erased:
        say(f"Values that are empty because they were erased: {tally.erased}")
    write(f"exported {tally.total} changes to {file}")


@contextmanager
def json_lines(out: IO[bytes]) -> Iterator[WriteChange]:
    yield lambda change: out.write(json.dumps(change_json(change)).encode() + b"\n")


@contextmanager
def csv_rows(out: IO[bytes]) -> Iterator[WriteChange]:
    writer = csv.writer(codecs.getwriter("utf-8-sig")(out))  # without the mark, Excel reads the local code page
    writer.writerow(TITLES)
    altered = 0

    def write_change(change: Change) -> None:
        nonlocal altered
        values = _column_values(change)
        cells = [cell(value) for value in values]  # safe to open in a spreadsheet
        for value, cell_value in zip(values, cells, strict=True):
            if _is_altered(value, cell_value):
                altered += 1
        writer.writerow(cells)

    yield write_change
    if altered:
        say(f"Cells that were escaped, or prefixed with ' to stay text (a .jsonl file is exact): {altered}")


def _is_altered(value: object, cell_value: object) -> bool:
    """Return whether a cell differs from its value, other than by being decoded."""
    if isinstance(value, bytes):
        return value != str(cell_value).encode()
    return value != cell_value


def _column_values(change: Change) -> tuple[Any, ...]:
    """Return the values under TITLES."""
    kv = change.event.kv
    return (
        change.revision,
        iso_time(change.time_ns),
        change.event.type,
        kv.key,
        kv.value,
        change.user,
        f"{change.member_id:x}",
        change.request_id,
        kv.version,
        kv.lease,
    )


def cell(value: Any) -> Any:
    """Return the value in a form that a spreadsheet will neither evaluate as a formula nor alter as a number."""
    text = escaped(value.decode(errors="surrogateescape") if isinstance(value, bytes) else str(value))
    if (_FORMULA.match(text) or _NUMBER.fullmatch(text)) and not _EXACT_NUMBER.fullmatch(text):
        return f"'{text}"
    return value if isinstance(value, int) else text


@contextmanager
def parquet_rows(out: IO[bytes]) -> Iterator[WriteChange]:
    try:
        pyarrow = import_module("pyarrow")
        parquet = import_module("pyarrow.parquet")
    except ImportError:
        raise Failure("a Parquet file needs pyarrow: `pip install pyarrow`, or write .jsonl or .csv") from None

    types = {
        "revision": pyarrow.int64(),
        "time": pyarrow.timestamp("us", "UTC"),
        "key": pyarrow.binary(),
        "value": pyarrow.binary(),
        "version": pyarrow.int64(),
        "lease": pyarrow.int64(),
    }
    schema = pyarrow.schema([(title, types.get(title, pyarrow.string())) for title in TITLES])
    writer = parquet.ParquetWriter(out, schema)
    rows: list[dict[str, Any]] = []

    def write_group() -> None:
        writer.write_batch(pyarrow.RecordBatch.from_pylist(rows, schema))
        rows.clear()

    def write_change(change: Change) -> None:
        fields = dict(zip(TITLES, _column_values(change), strict=True))
        fields["time"] = change.time_ns // 1000 or None  # microseconds; 0 means that the time is unknown
        rows.append(fields)
        if len(rows) >= GROUP_ROWS:
            write_group()

    yield write_change
    if rows:
        write_group()
    writer.close()


WRITERS: Final = {".jsonl": json_lines, ".csv": csv_rows, ".parquet": parquet_rows}

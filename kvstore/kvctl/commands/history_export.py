"""`kvctl history export`: write changes as JSON Lines, CSV or Parquet."""

import csv
import io
import json
import re
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import IO, Annotated, Any, Final, Protocol, final

import typer

from kvstore.client.types import Change
from kvstore.kvctl.arguments import Prefix
from kvstore.kvctl.changes import Key, Only, User, iso_time, kind, point, range_of, when
from kvstore.kvctl.commands.export import replacing
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import escaped, write
from kvstore.kvctl.printers import change_json
from kvstore.kvctl.session import Session

TITLES: Final = ("revision", "time", "type", "key", "value", "user", "member", "request_id", "version", "lease")
GROUP_ROWS: Final = 10_000  # rows per Parquet row group, which is buffered in memory
_FORMULA: Final = re.compile("[-=+@\uff0d\uff1d\uff0b\uff20]")  # characters that can start a spreadsheet formula
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?")


class Writer(Protocol):
    def add(self, change: Change) -> None: ...

    def close(self) -> None: ...


async def history_export(
    session: Session,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The output file: *.jsonl, *.csv or *.parquet.")],
    key: Key = "",
    prefix: Prefix = False,
    from_: Annotated[str, when("--from", "Start at this point")] = "",
    to: Annotated[str, when("--to", "Stop at this point")] = "",
    by: User = "",
    only: Only = "",
) -> None:
    """Export changes to a JSON Lines, CSV or Parquet file.

    JSON Lines encodes keys and values in base64, like `-w json`, and Parquet stores the raw bytes. CSV stores them as
    readable text: non-printable characters are escaped, and a cell that could be a formula is prefixed with '.

    Examples:

    kvctl history export changes.csv config/ --prefix --from "monday 8:00"

    kvctl history export all.jsonl
    """
    make = WRITERS.get(file.suffix)
    if make is None:
        raise usage(f"history export: the file extension must be one of {', '.join(WRITERS)}, not {file.suffix!r}")
    count = 0
    async with session.client() as client:
        changes = client.history(
            **range_of("history export", key, prefix=prefix),
            **point("from_", from_),
            **point("to_", to),
            user=by,
            only=kind(only),
        )
        with replacing(str(file)) as out:
            writer = make(out)
            async for change in changes:
                writer.add(change)
                count += 1
            writer.close()
    write(f"exported {count} changes to {file}")


@final
class JsonLines:
    def __init__(self, out: IO[bytes]) -> None:
        self._out = out

    def add(self, change: Change) -> None:
        self._out.write(json.dumps(change_json(change)).encode() + b"\n")

    def close(self) -> None:
        pass


@final
class Csv:
    def __init__(self, out: IO[bytes]) -> None:
        self._text = io.TextIOWrapper(out, "utf-8", newline="", write_through=True)
        self._rows = csv.writer(self._text)
        self._rows.writerow(TITLES)

    def add(self, change: Change) -> None:
        self._rows.writerow([cell(value) for value in row(change)])

    def close(self) -> None:
        self._text.detach()


def row(change: Change) -> tuple[Any, ...]:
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
    """Return the value in a form that a spreadsheet will not evaluate as a formula."""
    if isinstance(value, int):
        return value
    text = escaped(value.decode(errors="surrogateescape") if isinstance(value, bytes) else value)
    return f"'{text}" if _FORMULA.match(text) and not _NUMBER.fullmatch(text) else text


@final
class Parquet:
    def __init__(self, out: IO[bytes]) -> None:
        try:
            pyarrow, parquet = import_module("pyarrow"), import_module("pyarrow.parquet")
        except ImportError:
            raise Failure("a Parquet file needs pyarrow: `pip install pyarrow`, or write .jsonl or .csv") from None
        types = {"revision": "int64", "version": "int64", "lease": "int64", "key": "binary", "value": "binary"}
        fields = [(name, getattr(pyarrow, types.get(name, "string"))()) for name in TITLES]
        fields[1] = ("time", pyarrow.timestamp("us", "UTC"))
        self._schema = pyarrow.schema(fields)
        self._record_batch = pyarrow.RecordBatch
        self._writer = parquet.ParquetWriter(out, self._schema)
        self._rows: list[dict[str, Any]] = []

    def add(self, change: Change) -> None:
        self._rows.append(dict(zip(TITLES, row(change), strict=True)) | {"time": change.time_ns // 1000 or None})
        if len(self._rows) >= GROUP_ROWS:
            self._flush()

    def _flush(self) -> None:
        self._writer.write_batch(self._record_batch.from_pylist(self._rows, self._schema))
        self._rows = []

    def close(self) -> None:
        if self._rows:
            self._flush()
        self._writer.close()


WRITERS: Final[dict[str, Callable[[IO[bytes]], Writer]]] = {".jsonl": JsonLines, ".csv": Csv, ".parquet": Parquet}

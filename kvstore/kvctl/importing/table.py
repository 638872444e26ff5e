"""Reads CSV as spreadsheets save it. The header determines the delimiter, the key column and the value column."""

import csv
import re
from dataclasses import dataclass
from itertools import islice
from typing import IO, Final

from kvstore.kvctl.importing.records import Problem, Reading, Record, Records, Unreadable, text_record
from kvstore.kvctl.importing.text import CHARACTERS_MAX, lines

HEAD_LINES: Final = 50  # the header must be within this many lines of the top
_DELIMITERS: Final = ",;\t|"
_SEP_LINE: Final = re.compile(r'"?sep=(.)"?[,;\t]*\s*', re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Layout:
    delimiter: str
    lines_before: int  # the number of lines above the first record
    header: list[str]  # the column names, which are "" if the file has no header
    key: int
    value: int
    is_padded: bool = False  # the header has spaces after its delimiters, so the rows are assumed to have them too


def find_layout(text: IO[str], reading: Reading) -> Layout | None:
    csv.field_size_limit(CHARACTERS_MAX)
    head = list(islice(lines(text), HEAD_LINES))
    stated = _SEP_LINE.fullmatch(head[0]) if head else None
    delimiters, start = (stated[1], 1) if stated else (_DELIMITERS, 0)
    if reading.key_column.isdecimal() and reading.value_column.isdecimal():
        return _numbered(head[start:], delimiters, start, int(reading.key_column) - 1, int(reading.value_column) - 1)
    keys = [reading.key_column.casefold()] if reading.key_column else ["key", "name"]
    value = reading.value_column.casefold() or "value"
    for number, line in enumerate(head[start:], start + 1):
        for delimiter in delimiters:
            names = [cell.strip().casefold() for cell in _cells(line, delimiter)]
            key = next((name for name in keys if name in names), None)
            if key is None or value not in names:
                continue
            if names.count(key) > 1 or names.count(value) > 1:
                raise Unreadable(f"line {number}: two columns have the same name")
            return Layout(delimiter, number, names, names.index(key), names.index(value), f"{delimiter} " in line)
    return None


def _cells(line: str, delimiter: str) -> list[str]:
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=delimiter != " "), [])


def _numbered(head: list[str], delimiters: str, start: int, key: int, value: int) -> Layout | None:
    """Return the layout of a file without a header.

    Chooses the delimiter that gives each of the first rows the same number of columns.
    """
    layouts = []
    for delimiter in delimiters:
        widths = {len(row) for row in islice(csv.reader(head, delimiter=delimiter), 10) if row}
        if len(widths) == 1 and min(key, value) >= 0 and min(widths) > max(key, value):
            layouts.append(Layout(delimiter, start, [""] * min(widths), key, value))
    if len(layouts) != 1:
        raise Unreadable("no single delimiter gives the first rows these columns; add a header, such as key,value")
    return layouts[0]


def read_table(text: IO[str], reading: Reading) -> Records:
    layout = find_layout(text, reading)
    if layout is None:
        raise Unreadable(
            "line 1: no header with the columns key and value; name them with --key-column and --value-column, "
            "or pass --key-column 1 --value-column 2 if there is no header"
        )
    if others := [name for n, name in enumerate(layout.header) if name and n not in (layout.key, layout.value)]:
        reading.warn(f"these columns are not stored: {', '.join(map(repr, others))}")
    rest = lines(text)
    for number, line in enumerate(islice(rest, layout.lines_before), 1):
        filled = sum(map(bool, _cells(line, layout.delimiter)))
        if number < layout.lines_before and filled and not _SEP_LINE.fullmatch(line):
            reading.warn("lines above the header are not stored", f"line {number}")
    rows = csv.reader(rest, delimiter=layout.delimiter, skipinitialspace=layout.is_padded, strict=True)
    while True:
        place = f"line {layout.lines_before + rows.line_num + 1}"
        try:
            row = next(rows, None)
        except csv.Error as error:
            raise Unreadable(f"{place}: a quote is misplaced, or the file is truncated: {error}") from None
        if row is None:
            return
        if record := _record(row, place, layout):
            yield record


def _record(row: list[str], place: str, layout: Layout) -> Record | Problem | None:
    """Convert a row to a record or a problem. Return None for an empty row, a comment, or a repeated header."""
    names = [cell.strip().casefold() for cell in row]
    width = len(layout.header)
    if not any(names) or names == layout.header or (len(row) == 1 and names[0].startswith("#")):
        return None
    named = max(n for n, name in enumerate(layout.header, 1) if name) if any(layout.header) else width
    if len(row) < named or any(names[named:]):
        cause = f"expected {named} cells but found {len(row)}; quote a value that contains {layout.delimiter!r}"
        return Problem(place, cause)
    key = row[layout.key].strip() if layout.is_padded else row[layout.key]
    if not key.strip():
        return Problem(place, "an empty key")
    if key != key.strip():
        return Problem(place, f"the key {key!r} starts or ends with a space")
    return text_record(place, key, row[layout.value])

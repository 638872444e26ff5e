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

    @property
    def width(self) -> int:
        """The number of columns, without the unnamed ones that a spreadsheet appends."""
        named_columns = [number for number, name in enumerate(self.header, 1) if name]
        return max(named_columns, default=len(self.header))


def find_layout(text: IO[str], reading: Reading) -> Layout | None:
    """Return None if the file has no header with a key and a value column. Raises Unreadable."""
    csv.field_size_limit(CHARACTERS_MAX)
    head = list(islice(lines(text), HEAD_LINES))
    delimiters = _DELIMITERS
    start = 0
    sep_line = _SEP_LINE.fullmatch(head[0]) if head else None
    if sep_line:
        delimiters = sep_line[1]
        start = 1

    if reading.key_column.isdecimal() and reading.value_column.isdecimal():
        key = int(reading.key_column) - 1
        value = int(reading.value_column) - 1
        return _numbered(head[start:], delimiters, start, key, value)

    for number, line in enumerate(head[start:], start + 1):
        for delimiter in delimiters:
            if layout := _from_header(line, number, delimiter, reading):
                return layout
    return None


def _from_header(line: str, number: int, delimiter: str, reading: Reading) -> Layout | None:
    """Return the layout if the line is a header with this delimiter."""
    names = _normalized(_cells(line, delimiter))
    default_key = "key" if "key" in names else "name"
    key = reading.key_column.casefold() or default_key
    value = reading.value_column.casefold() or "value"
    if key not in names or value not in names:
        return None
    if names.count(key) > 1 or names.count(value) > 1:
        raise Unreadable(f"line {number}: two columns have the same name")
    return Layout(delimiter, number, names, names.index(key), names.index(value), is_padded=f"{delimiter} " in line)


def _normalized(cells: list[str]) -> list[str]:
    return [cell.strip().casefold() for cell in cells]


def _cells(line: str, delimiter: str) -> list[str]:
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=delimiter != " "), [])


def _numbered(head: list[str], delimiters: str, start: int, key: int, value: int) -> Layout | None:
    """Return the layout of a file without a header.

    Chooses the delimiter that gives each of the first rows the same number of columns.
    """
    layouts = []
    for delimiter in delimiters:
        first_rows = islice(csv.reader(head, delimiter=delimiter), 10)
        widths = {len(row) for row in first_rows if row}
        if len(widths) != 1:
            continue
        (width,) = widths
        if key in range(width) and value in range(width):
            layouts.append(Layout(delimiter, start, [""] * width, key, value))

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
    rest = lines(text)
    _warn_of_losses(layout, list(islice(rest, layout.lines_before)), reading)

    rows = csv.reader(rest, delimiter=layout.delimiter, skipinitialspace=layout.is_padded, strict=True)
    while True:
        place = f"line {layout.lines_before + rows.line_num + 1}"
        try:
            row = next(rows, None)
        except csv.Error as error:
            raise Unreadable(f"{place}: a quote is misplaced, or the file is truncated: {error}") from None
        if row is None:
            return
        if _is_data(row, layout):
            yield _record(row, place, layout)


def _warn_of_losses(layout: Layout, head: list[str], reading: Reading) -> None:
    """Warn of other columns, and of text above the header, which is the last line of `head`."""
    stored = (layout.key, layout.value)
    others = [name for index, name in enumerate(layout.header) if name and index not in stored]
    if others:
        reading.warn(f"these columns are not stored: {', '.join(map(repr, others))}")

    for number, line in enumerate(head[:-1], 1):
        if any(_cells(line, layout.delimiter)) and not _SEP_LINE.fullmatch(line):
            reading.warn("lines above the header are not stored", f"line {number}")


def _is_data(row: list[str], layout: Layout) -> bool:
    """Return False for an empty row, a repeated header or a comment."""
    cells = _normalized(row)
    if not any(cells) or cells == layout.header:
        return False
    is_comment = len(cells) == 1 and cells[0].startswith("#")
    return not is_comment


def _record(row: list[str], place: str, layout: Layout) -> Record | Problem:
    width = layout.width
    has_extra_cells = any(cell.strip() for cell in row[width:])
    if len(row) < width or has_extra_cells:
        cause = f"expected {width} cells but found {len(row)}; quote a value that contains {layout.delimiter!r}"
        return Problem(place, cause)

    key = row[layout.key]
    if layout.is_padded:
        key = key.strip()
    if not key.strip():
        return Problem(place, "an empty key")
    if key != key.strip():
        return Problem(place, f"the key {key!r} starts or ends with a space")
    return text_record(place, key, row[layout.value])

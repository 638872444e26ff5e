"""Reads CSV as spreadsheets save it. The header determines the delimiter, the key column and the value column."""

import csv
import re
from dataclasses import dataclass
from itertools import islice
from typing import IO, Final

from kvstore.kvctl.importing.records import Problem, Reading, Record, Records, Unreadable, text_record
from kvstore.kvctl.importing.text import CHARACTERS_MAX, lines_from_start

TOP_LINES: Final = 50  # the header must be within this many lines of the top
_SAMPLE_ROWS: Final = 10  # without a header, this many rows determine the delimiter
_DELIMITERS: Final = ",;\t|"
# A first line that names the delimiter for Excel, such as `sep=;`. It may be quoted and followed by empty cells.
_SEP_LINE: Final = re.compile(r'"?sep=(?P<delimiter>.)"?[,;\t]*\s*', re.IGNORECASE)
_COMMENT: Final = re.compile(r"\s*#+\s")
_RULE_CELL: Final = re.compile(r":?-+:?")  # a cell of the row under a Markdown table's header


@dataclass(frozen=True, slots=True)
class Layout:
    delimiter: str
    lines_before: int  # the number of lines above the first record
    header: list[str]  # the column names, which are "" if the file has no header
    key_index: int  # the column of the keys, from 0
    value_index: int
    is_padded: bool = False  # the header has spaces after its delimiters, so the rows are assumed to have them too

    @property
    def width(self) -> int:
        """The number of columns, without the unnamed ones that a spreadsheet appends."""
        named_columns = [number for number, name in enumerate(self.header, 1) if name]
        return max(named_columns, default=len(self.header))


def find_layout(file: IO[str], options: Reading) -> Layout | None:
    """Return the file's layout, or None if it has no header with a key and a value column. Raises Unreadable."""
    # The default limit would reject large values. The new limit applies to the whole process.
    csv.field_size_limit(CHARACTERS_MAX)
    top_lines = list(islice(lines_from_start(file), TOP_LINES))
    delimiters = _DELIMITERS
    skipped_lines = 0
    sep_line = _SEP_LINE.fullmatch(top_lines[0]) if top_lines else None
    if sep_line:
        delimiters = sep_line["delimiter"]
        skipped_lines = 1

    # Columns that are given by number, from 1, mean that the file has no header.
    if options.key_column.isdecimal() and options.value_column.isdecimal():
        key_index = int(options.key_column) - 1
        value_index = int(options.value_column) - 1
        return _layout_without_header(top_lines[skipped_lines:], delimiters, skipped_lines, key_index, value_index)

    for line_number, line in enumerate(top_lines[skipped_lines:], skipped_lines + 1):
        for delimiter in delimiters:
            if layout := _layout_from_header(line, line_number, delimiter, options):
                return layout
    return None


def _layout_from_header(line: str, line_number: int, delimiter: str, options: Reading) -> Layout | None:
    """Return the layout if the line is a header with this delimiter."""
    names = _normalized(_cells(line, delimiter))
    default_key = "key" if "key" in names else "name"
    key_title = options.key_column.casefold() or default_key
    value_title = options.value_column.casefold() or "value"
    if key_title not in names or value_title not in names:
        return None
    if names.count(key_title) > 1 or names.count(value_title) > 1:
        raise Unreadable(f"line {line_number}: two columns have the same name")
    return Layout(
        delimiter,
        lines_before=line_number,
        header=names,
        key_index=names.index(key_title),
        value_index=names.index(value_title),
        is_padded=f"{delimiter} " in line,
    )


def _normalized(cells: list[str]) -> list[str]:
    return [cell.strip().casefold() for cell in cells]


def _cells(line: str, delimiter: str) -> list[str]:
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=delimiter != " "), [])


def _layout_without_header(
    top_lines: list[str], delimiters: str, skipped_lines: int, key_index: int, value_index: int
) -> Layout | None:
    """Return the layout of a file without a header.

    Chooses the delimiter that gives each of the first rows the same number of columns.
    """
    layouts = []
    for delimiter in delimiters:
        first_rows = islice(csv.reader(top_lines, delimiter=delimiter), _SAMPLE_ROWS)
        widths = {len(row) for row in first_rows if row}
        if len(widths) != 1:
            continue
        (width,) = widths
        if key_index in range(width) and value_index in range(width):
            layouts.append(Layout(delimiter, skipped_lines, [""] * width, key_index, value_index))

    if len(layouts) != 1:
        raise Unreadable("no single delimiter gives the first rows these columns; add a header, such as key,value")
    return layouts[0]


def read_table(file: IO[str], options: Reading) -> Records:
    layout = find_layout(file, options)
    if layout is None:
        raise Unreadable(
            "line 1: no header with the columns key and value; name them with --key-column and --value-column, "
            "or pass --key-column 1 --value-column 2 if there is no header"
        )
    unread_lines = lines_from_start(file)
    top_lines = list(islice(unread_lines, layout.lines_before))  # this advances `unread_lines` to the first record
    _warn_of_losses(layout, top_lines, options)

    rows = csv.reader(unread_lines, delimiter=layout.delimiter, skipinitialspace=layout.is_padded, strict=True)
    while True:
        # A row may span lines, so its first line is noted before the row is read.
        location = f"line {layout.lines_before + rows.line_num + 1}"
        try:
            row = next(rows, None)
        except csv.Error as error:
            raise Unreadable(f"{location}: a quote is misplaced, or the file is truncated: {error}") from None
        if row is None:
            return
        if len(row) == 1 and row[0].lstrip().startswith("#"):
            options.warn("comments are not stored", location)
        elif _is_data(row, layout):
            yield _row_to_record(row, location, layout, options)


def _warn_of_losses(layout: Layout, top_lines: list[str], options: Reading) -> None:
    """Warn that extra columns and text above the header are not imported. `top_lines` ends with the header."""
    stored = (layout.key_index, layout.value_index)
    others = [name for index, name in enumerate(layout.header) if name and index not in stored]
    if others:
        options.warn(f"these columns are not stored: {', '.join(map(repr, others))}")

    for number, line in enumerate(top_lines[:-1], 1):
        if any(_cells(line, layout.delimiter)) and not _SEP_LINE.fullmatch(line):
            options.warn("lines above the header are not stored", f"line {number}")


def _is_data(row: list[str], layout: Layout) -> bool:
    """Return False for an empty row or a repeated header."""
    cells = _normalized(row)
    return any(cells) and cells != layout.header


def _row_to_record(row: list[str], location: str, layout: Layout, options: Reading) -> Record | Problem:
    width = layout.width
    has_extra_cells = any(cell.strip() for cell in row[width:])
    if len(row) < width or has_extra_cells:
        cause = f"expected {width} cells but found {len(row)}; quote a value that contains {layout.delimiter!r}"
        return Problem(location, cause)

    key = row[layout.key_index]
    value = row[layout.value_index]
    if layout.delimiter == "|" and _RULE_CELL.fullmatch(key.strip()) and _RULE_CELL.fullmatch(value.strip()):
        # The other rows are not skipped one by one, because their padding and escapes would be stored.
        raise Unreadable(f"{location}: this row is the rule of a Markdown table; save the table as CSV")
    if layout.delimiter == "|" and layout.is_padded and value.endswith(" "):
        return Problem(location, "spaces after the value may be padding, as in Markdown; remove the table's padding")
    if layout.is_padded:
        key = key.strip()
    if not key.strip():
        return Problem(location, "an empty key")
    # A spreadsheet adds empty cells to a comment, and a comma splits it. But `#general,on` is a key and its value.
    if _COMMENT.match(key):
        return Problem(location, "this row may be a comment; remove it, or use JSON for such a key")
    if key.startswith("#") and not value:
        options.warn("a row such as `#note,` is stored as a key", location)
    if key != key.strip():
        return Problem(location, f"the key {key!r} starts or ends with a space")
    return text_record(location, key, value)

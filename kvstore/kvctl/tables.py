"""The tables of kvctl's own subcommands: with borders for `-w table`, and fitted to the terminal without `-w`.

The subcommands that etcdctl has do not use this module, so they print the same on a terminal as in a pipe.
"""

import shutil
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple, TypeAlias

from kvstore.kvctl.context import Context
from kvstore.kvctl.formats import cell, escaped, flush, write, write_table
from kvstore.kvctl.settings import WriteOut

Row: TypeAlias = Sequence[object]

BLOCK_ROWS: Final = 1000  # a terminal gets a long list in blocks, so that it begins at once and takes little memory
_GAP: Final = "  "
_INDENT: Final = "    "


class _Column(NamedTuple):
    title: str
    cells: list[str]

    def width_within(self, room: int) -> int:
        """Return the width of the title and of the cells that fit into `room`. Return 0 if the column is of no use."""
        widths = [width for width in map(_width, self.cells) if 0 < width <= room]
        if len(self.title) > room or (self.cells and not widths):
            return 0
        return max([len(self.title), *widths])


def show_table(context: Context, titles: Sequence[str], rows: Iterable[Row], *, optional: Collection[str] = ()) -> None:
    """Print the rows as `open_table` does."""
    with open_table(context, titles, optional=optional) as add_row:
        for row in rows:
            add_row(row)


@contextmanager
def open_table(
    context: Context, titles: Sequence[str], *, optional: Collection[str] = ()
) -> Iterator[Callable[[Row], None]]:
    """Yield a function that adds a row to a table. The table is printed only if the output is for people.

    optional: the titles of the columns that `-w table` omits if they are empty. A terminal gets no empty column.
    """
    rows: list[Row] = []

    def add_to_block(row: Row) -> None:
        if len(rows) == BLOCK_ROWS:
            _write_fitted(titles, rows)
            write()
            rows.clear()
        rows.append(row)

    if not context.is_for_people:
        yield lambda _: None
    elif context.write_out is WriteOut.TABLE:
        yield rows.append
        columns = _columns(titles, rows, optional)
        write_table([column.title for column in columns], zip(*(column.cells for column in columns), strict=True))
    else:
        try:
            yield add_to_block
        except BaseException:
            if rows:  # those that were read before an error or Ctrl-C are still of use
                _write_fitted(titles, rows)
            raise
        _write_fitted(titles, rows)


def _columns(titles: Sequence[str], rows: Sequence[Row], optional: Collection[str]) -> list[_Column]:
    """Return the columns with their cells escaped, without the optional ones that are empty."""
    columns = [_Column(title, [escaped(cell(row[index])) for row in rows]) for index, title in enumerate(titles)]
    return [column for column in columns if any(column.cells) or column.title not in optional]


def _write_fitted(titles: Sequence[str], rows: Sequence[Row]) -> None:
    """Print aligned columns. A cell that does not fit the terminal goes below its row, with its title.

    No cell is cut or split, so that an ID or a value can be copied.
    """
    terminal_width = shutil.get_terminal_size().columns
    columns = _columns(titles, rows, optional=titles if rows else ())
    widths = []
    room = terminal_width
    for column in columns:
        width = column.width_within(room)
        widths.append(width)
        if width:
            room -= width + len(_GAP)

    _write_aligned([column.title for column in columns], widths)
    for index in range(len(rows)):
        beside = []
        below = []
        for column, width in zip(columns, widths, strict=True):
            text = column.cells[index]
            fits = _width(text) <= width
            beside.append(text if fits else "")
            if not fits:
                below.append(f"{column.title}: {text}")
        _write_aligned(beside, widths)
        _write_indented(below, terminal_width)
    flush()


def _write_aligned(cells: list[str], widths: list[int]) -> None:
    padded = [text + " " * (width - _width(text)) for text, width in zip(cells, widths, strict=True) if width]
    write(_GAP.join(padded).rstrip())


def _write_indented(texts: list[str], terminal_width: int) -> None:
    """Print the texts, as many in each line as fit."""
    lines: list[str] = []
    for text in texts:
        if lines and _width(lines[-1] + _GAP + text) <= terminal_width:
            lines[-1] += _GAP + text
        else:
            lines.append(_INDENT + text)
    for line in lines:
        write(line)


def _width(text: str) -> int:
    """Return how many of the terminal's columns the text takes. A Chinese character takes two, for example."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len  # imported lazily, because rich is slow to load

    return cell_len(text)

"""Combines the rows that the jobs of one run have noted into one table."""

from collections import defaultdict
from typing import Any

from bench.report import markdown
from tools.evidence.records import Record

Run = list[Record]  # of all jobs of a table


def noted(table: str, run: Run) -> list[dict[str, Any]]:
    return [figure for record in run for figure in record.figures if figure.get("table") == table]


def totals(table: str, run: Run) -> list[int]:
    """Add up each column over all rows."""
    return _sums([row["cells"] for row in noted(table, run)])


def counts(table: str, head: str, run: Run) -> str:
    """Add up the rows that have the same labels. Cells for which the head has no column are left out."""
    rows = defaultdict(list)
    for row in noted(table, run):
        rows[tuple(row["labels"])].append(row["cells"])
    columns = head.split(" | ")
    lines = [[*labels, *(f"{total:,}" for total in _sums(cells))] for labels, cells in rows.items()]
    return markdown(columns, [line[: len(columns)] for line in lines])


def listed(table: str, head: str, run: Run) -> str:
    """Show each row as it was noted."""
    return markdown(head.split(" | "), [[*row["labels"], *map(str, row["cells"])] for row in noted(table, run)])


def _sums(rows: list[list[int]]) -> list[int]:
    return [sum(column) for column in zip(*rows, strict=True)]

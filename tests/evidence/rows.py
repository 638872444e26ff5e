"""Combines the rows that several jobs and attempts have noted into one table."""

import re
from collections import defaultdict
from collections.abc import Sequence

from bench.report import markdown
from tests.evidence.records import Attempt

Runs = list[list[Attempt]]  # the attempts of each job, the oldest first
Rows = dict[tuple[str, ...], list[list]]  # all cells that were noted under the same labels


def noted_rows(table: str, attempts: Sequence[Attempt]) -> Rows:
    rows = defaultdict(list)
    for attempt in attempts:
        for figure in attempt.figures:
            if figure.get("table") == table:
                rows[tuple(figure["labels"])].append(figure["cells"])
    return rows


def counts(table: str, head: str, runs: Runs) -> str:
    """Add up the jobs' first tries. Where their last tries give another count, it stands beside the first."""
    first, last = (noted_rows(table, [attempts[which] for attempts in runs]) for which in (0, -1))
    lines = []
    for labels in first | last:
        columns = range(len((first[labels] + last[labels])[0]))
        sums = [[sum(cells[column] for cells in rows[labels]) for rows in (first, last)] for column in columns]
        lines.append([*labels, *(f"{old:,}" if old == new else f"{old:,} (later {new:,})" for old, new in sums)])
    return markdown(head.split(" | "), lines)


def ranges(table: str, head: str, runs: Runs) -> str:
    """Show each number as its range over all attempts, and each text in all its versions."""
    rows = noted_rows(table, [attempt for attempts in runs for attempt in attempts])
    lines = [[*labels, *map(_range, zip(*cells, strict=True))] for labels, cells in rows.items()]
    return markdown(head.split(" | "), lines)


def _range(values: Sequence[object]) -> str:
    texts = list(dict.fromkeys(map(str, values)))
    if len(texts) > 1 and all(re.fullmatch(r"[\d,]+(\.\d+)?", text) for text in texts):
        texts.sort(key=lambda text: float(text.replace(",", "")))
        return f"{texts[0]} to {texts[-1]}"
    return "; ".join(filter(None, texts))

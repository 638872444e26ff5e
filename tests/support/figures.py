"""How a program passes its figures to `make evidence`. Outside a job, these functions do nothing.

Figures are committed with the job's record. So they hold numbers and names, but no error text, which may have paths.
"""

import json
import os
from collections.abc import Sequence

FILE_VARIABLE = "EVIDENCE_FIGURES"


def note(**figure: object) -> None:
    if path := os.environ.get(FILE_VARIABLE):
        with open(path, "a") as file:
            file.write(json.dumps(figure) + "\n")


def note_row(table: str, labels: Sequence[str], cells: Sequence[object]) -> None:
    """Add to a row of one of the tables in tools/evidence/tables.py."""
    note(table=table, labels=labels, cells=cells)


def note_failure(name: str) -> None:
    """Report a failure as soon as it is found, so that the job fails even if it is interrupted later."""
    note(failures=[name])


def note_missing(what: str) -> None:
    """Report that a part of the job could not run on this machine, so that the job does not count as passed."""
    note(missing=what)

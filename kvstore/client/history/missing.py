"""What a query of the history does when the member reports that changes are missing from its result."""

from collections.abc import Callable
from typing import Final, TypeAlias

from kvstore.client.errors import RevisionError
from kvstore.client.logs import warn

Report: TypeAlias = Callable[[str], object]  # takes the `warning` of each response, which is usually empty

ADVICE: Final = "; to accept what is left, pass partial=True"


def report_for(*, partial: bool) -> Report:
    return warn if partial else _refuse


def _refuse(warning: str) -> None:
    if warning:
        raise RevisionError(warning + ADVICE)

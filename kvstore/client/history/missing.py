"""What a query of the history does when the member reports that changes are missing from its result."""

from collections.abc import Callable
from typing import Final, TypeAlias

from kvstore.client.errors import KvstoreWarning, RevisionError
from kvstore.client.logs import warn

Report: TypeAlias = Callable[[str], object]  # takes the `warning` of each response, which is usually empty

ADVICE: Final = "; to accept what is left, pass partial=True"


class MissingChanges(KvstoreWarning):
    """A result lacks changes. The class lets kvctl's export tell this warning from others."""


class NothingRetained(KvstoreWarning):
    """A read has found nothing in a pruned history, which cannot tell whether there ever was a change."""


def warn_of_beginning(revision: int) -> None:
    warn(f"no changes were found, but the history of these keys only begins at revision {revision}", NothingRetained)


def warn_of_missing(warning: str) -> None:
    warn(warning, MissingChanges)


def report_for(*, partial: bool) -> Report:
    return warn_of_missing if partial else refuse


def refuse(warning: str) -> None:
    if warning:
        raise RevisionError(warning + ADVICE)

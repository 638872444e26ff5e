"""Defers a call until the surrounding SQL transactions have committed."""

from collections.abc import Callable
from functools import partial

from django.db import connections


def defer_until_commit(call: Callable[[], object]) -> bool:
    """Make the call when each database that is in an atomic block has committed, and never if one rolls back.

    Returns False, and does nothing, outside an atomic block.
    """
    uncommitted = {database.alias for database in connections.all(initialized_only=True) if database.in_atomic_block}

    def committed(alias: str) -> None:
        uncommitted.discard(alias)
        if not uncommitted:
            call()

    for alias in uncommitted:
        connections[alias].on_commit(partial(committed, alias))
    return bool(uncommitted)

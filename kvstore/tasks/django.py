"""Refreshes Django's database connections around a task, as Django does around a request.

Otherwise a task could inherit a broken or expired connection.
"""

import importlib
import sys
from contextlib import suppress
from typing import Any


def uses_django() -> bool:
    """Whether the program has loaded Django's database layer. This module never loads it."""
    return "django.db" in sys.modules and bool(importlib.import_module("django.conf").settings.configured)


class fresh_connections:
    """Replace this thread's broken connections before the block, and close those past CONN_MAX_AGE after it."""

    def __enter__(self) -> None:
        _close_broken()

    def __exit__(self, *_: object) -> None:
        if uses_django():  # checked again, since the task may have just loaded Django
            database: Any = sys.modules["django.db"]
            with suppress(Exception):  # if a connection cannot be closed, the next task checks it again
                database.reset_queries()
                database.close_old_connections()


def check_async_connections() -> None:
    """Close the broken connections of the thread that runs the asynchronous ORM's queries, before its next query.

    Concurrent tasks share that thread, so a connection that still works is left open.
    """
    if uses_django():
        importlib.import_module("asgiref.sync").SyncToAsync.single_thread_executor.submit(_close_broken)


def _close_broken() -> None:
    if not uses_django():
        return
    for connection in sys.modules["django.db"].connections.all():
        if connection.connection is not None and not _works(connection):
            with suppress(Exception):
                connection.close()


def _works(connection: Any) -> bool:
    try:
        connection.cursor().close()  # fails on a broken connection; SQLite's `is_usable` is always true
        return bool(connection.is_usable())
    except Exception:
        return False

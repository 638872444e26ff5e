"""Manages the umask. A member's files are private, but its client sockets use the operator's umask, as in etcd."""

import os
from collections.abc import Iterable
from pathlib import Path

import structlog

from kvstore.common.urls import unix_path

_inherited: int | None = None  # the operator's umask; None in an embedded member, which does not change the umask


def make_private() -> None:
    global _inherited  # noqa: PLW0603 -- a umask belongs to the whole process
    _inherited = os.umask(0o077)


def restore() -> None:
    """Restore the operator's umask, so that a program started with os.execv does not inherit the private umask."""
    if _inherited is not None:
        os.umask(_inherited)


def admit_clients(urls: Iterable[str]) -> None:
    """Apply the operator's umask to the Unix sockets among these URLs.

    Do not pass peer URLs, because any process that can connect to a peer socket bypasses authentication.
    """
    if _inherited is None:
        return
    for path in filter(None, map(unix_path, urls)):
        try:
            Path(path).chmod(0o777 & ~_inherited)
        except OSError as error:
            structlog.get_logger("kvstore").warning(f"only this user can connect to {path}: {error.strerror}")

"""Tells a backup folder from the empty mount point that takes its place. Everything here blocks.

The folder holds an empty file whose name is its identity, and each member notes that name in its data directory. An
older identity is refused too, since it may have been left under the mount point. `kvctl backup init` creates a newer
one. An object store needs none: its bucket is never created here, so a request to a vanished one fails by itself.

A member without a note may find the folder empty. If it knows that the folder is in use, it refuses it. If the cluster
may have used it, the folder gets the oldest possible identity, which works but is reported until another replaces it.
"""

import hashlib
import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, final

import structlog

from kvstore.backup.complete import disk
from kvstore.backup.complete.archive import job_files
from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.drivers import BucketError
from kvstore.backup.complete.timeline import IDENTITY, has_log
from kvstore.common.fsync import sync_directory

log = structlog.get_logger(__name__)

PREFIX: Final = IDENTITY
_UNCONFIRMED: Final = f"{PREFIX}{0:020}"
_NOTE: Final = "destination-"
_TOUCH_SECONDS: Final = 3600.0
_FRESH_SECONDS: Final = 600  # how long a new identity can replace one that is dated in the future


def _name(seconds_ago: int = 0) -> str:
    return f"{PREFIX}{time.time_ns() - seconds_ago * 10**9:020}"


def initialize(folder: Path, name: str = "") -> str:
    """Give a folder a new identity, and return it. The folder is created if it is missing. Raises OSError."""
    name = name or _name()
    disk.make_folder(folder)
    (folder / name).touch(0o600)
    sync_directory(folder)
    return name


def newest(folder: Path) -> str:
    """Return a folder's identity, or "" if it has none."""
    return max([path.name for path in folder.glob(f"{PREFIX}*[0-9]")], default="")


def _has_backups(folder: Path) -> bool:
    return has_log(Bucket(folder)) or bool(job_files(Bucket(folder)))


def has_notes(data_dir: Path) -> bool:
    """Whether the member has noted any folder's identity, which earlier releases do not."""
    return any(data_dir.glob(f"{_NOTE}*"))


def note_source(source: Path, data_dir: Path) -> None:
    """Tell a restored member that the folder from which it was restored is in use."""
    for folder in [source, *source.parents][:3]:  # the source may be a backup file or a timeline
        with suppress(BucketError):
            if newest(folder) or _has_backups(folder):
                Identity(folder, data_dir).expect()


@final
class Identity:
    """A member's note of one folder's identity."""

    def __init__(self, folder: Path, data_dir: Path, *, may_be_used: bool = False) -> None:
        """may_be_used: whether the cluster may have used the folder without this member having a note of it."""
        self.problem = ""  # what the last check has found, and what to do
        self.is_unconfirmed = False
        self._folder = folder
        self._may_be_used = may_be_used
        self._lock = threading.Lock()
        self._note = data_dir / f"{_NOTE}{hashlib.sha256(os.fsencode(folder.absolute())).hexdigest()[:16]}"

    def expect(self) -> None:
        """Note that the folder is in use already, so that this member never takes an empty folder for it."""
        if not self._note.exists():
            self._remember(PREFIX)

    def check(self) -> None:
        """Raise BucketError unless this is the known folder, a newly accepted one, or in its first use."""
        folder = self._folder
        advice = f"mount it, or accept it as it is with `kvctl backup init {folder}`"
        with self._lock:
            known = self._note.read_text() if self._note.exists() else ""
            found = known if known > _UNCONFIRMED and (folder / known).exists() else newest(folder)
            if not found and known <= _UNCONFIRMED and _has_backups(folder):  # an earlier release wrote no identity
                found = initialize(folder)
            elif not found and not known:
                found = initialize(folder, _UNCONFIRMED if self._may_be_used else "")
                log.warning("began a new backup folder; if it should be on a share, mount that", folder=str(folder))
            self.is_unconfirmed = found == _UNCONFIRMED
            if found < (known if known < _name() else _name(_FRESH_SECONDS)):
                self.problem = f"the backup folder has vanished or was replaced; {advice}"
                raise BucketError(self.problem)
            if known and found != known and not os.access(folder, os.W_OK):
                self.problem = f"cannot write to the backup folder {folder}; give it to the user with id {os.getuid()}"
                raise BucketError(self.problem)
            self.problem = f"the backup folder lacked this cluster's earlier backups; {advice}" * self.is_unconfirmed
            if found != known:
                self._remember(found)
        with suppress(OSError):  # a job that deletes old files must not take this one
            if (folder / found).stat().st_mtime < time.time() - _TOUCH_SECONDS:
                os.utime(folder / found)

    def refresh(self) -> None:
        """Like `check`, but only update `problem`."""
        with suppress(BucketError, OSError):
            self.check()

    def _remember(self, name: str) -> None:
        with disk.replacing(self._note) as file:
            file.write(name.encode())

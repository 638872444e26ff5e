"""Tells a backup folder from the empty mount point that takes its place. Everything here blocks.

The folder holds an empty file whose name is its identity, and each member notes that name in its data directory. An
older identity is refused too, since it may have been left under the mount point. `kvctl backup init` creates a newer
one. An object store needs none: its bucket is never created here, so a request to a vanished one fails by itself.

An identity is PREFIX and a time, so identities are compared as strings. A member's note is one of these, in ascending
order:

    ""              there is no note, so an empty folder is accepted and gets an identity
    _IN_USE         the folder is known to be in use, so an empty folder is refused
    _UNCONFIRMED    the folder was empty though the cluster may have used it; backups work, but a problem is reported
    PREFIX + time   the folder must have this identity or a newer one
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
_IN_USE: Final = PREFIX
_UNCONFIRMED: Final = f"{PREFIX}{0:020}"  # the oldest possible identity
_NOTE_PREFIX: Final = "destination-"  # how the name of a member's note begins
_TOUCH_SECONDS: Final = 3600.0
_FRESH_SECONDS: Final = 600  # how long a new identity can replace one that is dated in the future


def _identity_at(seconds_ago: int) -> str:
    """Return the identity that was new `seconds_ago`. Identities sort by their time."""
    return f"{PREFIX}{time.time_ns() - seconds_ago * 10**9:020}"


def initialize(folder: Path, name: str = "") -> str:
    """Give a folder a new identity, and return it. The folder is created if it is missing. Raises OSError.

    The identity is `name`, or by default that of the current time.
    """
    name = name or _identity_at(seconds_ago=0)
    disk.make_folder(folder)
    (folder / name).touch(0o600)
    sync_directory(folder)
    return name


def newest(folder: Path) -> str:
    """Return a folder's identity, or "" if it has none."""
    return max([path.name for path in folder.glob(f"{PREFIX}*[0-9]")], default="")


def _is_confirmed(identity: str) -> bool:
    return identity > _UNCONFIRMED


def _keep_fresh(file: Path) -> None:
    """Touch the file now and then, so that a job that deletes old files does not take it."""
    with suppress(OSError):
        if file.stat().st_mtime < time.time() - _TOUCH_SECONDS:
            os.utime(file)


def _has_backups(folder: Path) -> bool:
    return has_log(Bucket(folder)) or bool(job_files(Bucket(folder)))


def has_notes(data_dir: Path) -> bool:
    """Whether the member has noted any folder's identity, which earlier releases do not."""
    return any(data_dir.glob(f"{_NOTE_PREFIX}*"))


def note_source(source: Path, data_dir: Path) -> None:
    """Tell a restored member that the folder from which it was restored is in use."""
    for folder in [source, *source.parents][:3]:  # the source is FOLDER, FOLDER/FILE or FOLDER/log/TIMELINE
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
        path_hash = hashlib.sha256(os.fsencode(folder.absolute())).hexdigest()[:16]
        self._note = data_dir / f"{_NOTE_PREFIX}{path_hash}"

    def expect(self) -> None:
        """Note that the folder is in use already, so that this member never takes an empty folder for it."""
        if not self._note.exists():
            self._remember(_IN_USE)

    def check(self) -> None:
        """Raise BucketError unless this is the known folder, a newly accepted one, or in its first use.

        This also gives a new folder its identity, updates the member's note, and sets `problem` and `is_unconfirmed`.
        """
        with self._lock:
            noted = self._note.read_text() if self._note.exists() else ""
            current = self._read_identity(noted) or self._create_identity(noted)
            self.is_unconfirmed = current == _UNCONFIRMED

            refusal = self._reason_to_refuse(noted, current)
            if refusal:
                self.problem = refusal
                raise BucketError(refusal)

            if self.is_unconfirmed:
                self.problem = f"the backup folder lacked this cluster's earlier backups; {self._advice}"
            else:
                self.problem = ""
            if current != noted:
                self._remember(current)
        _keep_fresh(self._folder / current)

    def refresh(self) -> None:
        """Like `check`, but raise nothing. A refusal shows only in `problem`."""
        with suppress(BucketError, OSError):
            self.check()

    @property
    def _advice(self) -> str:
        return f"mount it, or accept it as it is with `kvctl backup init {self._folder}`"

    def _read_identity(self, noted: str) -> str:
        """Return the noted identity if the folder has it, or else the folder's newest identity, or ""."""
        if _is_confirmed(noted) and (self._folder / noted).exists():
            return noted
        return newest(self._folder)

    def _create_identity(self, noted: str) -> str:
        """Give the folder its first identity and return it. Return "" if the folder should have had one."""
        if not _is_confirmed(noted) and _has_backups(self._folder):  # an earlier release wrote no identity
            return initialize(self._folder)
        if noted:
            return ""
        identity = _UNCONFIRMED if self._may_be_used else _identity_at(seconds_ago=0)
        initialize(self._folder, identity)
        log.info("began a new backup folder", folder=str(self._folder))
        return identity

    def _reason_to_refuse(self, noted: str, current: str) -> str:
        """Return why a folder with the identity `current` must not be used, or "" if it may be."""
        # A note from a clock that ran ahead would outrank every new identity, so a recent one is accepted then too.
        is_dated_in_future = noted >= _identity_at(seconds_ago=0)
        oldest_accepted = _identity_at(seconds_ago=_FRESH_SECONDS) if is_dated_in_future else noted
        if current < oldest_accepted:
            return f"the backup folder has vanished or was replaced; {self._advice}"

        has_changed = noted and current != noted
        if has_changed and not os.access(self._folder, os.W_OK):
            return f"cannot write to the backup folder {self._folder}; give it to the user with id {os.getuid()}"
        return ""

    def _remember(self, name: str) -> None:
        with disk.replacing(self._note) as file:
            file.write(name.encode())

"""Detects that a backup folder has been replaced by an empty mount point. Everything here blocks.

Suppose that /mnt/backups is not mounted after a reboot. Backups would silently go to the empty directory on the local
disk. To detect that, the real folder holds an empty file whose name is its *identity*: PREFIX and a time. Each member
keeps a *note* in its data directory with the identity that it expects, and refuses a folder that lacks it.

`kvctl backup init` gives a folder a newer identity, which members accept. An older identity is refused, since it may
have been left under the mount point. An object store needs no identity, since a request to a vanished bucket fails.

A note has one of these values. They ascend as strings, and a folder is refused if its identity sorts before the note:

    _NO_IDENTITY    there is no note, so an empty folder is accepted and gets an identity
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
_NO_IDENTITY: Final = ""
_IN_USE: Final = PREFIX
_UNCONFIRMED: Final = f"{PREFIX}{0:020}"  # the oldest possible identity
_NOTE_PREFIX: Final = "destination-"  # how the name of a member's note begins
_TOUCH_SECONDS: Final = 3600.0
_RECENT_SECONDS: Final = 600  # how long a new identity can replace one that is dated in the future


def _identity_at(seconds_ago: int) -> str:
    """Return the identity for the time that lies `seconds_ago` in the past. Identities sort by their time."""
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
    return max([path.name for path in folder.glob(f"{PREFIX}*[0-9]")], default=_NO_IDENTITY)


def _is_confirmed(identity: str) -> bool:
    return identity > _UNCONFIRMED


def _protect_from_cleanup(file: Path) -> None:
    """Touch the file now and then, so that a job that deletes old files does not delete this one."""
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
        self._note_file = data_dir / f"{_NOTE_PREFIX}{path_hash}"

    def expect(self) -> None:
        """Note that the folder is in use already, so that this member refuses an empty folder at the same path."""
        if not self._note_file.exists():
            self._write_note(_IN_USE)

    def check(self) -> None:
        """Raise BucketError unless this is the known folder, a newly accepted one, or in its first use.

        This also gives a new folder its identity, updates the member's note, and sets `problem` and `is_unconfirmed`.
        """
        with self._lock:
            expected = self._note_file.read_text() if self._note_file.exists() else _NO_IDENTITY
            actual = self._read_identity(expected)
            if actual == _NO_IDENTITY:
                actual = self._create_identity_if_first_use(expected)
            self.is_unconfirmed = actual == _UNCONFIRMED

            refusal = self._reason_to_refuse(expected, actual)
            if refusal:
                self.problem = refusal
                raise BucketError(refusal)

            if self.is_unconfirmed:
                self.problem = f"the backup folder lacked this cluster's earlier backups; {self._advice}"
            else:
                self.problem = ""
            if actual != expected:
                self._write_note(actual)
        _protect_from_cleanup(self._folder / actual)

    def refresh(self) -> None:
        """Like `check`, but raise nothing. A refusal shows only in `problem`."""
        with suppress(BucketError, OSError):
            self.check()

    @property
    def _advice(self) -> str:
        return f"mount it, or accept it as it is with `kvctl backup init {self._folder}`"

    def _read_identity(self, expected: str) -> str:
        """Return the expected identity if the folder has it, or else its newest identity, or _NO_IDENTITY."""
        if _is_confirmed(expected) and (self._folder / expected).exists():
            return expected
        return newest(self._folder)

    def _create_identity_if_first_use(self, expected: str) -> str:
        """Give the folder its first identity and return it. Return _NO_IDENTITY if the folder should have had one."""
        if not _is_confirmed(expected) and _has_backups(self._folder):  # an earlier release wrote no identity
            return initialize(self._folder)
        if expected != _NO_IDENTITY:
            return _NO_IDENTITY
        identity = _UNCONFIRMED if self._may_be_used else _identity_at(seconds_ago=0)
        initialize(self._folder, identity)
        log.info("began a new backup folder", folder=str(self._folder))
        return identity

    def _reason_to_refuse(self, expected: str, actual: str) -> str:
        """Return why a folder with the identity `actual` must not be used, or "" if it may be."""
        # If the expected identity was made by a clock that ran ahead, every new identity would sort before it and be
        # refused. In that case, accept any identity from the last _RECENT_SECONDS.
        is_dated_in_future = expected >= _identity_at(seconds_ago=0)
        oldest_accepted = _identity_at(seconds_ago=_RECENT_SECONDS) if is_dated_in_future else expected
        if actual < oldest_accepted:
            return f"the backup folder has vanished or was replaced; {self._advice}"

        has_changed = expected not in (_NO_IDENTITY, actual)
        if has_changed and not os.access(self._folder, os.W_OK):
            return f"cannot write to the backup folder {self._folder}; give it to the user with id {os.getuid()}"
        return ""

    def _write_note(self, name: str) -> None:
        with disk.replacing(self._note_file) as file:
            file.write(name.encode())

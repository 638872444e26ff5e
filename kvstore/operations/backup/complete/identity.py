"""Detects that a backup folder has been replaced by an empty mount point. Everything here blocks.

Suppose that /mnt/backups is not mounted after a reboot. Backups would silently go to the empty directory on the local
disk. To detect that, the real folder holds a *marker*: an empty file whose name is PREFIX and a time. Each member keeps
a *note* in its data directory with the marker that it expects, and refuses a folder that lacks it.

    the member's note        the folder has no marker               the folder has a marker
    none (first use)         it gets one                            accepted
    _ANY_MARKER              it gets one if it has backups (1)      accepted
    _UNCONFIRMED_MARKER      it gets one if it has backups (1)      accepted
    a dated marker           refused                                accepted unless it is older

    (1) Otherwise it is refused.

`kvctl backup init` gives a folder a newer marker, which members accept. An older marker is refused, since it may have
been left under the mount point. An object store needs no marker, since a request to a vanished bucket fails.

At the first start after an upgrade or a restore, an empty folder needs `kvctl backup init` if the cluster may have
shipped there before. Until then the member ships to it, but reports it as failing. With a --backup-url, an emptied
--backup-dir only causes a warning.
"""

import hashlib
import os
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, final

import structlog

from kvstore.common.fsync import sync_directory
from kvstore.common.paths import exists, glob
from kvstore.operations.backup.complete import disk
from kvstore.operations.backup.complete.archive import job_files
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.drivers import BucketError
from kvstore.operations.backup.complete.timeline import IDENTITY, has_log

log = structlog.get_logger(__name__)

PREFIX: Final = IDENTITY  # how the name of a marker begins
# As strings, _NO_MARKER < _ANY_MARKER < _UNCONFIRMED_MARKER < every dated marker.
_NO_MARKER: Final = ""
# The oldest possible marker. A folder gets it if it is empty although the cluster may have used it. Backups then work,
# but a problem is reported.
_UNCONFIRMED_MARKER: Final = f"{PREFIX}{0:020}"
_ANY_MARKER: Final = PREFIX  # noted for a folder that is in use, but whose marker the member has not seen yet
_NOTE_PREFIX: Final = "destination-"  # how the name of a member's note begins
_TOUCH_SECONDS: Final = 3600.0
_RECENT_SECONDS: Final = 600  # how long a new marker can replace one that is dated in the future


def _marker_at(seconds_ago: int) -> str:
    """Return the marker for a time. Times are padded with zeros, so a newer marker compares as greater."""
    return f"{PREFIX}{time.time_ns() - seconds_ago * 10**9:020}"


def initialize(folder: Path, marker: str | None = None) -> str:
    """Create the folder if needed, add a marker (by default, for the current time), and return it. Raises OSError."""
    marker = marker or _marker_at(seconds_ago=0)
    disk.make_folder(folder)
    (folder / marker).touch(0o600)
    sync_directory(folder)
    return marker


def newest(folder: Path) -> str:
    """Return a folder's newest marker, or "" if it has none."""
    return max([path.name for path in glob(folder, f"{PREFIX}*[0-9]")], default=_NO_MARKER)


def has_notes(data_dir: Path) -> bool:
    """Whether the member has noted any folder's marker. Earlier releases wrote no notes."""
    return any(glob(data_dir, f"{_NOTE_PREFIX}*"))


def note_source(source: Path, data_dir: Path) -> None:
    """Tell a restored member that the folder from which it was restored is in use."""
    for folder in [source, *source.parents][:3]:  # the source is FOLDER, FOLDER/FILE or FOLDER/log/TIMELINE
        with suppress(BucketError):
            if newest(folder) or _has_backups(folder):
                Identity(folder, data_dir).note_in_use()


@dataclass(frozen=True, slots=True)
class _Note:
    """What a member expects to find in a folder."""

    marker: str = _NO_MARKER

    @property
    def is_first_use(self) -> bool:
        return self.marker == _NO_MARKER

    @property
    def is_dated(self) -> bool:
        """Whether the member has seen a marker with a real time."""
        return self.marker > _UNCONFIRMED_MARKER

    def accepts(self, marker: str) -> bool:
        if self.is_first_use:
            return True
        if self.marker == _ANY_MARKER:
            return marker != _NO_MARKER
        is_dated_in_future = self.marker >= _marker_at(seconds_ago=0)
        if is_dated_in_future:  # a clock ran ahead, so even a new marker is older than the noted one
            return marker >= _marker_at(seconds_ago=_RECENT_SECONDS)
        return marker >= self.marker


@final
class Identity:
    """Checks that a folder is still the one that this member knows, by comparing its marker with the member's note."""

    def __init__(self, folder: Path, data_dir: Path, *, may_be_used: bool = False) -> None:
        """may_be_used: whether the cluster may have used the folder without this member having a note of it."""
        self.problem = ""  # what the last check has found, and what to do
        self.is_unconfirmed = False  # whether the last check has found _UNCONFIRMED_MARKER
        self._folder = folder
        self._may_have_been_used = may_be_used
        self._lock = threading.Lock()
        path_hash = hashlib.sha256(os.fsencode(folder.absolute())).hexdigest()[:16]
        self._note_file = data_dir / f"{_NOTE_PREFIX}{path_hash}"

    def note_in_use(self) -> None:
        """Note that the folder is in use already, so that this member refuses an empty folder at the same path."""
        if not exists(self._note_file):
            self._write_note(_ANY_MARKER)

    def check(self) -> None:
        """Accept the folder and note its marker, or raise BucketError. A folder in its first use gets a marker."""
        with self._lock:
            note = self._read_note()
            marker = self._find_marker(note) or self._create_marker_if_allowed(note)
            refusal = self._reason_to_refuse(note, marker)
            self._set_status(marker, refusal)
            if refusal:
                raise BucketError(refusal)
            if marker != note.marker:
                self._write_note(marker)
        _protect_from_cleanup(self._folder / marker)

    def refresh(self) -> None:
        """Like `check`, but raise nothing. A refusal shows only in `problem`."""
        with suppress(BucketError, OSError):
            self.check()

    def _find_marker(self, note: _Note) -> str:
        """Return the noted marker if the folder has it, or else its newest marker, or _NO_MARKER."""
        if note.is_dated and exists(self._folder / note.marker):
            return note.marker
        return newest(self._folder)

    def _create_marker_if_allowed(self, note: _Note) -> str:
        """Give the folder its first marker and return it. Return _NO_MARKER if the folder should have had one."""
        is_from_earlier_release = not note.is_dated and _has_backups(self._folder)  # those wrote no markers
        if is_from_earlier_release:
            return initialize(self._folder)
        if note.is_first_use:
            return self._begin_new_folder()
        return _NO_MARKER

    def _begin_new_folder(self) -> str:
        marker = _UNCONFIRMED_MARKER if self._may_have_been_used else _marker_at(seconds_ago=0)
        initialize(self._folder, marker)
        log.info("began a new backup folder", folder=str(self._folder))
        return marker

    def _reason_to_refuse(self, note: _Note, marker: str) -> str:
        """Return why a folder with this marker must not be used, or "" if it may be."""
        if not note.accepts(marker):
            return f"the backup folder has vanished or was replaced; {self._advice}"

        # `kvctl backup init` may have run as another user, and created a folder that belongs to that user.
        has_new_marker = not note.is_first_use and marker != note.marker
        if has_new_marker and not os.access(self._folder, os.W_OK):
            return f"cannot write to the backup folder {self._folder}; give it to the user with id {os.getuid()}"
        return ""

    def _set_status(self, marker: str, refusal: str) -> None:
        self.is_unconfirmed = marker == _UNCONFIRMED_MARKER
        if refusal:
            self.problem = refusal
        elif self.is_unconfirmed:
            self.problem = f"the backup folder lacked this cluster's earlier backups; {self._advice}"
        else:
            self.problem = ""

    @property
    def _advice(self) -> str:
        return f"mount it, or accept it as it is with `kvctl backup init {self._folder}`"

    def _read_note(self) -> _Note:
        return _Note(self._note_file.read_text()) if exists(self._note_file) else _Note()

    def _write_note(self, marker: str) -> None:
        with disk.replacing(self._note_file) as file:
            file.write(marker.encode())


def _protect_from_cleanup(file: Path) -> None:
    """Touch the file now and then, so that a job that deletes old files does not delete this one."""
    with suppress(OSError):
        if file.stat().st_mtime < time.time() - _TOUCH_SECONDS:
            os.utime(file)


def _has_backups(folder: Path) -> bool:
    return has_log(Bucket(folder)) or bool(job_files(Bucket(folder)))

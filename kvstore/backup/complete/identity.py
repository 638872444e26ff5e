"""Tells a backup folder from the empty mount point that takes its place. Everything here blocks.

The folder holds an empty file whose name is its identity, and each member notes that name in its data directory. An
older identity is refused too, since it may have been left under the mount point. `kvctl backup init` creates a newer
one. An object store needs none: its bucket is never created here, so a request to a vanished one fails by itself.
"""

import hashlib
import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, final

from kvstore.backup.complete import disk
from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.drivers import BucketError
from kvstore.backup.complete.timeline import has_log

PREFIX: Final = ".kvstore-destination-"
VANISHED: Final = "has vanished or was replaced; mount it again, or accept the new one with `kvctl backup init FOLDER`"
_TOUCH_SECONDS: Final = 3600.0


def initialize(folder: Path) -> str:
    """Give a folder a new identity, and return it. Raises OSError."""
    name = f"{PREFIX}{time.time_ns():020}"
    disk.make_folder(folder)
    with disk.replacing(folder / name):
        return name


def _newest(folder: Path) -> str:
    return max([path.name for path in folder.glob(f"{PREFIX}*[0-9]")], default="")


@final
class Identity:
    """A member's note of one folder's identity."""

    def __init__(self, folder: Path, data_dir: Path) -> None:
        self.has_vanished = False  # the result of the last check
        self._folder = folder
        self._lock = threading.Lock()
        self._note = data_dir / f"destination-{hashlib.sha256(os.fsencode(folder.absolute())).hexdigest()[:16]}"

    def expect(self) -> None:
        """Note that other members use the folder already, so that this one never takes an empty folder for it."""
        if not self._note.exists():
            self._remember(PREFIX)

    def check(self) -> None:
        """Raise BucketError unless this is the known folder, a newly accepted one, or in its first use."""
        with self._lock:
            known = self._note.read_text() if self._note.exists() else ""
            found = known if known and (self._folder / known).exists() else _newest(self._folder)
            # The log of an earlier release has no identity yet.
            if not found and (not known or (known == PREFIX and has_log(Bucket(self._folder)))):
                found = initialize(self._folder)
            self.has_vanished = found < known
            if self.has_vanished:
                raise BucketError(f"the backup folder {self._folder} {VANISHED}")
            if found != known:
                self._remember(found)
        with suppress(OSError):  # a job that deletes old files must not take this one
            if (self._folder / found).stat().st_mtime < time.time() - _TOUCH_SECONDS:
                os.utime(self._folder / found)

    def _remember(self, name: str) -> None:
        with disk.replacing(self._note) as file:
            file.write(name.encode())

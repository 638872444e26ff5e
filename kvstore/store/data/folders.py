"""The state directories of a member, and the file CURRENT, which names the one in use.

    DATA/CURRENT          "1 state-120": the format, and the folder in use
    DATA/state-120/       a state that was installed as the snapshot of entry 120
    DATA/state-0/         the state of a member that has never installed a snapshot
    DATA/state-560.part/  a snapshot that is being received; its files are named by their hashes or tags
    DATA/snapshot-3/      a frozen copy of the state that is being sent, the third one of this process

One rename of CURRENT replaces the state: the old directory is in use before it, and the new one after it. Both are
complete and durable at that moment. A directory that CURRENT does not name is removed at the next start.

    state-560.part/ created, filled, fsynced -> renamed to state-560/ -> CURRENT.new fsynced -> renamed to CURRENT

A partially received snapshot is kept across a restart, since the next snapshot has many of the same files.

CURRENT is written before the first state directory is created, so state directories without it indicate corruption.
Data directories of older versions have one directory `state/` and no CURRENT.
"""

import re
import shutil
from pathlib import Path
from typing import Final, final

import structlog

from kvstore.common import failpoints
from kvstore.common.fsync import sync_directory, write_synced
from kvstore.common.headroom import free_disk_bytes
from kvstore.common.paths import exists, is_dir
from raft.types import Index

log = structlog.get_logger(__name__)

FORMAT: Final = 1
CURRENT_FILE: Final = "CURRENT"
OLD_STATE: Final = "state"  # the state folder in data directories of older versions, which have no CURRENT
FIRST_STATE: Final = "state-0"
# The advice in errors about an unusable data directory, which may hold the only copy of the data.
RECOVERY: Final = (
    "Do not delete the directory. If the other members have a quorum, replace this member "
    "(docs/operations/membership.md#a-member-lost-its-disk); otherwise see docs/operations/disaster-recovery.md"
)

_STATE_NAME: Final = re.compile(r"state-(0|[1-9][0-9]{0,18})")  # state-120
_PARTIAL_NAME: Final = re.compile(r"state-(?P<index>[1-9][0-9]{0,18})\.part")  # state-560.part
# Matches the names that this package or a backup creates. A .tmp folder is an unfinished RocksDB checkpoint, and
# snapshot-file-* comes from kvstore/operations/backup/etcd/save.py. Examples: state-120, state-560.part,
# snapshot-3.tmp.
_OWN_NAMES: Final = re.compile(r"(state|snapshot)-[0-9]+(\.part|\.tmp)?|snapshot-file-\w+|CURRENT\.new")


class FolderError(Exception):
    """The data directory is damaged or of a newer version. The text says what to do."""


@final
class StateFolders:
    """The folders of one data directory. All methods block, but only those that remove a state are slow."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.current = path / FIRST_STATE  # the folder in use; valid after `open_current`

    @property
    def installed_index(self) -> Index:
        """The index of the snapshot that the current state came from; 0 if it was built from the log alone."""
        return int(self.current.name.removeprefix("state-"))

    def open_current(self) -> Path:
        """Set `current` to the state's folder, and return it. Raises FolderError, OSError.

        This writes CURRENT if it is missing, and renames the folder of an older version. In a new data directory, the
        folder does not exist yet.
        """
        name = self._read_current()
        if name is None:
            self._check_no_state_exists()
            name = FIRST_STATE
            self._write_current(name)
        self.current = self.path / name
        self._migrate_old_state()
        return self.current

    def _migrate_old_state(self) -> None:
        old = self.path / OLD_STATE
        if exists(old) and not exists(self.current):
            old.rename(self.current)
            sync_directory(self.path)

    def _read_current(self) -> str | None:
        """Return the folder name in CURRENT, or None if there is no such file. Raises FolderError."""
        try:
            text = (self.path / CURRENT_FILE).read_text(encoding="ascii", errors="replace")
        except FileNotFoundError:
            return None
        version, _, name = text.strip().partition(" ")
        if version.isdecimal() and int(version) > FORMAT:
            raise FolderError(
                f"{self.path / CURRENT_FILE} has format {version}, but this version supports {FORMAT}; "
                "run the version that wrote it, or a newer one"
            )
        if version != str(FORMAT) or not _STATE_NAME.fullmatch(name):
            raise FolderError(
                f"{self.path / CURRENT_FILE} is corrupt ({text[:80]!r}); restore it from a copy. {RECOVERY}"
            )
        return name

    def _check_no_state_exists(self) -> None:
        states = sorted(path.name for path in self.path.iterdir() if _STATE_NAME.fullmatch(path.name))
        if states:
            raise FolderError(
                f"{self.path} has {', '.join(states)} but no {CURRENT_FILE}; restore that file. {RECOVERY}"
            )

    def _write_current(self, name: str) -> None:
        """Write CURRENT atomically and durably."""
        new = self.path / (CURRENT_FILE + ".new")
        write_synced(new, f"{FORMAT} {name}\n")
        failpoints.fail("snapshotBeforeCurrent")
        new.replace(self.path / CURRENT_FILE)
        sync_directory(self.path)
        failpoints.fail("snapshotAfterCurrent")

    def switch_to(self, index: Index) -> None:
        """Make state-`index` the current folder. The folder must be complete and durable."""
        folder = self.state(index)
        assert is_dir(folder)
        self._write_current(folder.name)
        self.current = folder

    def state(self, index: Index) -> Path:
        return self.path / f"state-{index}"

    def partial_folder(self, index: Index) -> Path:
        return self.path / f"state-{index}.part"

    def frozen_copy(self, number: int) -> Path:
        return self.path / f"snapshot-{number}"

    def partial_index(self) -> Index:
        """Return the index of the partially received snapshot, or 0 if there is none."""
        matches = [_PARTIAL_NAME.fullmatch(path.name) for path in self.path.iterdir()]
        return max([int(match["index"]) for match in matches if match], default=0)

    def orphans(self) -> list[Path]:
        """Return all states, frozen copies and temporary files, except the current state and the partial snapshot."""
        ours = [path for path in self.path.iterdir() if _OWN_NAMES.fullmatch(path.name)]
        in_use = (self.current, self.partial_folder(self.partial_index()))
        return sorted(path for path in ours if path not in in_use)

    def remove_orphans(self) -> None:
        """Remove what an earlier process left behind. Call it only before this process takes any snapshot."""
        for path in self.orphans():
            log.info("removing the remains of an interrupted snapshot", name=path.name)
            if is_dir(path):
                shutil.rmtree(path)
            else:
                path.unlink()

    def free_bytes(self) -> int:
        """How much space is free on the disk."""
        return free_disk_bytes(self.path)

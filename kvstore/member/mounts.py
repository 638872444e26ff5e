"""Warns if a member's data or backups are in a folder that is deleted with its systemd service or its container.

In a line of Linux's mount table, the fourth field is the mounted directory and the fifth is the mount point. The type
of the file system follows the dash:

    36 35 8:1 /tmp/systemd-private-1f-kvstore.service-x/tmp /tmp rw - ext4 /dev/sda1 rw
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from kvstore.common.locations import parse_location
from kvstore.settings.config import ServerConfig


def temporary_folder_warnings(config: ServerConfig, table: Path = Path("/proc/self/mountinfo")) -> Iterator[str]:
    """Yield a warning for a folder in systemd's private /tmp, or in a container's /mnt/backups without a volume."""
    with suppress(OSError):  # only Linux has the table
        mounts = _read_mounts(table)
        for folder in _folders(config):
            mount_line = _mount_of(folder, mounts)
            is_container_file_system = " - overlay " in mount_line
            if "/systemd-private-" in mount_line:
                yield f"systemd deletes {folder} when the service stops (PrivateTmp); use another folder"
            elif is_container_file_system and folder.is_relative_to("/mnt/backups"):
                yield f"{folder} is deleted with the container; mount a volume on /mnt/backups"


def _read_mounts(table: Path) -> dict[Path, str]:
    """Return the lines of the mount table by their mount points."""
    mounts = {}
    for line in table.read_text(errors="replace").split("\n"):
        if line:
            mount_point = line.split()[4]
            mounts[Path(mount_point)] = line
    return mounts


def _folders(config: ServerConfig) -> Iterator[Path]:
    """Yield the member's data directory and, if it is local, its backup folder.

    Symbolic links are not resolved, because that would block if a network share does not respond.
    """
    yield config.data_dir.absolute()
    backups = parse_location(config.backup_url) if config.backup_url else config.backup_dir
    if isinstance(backups, Path):
        yield backups.absolute()


def _mount_of(folder: Path, mounts: dict[Path, str]) -> str:
    """Return the line of the innermost mount that contains the folder, or ""."""
    for path in (folder, *folder.parents):
        if path in mounts:
            return mounts[path]
    return ""

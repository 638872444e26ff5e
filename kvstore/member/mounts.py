"""Finds the folders of a member that do not outlast its service or its container."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from kvstore.common.locations import parse_location
from kvstore.settings.config import ServerConfig


def temporary_folder_warnings(config: ServerConfig, table: Path = Path("/proc/self/mountinfo")) -> Iterator[str]:
    """Yield a warning if the data or the backups are in systemd's private /tmp, or in the image's bare mount point."""
    with suppress(OSError):  # only Linux has the table
        mounts = {Path(line.split()[4]): line for line in table.read_text(errors="replace").split("\n") if line}
        for place in (config.data_dir, parse_location(config.backup_url) if config.backup_url else config.backup_dir):
            if isinstance(place, Path):
                folder = place.absolute()  # resolving links would block on a share that hangs
                mount = next((mounts[one] for one in (folder, *folder.parents) if one in mounts), "")
                if "/systemd-private-" in mount:
                    yield f"systemd deletes {folder} when the service stops (PrivateTmp); use another folder"
                elif " - overlay " in mount and folder.is_relative_to("/mnt/backups"):
                    yield f"{folder} is deleted with the container; mount a volume on /mnt/backups"

"""Names, packs and unpacks the samples."""

import fcntl
import json
import os
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.releases import releases

FOLDER = Path(__file__).parent
ACKNOWLEDGED = "acknowledged.json"
BACKUPS = "backups"  # the --backup-dir in a sample

# The commit of each release, by a name such as "0.3.0" or "0.2.0-first-build".
RELEASES = {release.replace(",", "").replace(" ", "-"): commit for release, commit in releases().items()}


def pack(name: str, path: Path, acknowledged: list[dict]) -> None:
    """Save the folders in `path` as a sample. `acknowledged` has the result of each run of the load."""
    (path / ACKNOWLEDGED).write_text(json.dumps(acknowledged, indent=1))
    with tarfile.open(FOLDER / f"{name}.tar.xz", "w:xz") as archive:
        for child in sorted(path.iterdir()):
            if child.suffix != ".log":
                archive.add(child, child.name)


def unpack(name: str, path: Path) -> list[dict]:
    """Extract a sample into `path`, and return what each run of the load was acknowledged."""
    with tarfile.open(FOLDER / f"{name}.tar.xz") as archive:
        archive.extractall(path)
    return json.loads((path / ACKNOWLEDGED).read_text())


@contextmanager
def recorded_peer_ports() -> Iterator[list[int]]:
    """Wait until no other process uses the ports at which the members of a sample dial each other, and yield them."""
    with open(f"/tmp/kvstore-sample-ports-{os.getuid()}", "w") as lock:  # test runs may differ in TMPDIR
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield [11_981, 11_982, 11_983]  # below those of tests/support/ports.py

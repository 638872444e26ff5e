"""A disk that can fill up, hang, fail and lose power: an ext4 image mounted as one member's data directory.

A power cut is simulated with EXT4_IOC_SHUTDOWN. After it nothing reaches the image, unsynced writes are lost, and the
next mount finds what it would after a real power cut, including a half-written journal. Just before the shutdown, some
unsynced pages are flushed, so that the end of the log is torn.

The image's name begins with the network's prefix, by which tests.jepsen.guard finds the mounts to clean up.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import random
import struct
import subprocess
from pathlib import Path

from tests.jepsen.network import run

SIZE = 192 << 20
SHUTDOWN = 0x8004587D  # EXT4_IOC_SHUTDOWN
NO_LOG_FLUSH = 2
SYNC_RANGE = 7  # flags of sync_file_range(2): wait before, write, wait after
TORN = 0.5  # the share of unsynced pages that are flushed before a power cut
TAIL_BYTES = 512 << 10
HANG_SECONDS = 0.3
OLD = b"synced"
NEW = b"unsync"


class Disk:
    def __init__(self, image: Path, mountpoint: Path) -> None:
        self.image = image
        self.mountpoint = mountpoint
        self._life = 1
        self._writers: list[subprocess.Popen[bytes]] = []
        self.data = mountpoint / "data"
        self._canary = mountpoint / "canary"
        self._filler = mountpoint / "filler"

    def make(self) -> None:
        with self.image.open("wb") as file:
            file.truncate(SIZE)
        run("mkfs.ext4", "-q", "-F", "-m", "0", str(self.image))
        self.mountpoint.mkdir(parents=True)
        self.mount()
        os.chown(self.mountpoint, self.mountpoint.parent.stat().st_uid, -1)  # the member may run as another user
        with self._canary.open("wb") as file:
            file.write(OLD)
            file.flush()
            os.fsync(file.fileno())

    def mount(self) -> None:
        run("mount", "-o", "loop", str(self.image), str(self.mountpoint))

    def unmount(self) -> None:
        run("umount", str(self.mountpoint))

    def revive(self) -> None:
        """Mount the disk again after `shut_down`. It has only the data that had reached the image file."""
        self.unmount()
        # Copy the image, because a mount namespace created meanwhile may still hold the old, shut-down file system.
        dead = self.image
        self._life = self._life + 1
        self.image = dead.with_name(f"{dead.name.partition('.')[0]}.{self._life}.img")
        run("cp", "--sparse=always", str(dead), str(self.image))
        dead.unlink()
        self.mount()

    @property
    def free(self) -> int:
        stat = os.statvfs(self.mountpoint)
        return stat.f_bavail * stat.f_frsize

    def fill(self) -> None:
        """Fill the disk up to its last block."""
        with contextlib.suppress(FileNotFoundError):
            self._filler.unlink()
        descriptor = os.open(self._filler, os.O_WRONLY | os.O_CREAT | os.O_SYNC, 0o600)
        try:
            size = 1 << 20
            at = 0
            while size >= 1024:
                try:
                    os.posix_fallocate(descriptor, at, size)
                    at += size
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    size //= 2
        finally:
            os.close(descriptor)

    def empty(self) -> None:
        self._filler.unlink(missing_ok=True)

    def freeze(self) -> None:
        """Freeze the file system. Until `thaw`, a process that writes to it is blocked and cannot be killed."""
        run("fsfreeze", "-f", str(self.mountpoint))

    def thaw(self) -> None:
        run("fsfreeze", "-u", str(self.mountpoint))
        while self._writers:
            self._writers.pop().wait()

    def wake(self) -> None:
        """Thaw the file system if it is frozen."""
        subprocess.run(["fsfreeze", "-u", str(self.mountpoint)], check=False, stderr=subprocess.DEVNULL)

    def hangs(self) -> bool:
        """Return whether a write to the disk blocks."""
        writer = subprocess.Popen(["touch", str(self._canary)])
        self._writers.append(writer)
        try:
            writer.wait(HANG_SECONDS)
        except subprocess.TimeoutExpired:
            return True
        return False

    def shut_down(self, rng: random.Random | None = None) -> None:
        """Make every write fail from now on, and lose the unsynced data. With `rng`, a random part of it survives."""
        with self._canary.open("r+b", buffering=0) as file:
            file.write(NEW)
        if rng is not None:
            self._tear(rng)
        descriptor = os.open(self.mountpoint, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, SHUTDOWN, struct.pack("=I", NO_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def _tear(self, rng: random.Random) -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        newest = max(self.data.glob("log/*.log"), default=None)
        if newest is None:
            return
        with newest.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            for page in range(max(0, size - TAIL_BYTES) & ~4095, size, 4096):
                if rng.random() < TORN:
                    libc.sync_file_range(file.fileno(), ctypes.c_int64(page), ctypes.c_int64(4096), SYNC_RANGE)

    def lost_what_was_not_synced(self) -> bool:
        """Return whether the last `shut_down` lost an unsynced write. The disk must be mounted again first."""
        return self._canary.read_bytes() == OLD

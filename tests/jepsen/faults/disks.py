"""Disks that fill up, hang, fail, lose power or corrupt data. A member may exit but never return wrong data.

All faults except corruption need the member's data on its own Disk.
"""

from __future__ import annotations

import subprocess
import time
from pathlib import Path

from raft.storage.dump import read_log
from raft.storage.record import HEAD
from tests.jepsen.disk import Disk
from tests.jepsen.faults.base import Fault, Repeated, push
from tests.support.cluster import Member
from tests.support.waiting import wait_for

PUSH_SECONDS = (0.05, 0.1)
SLOW_SECONDS = (0.05, 0.3)
# Log messages about a failed disk. A member logs one of them as it exits, or when it cannot store a snapshot.
LAST_WORDS = (
    "member is exiting after a fatal error",
    " dies",
    "free or replace the disk",
    "cannot receive a snapshot: [Errno",
)
REFUSED = "must not rejoin"  # what a member logs about a corrupt log
BATCHES_MIN, BATCH_BYTES = 4, 32 << 10  # the number and size of the log batches that are written before a bit flips
LAST_BATCH_BYTES = 80 << 10  # the usual limit of a log's last batch: another fault's `push` plus client writes
CATCH_UP_SECONDS = 5.0
UNSYNCED_SECONDS = 0.5  # how long a member is held between a write and its sync


class OnDisk(Fault):
    needs: tuple[str, ...] = ("disk image",)
    layer = "process"
    ours = True
    how_many = "one"

    def choose(self) -> str:
        self.victims = self.pick(self.how_many)
        return " ".join(member.name for member in self.victims)

    def disk(self, member: Member) -> Disk:
        return self.system.disks[member.name]

    def all_ended(self) -> str:
        """Wait until all victims have exited by themselves. Return a complaint if any did not log a fatal error."""

        def ended() -> bool:
            push(self.system.cluster.running)
            return not any(member.running for member in self.victims)

        wait_for(ended, f"the end of {self.victims}")
        silent = [member.name for member in self.victims if LAST_WORDS[0] not in member.log()]
        return f"{silent} exited without reporting it" if silent else ""

    def start(self) -> None:
        for member in self.victims:
            if not member.running:
                member.start()

    def healed(self) -> str:
        for member in self.victims:
            member.wait_ready()
        return ""


class Full(Repeated, OnDisk):
    """The victims' disks are full, while writes to the cluster continue."""

    def prepare(self) -> str:
        what = self.choose()
        for member in self.victims:
            member.expected += LAST_WORDS
            self.disk(member).fill()
        return what

    def again(self) -> None:
        push(self.system.cluster.running)
        self.pause(*PUSH_SECONDS)

    def bites(self) -> str:
        return self.all_ended()

    def end(self) -> None:
        super().end()
        for member in self.victims:
            member.kill()  # even a victim that still runs may exit at any moment, so restart them all
            self.disk(member).empty()
        self.start()


class Dead(OnDisk):
    """Every write and sync on the victims' disks fails. Afterwards each disk returns with only its synced data."""

    def begin(self) -> str:
        what = self.choose()
        for member in self.victims:
            member.expected += LAST_WORDS
            self.disk(member).shut_down()
        return what

    def bites(self) -> str:
        return self.all_ended()

    def end(self) -> None:
        for member in self.victims:
            member.kill()
            self.disk(member).revive()
        self.start()


class PowerCut(OnDisk):
    """The victims lose power between a write and its sync. A random part of the unsynced data is lost."""

    def begin(self) -> str:
        what = self.choose()
        for member in self.victims:
            member.expected += LAST_WORDS  # it may notice the disk failure before it is killed
        self._wait_for_a_write()
        for member in self.victims:
            self.disk(member).shut_down(self.rng)
            member.kill()
        for member in self.victims:
            self.disk(member).revive()
        return what

    def _wait_for_a_write(self) -> None:
        """Hold the victims at a failpoint between a write and its sync."""
        for member in self.victims:
            member.arm("walBeforeSync", f"1*sleep({UNSYNCED_SECONDS * 1000:.0f})")
        push(self.system.cluster.running, UNSYNCED_SECONDS / 2)

    def bites(self) -> str:
        kept = [one.name for one in self.victims if not self.disk(one).lost_what_was_not_synced()]
        running = [one.name for one in self.victims if one.running]
        return f"{kept} have kept what was not synced; {running} run" if kept or running else ""

    def end(self) -> None:
        self.start()


class Hanging(OnDisk):
    """The victims' disks are frozen: writes block instead of failing."""

    def begin(self) -> str:
        what = self.choose()
        for member in self.victims:
            self.disk(member).freeze()
        return what

    def bites(self) -> str:
        def waits() -> bool:
            push(self.system.cluster.running)
            return any(_blocked(member) for member in self.victims)

        wait_for(waits, "a member waits for its disk", 10)
        well = [member.name for member in self.victims if not self.disk(member).hangs()]
        return f"the disks of {well} do not hang" if well else ""

    def end(self) -> None:
        for member in self.victims:
            self.disk(member).thaw()

    def healed(self) -> str:
        for member in self.victims:
            wait_for(lambda member=member: member.status(), f"{member.name} answers")  # type: ignore[misc]
        return ""


class SlowDisk(Repeated, Hanging):
    """The victims' disks repeatedly freeze for a moment."""

    def bites(self) -> str:
        wait_for(lambda: any(_blocked(member) for member in self.victims), "a member waits for its disk", 10)
        return ""

    def prepare(self) -> str:
        return self.choose()

    def again(self) -> None:
        for member in self.victims:
            self.disk(member).freeze()
        push(self.system.cluster.running, SLOW_SECONDS[0])
        self.pause(*SLOW_SECONDS)
        for member in self.victims:
            self.disk(member).thaw()
        self.pause(*SLOW_SECONDS)

    def end(self) -> None:
        Repeated.end(self)


def _blocked(member: Member) -> bool:
    """Return whether a thread of the member is in uninterruptible sleep."""
    threads = Path(f"/proc/{member.pid}/task").glob("*/stat")
    return any(one.read_text().rpartition(")")[2].split()[0] == "D" for one in threads)


class SyncError(OnDisk):
    """strace makes the next fdatasync fail once. The member must not retry it, as a retry would falsely succeed."""

    needs = ("strace inject",)

    def begin(self) -> str:
        what = self.choose()
        self._tracers = []
        for member in self.victims:
            member.expected += LAST_WORDS
            inject = "inject=fsync,fdatasync:error=EIO:when=1"
            command = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e", inject]
            self._tracers.append(
                subprocess.Popen(
                    [*self.system.network.enter(member.name), *command, "-p", str(member.pid)], start_new_session=True
                )
            )
        return what

    def bites(self) -> str:
        return self.all_ended()

    def end(self) -> None:
        for tracer in self._tracers:
            tracer.terminate()
            tracer.wait(10)
        self.start()


class BitFlip(Fault):
    """Stops a minority and flips a bit in each member's synced log.

    Those members must refuse to start until the bit is restored.
    """

    layer = "process"
    ours = True
    leaves_majority = True

    def begin(self) -> str:
        for _ in range(BATCHES_MIN):
            push(self.system.cluster.running, size=BATCH_BYTES)
        self.victims = self.pick("minority")
        # A follower gets entries later than the majority does, and a put may fail during an election.
        end = time.monotonic() + CATCH_UP_SECONDS
        while time.monotonic() < end and any(_used(_fullest_segment(one)) <= LAST_BATCH_BYTES for one in self.victims):
            push(self.system.cluster.running, size=BATCH_BYTES // 8)
            time.sleep(PUSH_SECONDS[1])
        self.flipped: list[tuple[Path, int, bytes]] = []
        self.damaged: set[str] = set()
        told = []
        for member in self.victims:
            member.kill()
            member.expected.append(REFUSED)
            told.append(f"{member.name}@{self._flip(member)}")
            member.start()
        return " ".join(told)

    def _flip(self, member: Member) -> str:
        """Flip a bit before the last batch, because corruption in the last batch would look like a torn write."""
        path = _fullest_segment(member)
        content = path.read_bytes()
        safe = min(_used(path) - LAST_BATCH_BYTES, _last_batch(path))
        if safe <= 0:
            return "nothing"  # the log is too short, because another fault keeps the member from catching up
        at = self.rng.randrange(safe)
        self.flipped.append((path, at, content[at : at + 1]))
        with path.open("r+b") as file:
            file.seek(at)
            file.write(bytes([content[at] ^ 1 << self.rng.randrange(8)]))
        self.damaged.add(member.name)
        return f"{path.name}:{at}"

    def bites(self) -> str:
        damaged = [member for member in self.victims if member.name in self.damaged]
        for member in damaged:
            member.wait_exit()
        silent = [member.name for member in damaged if REFUSED not in member.log()]
        return "no bit has flipped" if not damaged else f"{silent} exited without reporting it" if silent else ""

    def end(self) -> None:
        for member in self.victims:
            if member.name in self.damaged:
                member.wait_exit()
            member.kill()
        for path, at, byte in self.flipped:
            with path.open("r+b") as file:
                file.seek(at)
                file.write(byte)
        for member in self.victims:
            member.start()

    def healed(self) -> str:
        for member in self.victims:
            member.wait_ready()
        return ""


def _fullest_segment(member: Member) -> Path:
    return max((member.data_dir / "log").glob("*.log"), key=_used)


def _last_batch(path: Path) -> int:
    """Return the offset of a segment's last batch. That of a member which has just caught up can have any size."""
    last = max((record.offset for record in read_log(path.parent).records() if record.path == path), default=0)
    return HEAD.unpack_from(path.read_bytes(), last)[3] if last else 0


def _used(path: Path) -> int:
    try:
        return len(path.read_bytes().rstrip(b"\0"))
    except FileNotFoundError:  # a running member has removed the segment
        return 0


def on(how_many: str, base: type[OnDisk]) -> type[OnDisk]:
    return type(
        f"{base.__name__}_{how_many}",
        (base,),
        {"how_many": how_many, "leaves_majority": how_many not in {"majority", "all"}},
    )


DISKS: dict[str, type[Fault]] = {
    **{f"disk-full-{how}": on(how, Full) for how in ("one", "leader", "majority")},
    **{f"disk-dead-{how}": on(how, Dead) for how in ("one", "leader")},
    **{f"disk-hang-{how}": on(how, Hanging) for how in ("leader", "majority")},
    "disk-slow": on("minority", SlowDisk),
    "sync-error": on("leader", SyncError),
    **{f"power-cut-{how}": on(how, PowerCut) for how in ("one", "majority", "all")},
    "bit-flip": BitFlip,
}

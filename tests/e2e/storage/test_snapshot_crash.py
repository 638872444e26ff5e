"""Kills a member with SIGKILL at every step of taking, receiving and installing a snapshot, and of the next start.

A first run without a kill records the steps (snapshot_crash_child.py explains their names). Then, for each step, a
process is killed just before that step, and the data directory is reopened (S-25). The checks:
- The directory opens, and holds either the old state or the new state.
- The log holds the entries that the state lacks, and no entry that conflicts with the state.
- No temporary files remain, and the member's term and vote have not gone back.

For the second kill, a normal run tries a fixed sample of the steps (CRASH_SEED selects others), and `make test-all`
tries all of them.

SIGKILL does not lose data that has reached the kernel, so the order of fsyncs and renames is checked separately (S-51).
"""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.data.directory import OpenMember
from kvstore.store.state.applier import Applier
from raft.types import Entry, HardState
from tests.e2e.storage.snapshot_crash_child import META, SNAPSHOT, Step, close, opened, snapshots_of
from tests.kvstore.store.state.support import MEMBER, Sinks, entry, state_hash
from tests.support.cluster import clean_environment
from tests.support.seed import share

KILLED = -signal.SIGKILL
OLD, NEW = 12, 40  # the follower's applied index, and the snapshot's index
TERM = 3
FOLLOWER = HardState(TERM, 9, OLD)


def entries(first: int, last: int, term: int) -> list[Entry]:
    return [
        Entry(index, term, entry(index, index, [PutRequest(key=b"k%d" % (index % 7), value=b"%d" % index * 50)]).data)
        for index in range(first, last + 1)
    ]


async def apply(member: OpenMember, given: list[Entry]) -> None:
    await Applier(member.store, Tasks(member.store), MEMBER, 1, Sinks()).apply(list(given))


@dataclass(frozen=True, slots=True)
class World:
    """The prepared folders of a leader and a follower, and the hashes of the old and the new state."""

    leader: Path
    follower: Path
    old: str
    new: str


async def prepare(path: Path) -> World:
    base = path / "base"
    leader = path / "leader"
    follower = path / "follower"
    member = await opened(base)
    first = entries(1, OLD, 1)
    member.storage.save(HardState(1, 0, OLD), first, True)
    await apply(member, first[:8])
    await member.store.flush()
    await apply(member, first[8:])  # not flushed, so a restart may find the store at index 8
    old = state_hash(member.store)
    await close(member)
    shutil.copytree(base, leader)
    shutil.copytree(base, follower)

    member = await opened(leader)
    rest = entries(OLD + 1, NEW, TERM)
    member.storage.save(HardState(TERM, 9, NEW), rest, True)
    await apply(member, [*first[member.store.applied_index :], *rest])
    new = state_hash(member.store)
    snapshots = snapshots_of(member)
    reader = await snapshots.take()
    shutil.copytree(leader / "data" / "snapshot-1", follower / SNAPSHOT)
    (follower / META).write_text(json.dumps([reader.index, reader.term]))
    reader.close()
    await close(member, snapshots)

    member = await opened(follower)
    # Uncommitted entries that conflict with the leader's log. Installing the snapshot discards them (S-22, S-23).
    member.storage.save(FOLLOWER, entries(OLD + 1, NEW + 5, 2), True)
    await close(member)
    return World(leader, follower, old, new)


class Children:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._count = 0
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.e2e.storage.snapshot_crash_child"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=clean_environment(),
            text=True,
            start_new_session=True,  # so that `close` kills its children too
        )

    def run(self, what: str, start: Path, last: Step | None) -> tuple[Path, int]:
        """Run one job and return its folder and exit code."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        folder = self._path / str(self._count)
        self._count += 1
        print(json.dumps([what, str(folder), str(start), last]), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, "the child is gone; its stderr says why"
        return folder, int(line)

    def steps(self, what: str, start: Path) -> list[Step]:
        """Run a process without killing it, and return its steps as (name, occurrence)."""
        folder, end = self.run(what, start, None)
        assert end == 0
        seen: Counter[str] = Counter()
        found: list[Step] = []
        for name in (folder / "steps").read_text().splitlines():
            seen[name] += 1
            found.append((name, seen[name]))
        return found

    def close(self) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()


@pytest.fixture
def children(tmp_path: Path) -> Iterator[Children]:
    made = Children(tmp_path / "runs")
    (tmp_path / "runs").mkdir()
    yield made
    made.close()


async def check(folder: Path, world: World) -> str:
    """Open the data directory of a killed process, check it, and return which state it holds: "old" or "new"."""
    member = await opened(folder)
    try:
        storage = member.storage
        store = member.store
        names = sorted(path.name for path in (folder / "data").iterdir())
        if store.applied_index != NEW and f"state-{NEW}.part" in names:
            names.remove(f"state-{NEW}.part")  # kept so that the next transfer can resume
        files = ["CURRENT", "LOCK", "bootstrap-with-features", "log", "member.json"]
        assert names == [*files, member.folders.current.name]
        assert member.loaded.hard_state.term == TERM
        if store.applied_index == NEW:
            assert state_hash(store) == world.new
            assert storage.term_at(NEW) == TERM
            assert storage.last_index == NEW or storage.first_index == 1  # the leader's own log is unchanged
            return "new"
        assert store.applied_index <= OLD
        assert (member.loaded.hard_state, storage.last_index) == (FOLLOWER, NEW + 5)
        await apply(member, storage.entries(store.applied_index + 1, OLD, 1 << 30))
        assert state_hash(store) == world.old
        return "old"
    finally:
        await close(member)


def check_all(children: Children, world: World, what: str, start: Path, one_in: int = 1) -> list[str]:
    """Kill a process at one in every `one_in` steps, and return the state ("old" or "new") found after each kill."""
    found: list[str] = []
    steps = children.steps(what, start)
    for step in share(steps, -(-len(steps) // one_in), "CRASH_SEED"):
        folder, end = children.run(what, start, step)
        assert end == KILLED, f"{step} was not reached"
        try:
            found.append(asyncio.run(check(folder, world)))
        except BaseException as error:
            error.add_note(f"died before {step} of {what}; see {folder}")
            raise
        shutil.rmtree(folder)
    return found


@pytest.mark.timeout(120)
def test_state_survives_a_kill_at_every_step_of_taking_a_snapshot(children: Children, tmp_path: Path) -> None:
    world = asyncio.run(prepare(tmp_path))
    names = [name for name, _ in children.steps("take", world.leader)]
    assert {"rocksdb flush", "rocksdb freeze"} < set(names)
    assert any(name.startswith("unlink") for name in names)
    assert set(check_all(children, world, "take", world.leader)) == {"new"}


@pytest.mark.timeout(120)
def test_kill_during_a_snapshot_installation_leaves_the_old_or_the_new_state(
    children: Children, tmp_path: Path
) -> None:
    world = asyncio.run(prepare(tmp_path))
    names = [name for name, _ in children.steps("receive", world.follower)]
    found = check_all(children, world, "receive", world.follower)
    swing = names.index("replace data/CURRENT.new")
    assert found == ["old"] * (swing + 1) + ["new"] * (len(names) - swing - 1)
    assert any("log" in name for name in names[swing + 1 :]), "the log is reset after the swing"


@pytest.mark.timeout(120)
def test_state_survives_a_second_kill_at_every_step_of_the_recovery(children: Children, tmp_path: Path) -> None:
    world = asyncio.run(prepare(tmp_path))
    steps = children.steps("receive", world.follower)
    pieces = [step for step in steps if step[0].startswith("posix_fadvise data/state-")]
    after = steps[steps.index(("replace data/CURRENT.new", 1)) + 1 :]
    left = [
        (pieces[len(pieces) // 2], "old"),  # half received
        ((f"rename data/state-{NEW}.part", 1), "old"),  # received and verified
        (("replace data/CURRENT.new", 1), "old"),  # complete, but CURRENT does not point to it yet
        (after[2], "new"),  # the log is not reset yet
        (next(step for step in after if step[0].startswith("rename data/log/")), "new"),  # the log is half reset
    ]
    for step, expected in left:
        start, end = children.run("receive", world.follower, step)
        assert end == KILLED
        assert set(check_all(children, world, "start", start, one_in=3)) == {expected}, step


def test_snapshot_files_are_synced_before_current_points_to_them(children: Children, tmp_path: Path) -> None:
    """Scenario S-51: the sync order is the files, their folder, the folder's rename, CURRENT's content, and CURRENT's
    rename.
    """
    world = asyncio.run(prepare(tmp_path))
    names = [name for name, _ in children.steps("receive", world.follower)]
    part = f"state-{NEW}.part"
    files = re.findall(rf"rename data/{part}/(\w+)\.part", "\n".join(names))  # a file arrives under its tag or hash
    assert len(files) == len(list((world.follower / SNAPSHOT).iterdir()))
    renamed = names.index(f"rename data/{part}")
    swing = names.index("replace data/CURRENT.new")
    written = max(at for at, name in enumerate(names) if name.startswith(f"posix_fadvise data/{part}/"))
    assert written < renamed
    for file in files:
        assert names.index(f"fsync data/{part}/{file}.part") < names.index(f"rename data/{part}/{file}.part")
    assert names[renamed - 1] == f"fsync data/{part}"
    assert names[renamed + 1] == "fsync data"
    assert names[swing - 1] == "fsync data/CURRENT.new"
    assert names[swing + 1] == "fsync data"

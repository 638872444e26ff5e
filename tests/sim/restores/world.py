"""Runs one seed: a cluster serves for a while, is lost, and is recovered from a copy, several times over."""

import asyncio
import shutil
import tempfile
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Final, NamedTuple, final
from unittest.mock import patch

from kvstore.cli.restorer import Restorer
from kvstore.common import levels
from kvstore.member.server import KvServer
from kvstore.operations.recovery import replay
from kvstore.operations.recovery.force import force_new_cluster
from kvstore.store.data.directory import OpenMember
from kvstore.store.data.layout import FORCED_FILE
from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from raft.testing.loop import SECOND
from tests.sim.member import member as simulated
from tests.sim.member.clocks import wrong_offset
from tests.sim.member.environment import Environment, Violation
from tests.sim.member.network import Network
from tests.sim.member.options import Options
from tests.sim.raft.rng import SimRng
from tests.sim.restores.programs import KINDS, Programs

RECOVERIES: Final = 4
PATIENCE: Final = 120  # seconds for which a recovered cluster may leave a program without a result
MARKS: Final = (
    *("forced", "restored_alone", "restored_three", "restored_late", "second_try", "older_than_a_recovery"),
    *("killed_before_jump", "killed_after_jump", "wrong_clock", "stayed_at_level_11", "change_committed"),
)
# A forced start replays its log on the simulated loop, where the real clock must not decide when it pauses.
_TIMELESS_STORES: Final = SimpleNamespace(open=lambda folder: MvccStore.open(folder, StoreOptions(clock=lambda: 0)))
_MEMORY: Final = Path("/dev/shm")


@dataclass(frozen=True)
class Outcome:
    seed: int
    seconds: float  # simulated
    real_seconds: float
    commits: int  # the tokens and leases that programs have got
    recoveries: int
    hash: int
    injected: Counter[str]
    marks: Counter[str]
    violation: str

    @property
    def ok(self) -> bool:
        return not self.violation


class Copy(NamedTuple):
    folder: Path
    number: int  # of the member whose directory it is
    generation: int


@final
class Member(simulated.Member):
    """All clusters have the same addresses and the same token, so each has its own network between members."""

    def __init__(self, world: World, network: Network, number: int, size: int) -> None:
        super().__init__(world, number, has_real_disk=True)
        self.number = number
        self.network = network
        founders = self.config.initial_cluster if size > 1 else ((self.name, (self.url,)),)
        data_dir = world.path / f"{world.generation}-{self.name}"
        self.config = replace(self.config, data_dir=data_dir, initial_cluster=founders, log_segment_bytes=4096)

    async def _open_data(self) -> OpenMember:
        if self.config.force_new_cluster:
            await force_new_cluster(self.config)
        return await super()._open_data()

    @property
    def running_server(self) -> KvServer | None:
        return self.server if self.server is not None and self.server.node._raw is not None else None


@final
class World(Environment):
    def __init__(self, seed: int, path: Path, trace: list[str] | None) -> None:
        self.rng = SimRng(seed, "member restores")
        options = Options(seed=seed, heartbeat_ms=200, slice_steps=10**9, starts_at_level_0=self.rng.chance(0.35))
        super().__init__(options, path, trace)
        self.programs = Programs(self)
        self.generation = 0
        self.members: list[Member] = []
        self._copies: list[Copy] = []
        self._used: set[Copy] = set()

    async def main(self) -> None:
        for member in self._new_members(self.rng.choice([1, 3])):
            member.start()
        self.programs.start()
        await self._serve()
        while self.generation < RECOVERIES:
            await self._lose()
            self.generation += 1
            await self._recover(self.rng.choice([self._copies[-1], self._copies[-2], self.rng.choice(self._copies)]))
            await self._serve()
        try:
            await asyncio.wait_for(self.programs.next_commit(), PATIENCE)
        except TimeoutError:
            raise Violation("the subscriber commits no more changes") from None

    def _new_members(self, size: int, first: int = 1) -> list[Member]:
        network = Network(self.options, self.loop, self.injected)
        self.members = [Member(self, network, number, size) for number in range(first, first + size)]
        return self.members

    async def _serve(self) -> None:
        """Wait until the programs have got each kind of number, and take two copies."""
        issued = self.programs.issued
        before = {kind: len(issued[kind]) for kind in KINDS}
        deadline = self.loop.time() + PATIENCE
        while stuck := [kind for kind in KINDS if len(issued[kind]) == before[kind]]:
            if self.loop.time() > deadline:
                raise Violation(f"a cluster does not serve its programs\n{stuck}")
            await asyncio.sleep(0.25)
        for _ in range(2):
            await asyncio.sleep(self.rng.log_uniform(0.1, 4))
            if serving := [member for member in self.members if member.is_published]:
                self._copy(self.rng.choice(serving))
        await asyncio.sleep(self.rng.log_uniform(0.1, 6))

    def _copy(self, member: Member) -> None:
        def copy_file(source: str, target: str) -> None:
            with suppress(FileNotFoundError):  # RocksDB's threads delete obsolete files
                shutil.copy(source, target)

        folder = self.path / f"copy-{len(self._copies)}"
        shutil.copytree(member.config.data_dir, folder, copy_function=copy_file)
        (folder / FORCED_FILE).unlink(missing_ok=True)  # as the runbook does
        self._copies.append(Copy(folder, member.number, self.generation))
        self.marks["stayed_at_level_11"] += self.generation > 0 and member.server.store.feature_level < levels.EPOCHS

    async def _lose(self) -> None:
        self.note("lost")
        self.injected["cluster_lost"] += 1
        for member in self.members:
            member.kill(power=False)
        await asyncio.sleep(self.rng.log_uniform(0.1, 3))  # the last responses arrive meanwhile
        self.programs.note_loss()

    async def _recover(self, copy: Copy) -> None:
        self.marks["second_try"] += copy in self._used
        self.marks["older_than_a_recovery"] += copy.generation < self.generation - 1
        self._used.add(copy)
        way = self.rng.choice(["forced", "restored_alone", "restored_three", "restored_three"])
        self.note(way, copy.folder.name)
        self.marks[way] += 1
        members = self._new_members(3) if way == "restored_three" else self._new_members(1, copy.number)
        if way == "restored_three" and self.rng.chance(0.4):
            self.marks["wrong_clock"] += 1
            self.rng.choice(members).wall_offset = wrong_offset(self.rng)

        for member in members:
            if way == "forced":
                shutil.copytree(copy.folder, member.config.data_dir)
                member.config = replace(member.config, force_new_cluster=True)
            else:
                self.threads.frozen(partial(Restorer(member.config, str(copy.folder)).restore, "data directory"))
            member.start()
            if member.number == 2 and len(members) == 3 and self.rng.chance(0.4):
                self.marks["restored_late"] += 1
                await asyncio.sleep(self.rng.log_uniform(1, 10))
        if self.rng.chance(0.6):
            await self._kill_around_the_jump()

    async def _kill_around_the_jump(self) -> None:
        def is_near(member: Member) -> bool:
            """Whether it has appended a request, or has at least been elected to."""
            server = member.running_server
            return server is not None and member.leads and server.node.last_index > first_index[member] + distance

        first_index = {}
        distance = self.rng.below(3)
        for member in self.members:
            while member.running_server is None:
                await asyncio.sleep(0.001)
            first_index[member] = member.server.store.applied_index
        deadline = self.loop.now + 10 * SECOND
        while not any(map(is_near, self.members)) and self.loop.now < deadline:
            await asyncio.sleep(0.002)

        for member in self.rng.choice([self.members, [one for one in self.members if one.leads]]):
            self.marks["killed_before_jump" if member.server.store.epoch.awaits_jump else "killed_after_jump"] += 1
            self.injected["kill"] += 1
            member.kill(power=False)
            member.start()


def run(seed: int, trace: list[str] | None = None) -> Outcome:
    flush = Engine.flush

    async def flush_and_merge(engine: Engine) -> None:
        """Also wait for RocksDB's compactions, so that no file changes while a directory is copied."""
        await flush(engine)
        while engine.merges_left:
            time.sleep(0.001)

    began = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="sim-", dir=_MEMORY if _MEMORY.is_dir() else None) as folder:
        world = World(seed, Path(folder), trace)
        violation = ""
        try:
            with patch.object(Engine, "flush", flush_and_merge), patch.object(replay, "MvccStore", _TIMELESS_STORES):
                world.run(world.main())
        except Violation as error:
            violation = str(error)
        finally:
            for member in world.members:
                member.release()
    commits = sum(map(len, world.programs.issued.values()))
    seconds = time.perf_counter() - began
    return Outcome(
        seed, world.loop.time(), seconds, commits, world.generation, world.hash, world.injected, world.marks, violation
    )

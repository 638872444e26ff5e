"""Runs one seed: clusters are bootstrapped, disturbed by faults and lost, and at the end they must recover."""

import asyncio
import math
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from time import perf_counter, sleep  # the real ones, which the simulation does not replace
from typing import Any, Final, final
from unittest.mock import patch

from kvstore.errors import TIMEOUT_CONNECTION_LOST, KvError
from kvstore.operations.backup.complete import bucket, verify
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.recovery import (
    base_writer,
    bootstrap,
    coverage,
    destination_checks,
    part_reader,
    progress,
    timeline_checks,
    unattended_restore,
    uploads,
    writer,
    writer_loops,
)
from kvstore.operations.recovery.point_in_time import Target
from kvstore.operations.recovery.restore import RestoreError
from kvstore.operations.scheduled_jobs import backup_job, backup_retention
from kvstore.pb.peer_pb2 import MemberView
from kvstore.queues.timers.timers import TaskClock
from kvstore.store.joining import static_join
from kvstore.store.leases.key_expiry import KeyExpiry
from kvstore.store.membership.failure_detector import FailureDetector
from kvstore.store.membership.leader_calls import MEMBERS
from kvstore.store.state.mvcc.engine import Engine
from raft.testing.loop import MILLISECOND, Process
from tests.sim.backups.checks import AUDIT, KEEP, LATEST, PROMISE, Checker
from tests.sim.backups.cluster import Cluster, Member
from tests.sim.backups.store import CALLS, LATE_SECONDS
from tests.sim.member.environment import Environment, Violation
from tests.sim.member.options import Options
from tests.sim.member.threads import InlinePool
from tests.sim.raft.rng import SimRng

SECONDS: Final = 240.0  # how long faults are injected, in virtual time
MARKS: Final = (
    *("latest", "past_time", "revision", "backup_file", "asked_for_timeline", "chose_among_timelines"),
    *("pruned_base", "pruned_parts", "pruned_job", "job_retried", "snapshot_installed", "restore_failed"),
    *("restored_by_operator", "restored_unattended", "bootstrap_refused", "bootstrapped_again", "clone"),
    *("share", "member_replaced", "corrupt_reported", "corrupt_deleted", "time_beyond_log", "clone_of_idle_cluster"),
    "restored_before_gap",
    "lag_outlived_restart",
)
_JOB_STEPS: Final = 11  # the calls of `in_daemon_thread` in one backup job
_OPTIONS: Final = Options(
    heartbeat_ms=200,
    network_delay=1000,
    piece_bytes=1 << 20,
    slice_steps=10**9,
    sync_delay=0,
    thread_delay=16 * MILLISECOND,
)
_MEMORY: Final = Path("/dev/shm")


@dataclass(frozen=True)
class Outcome:
    seed: int
    seconds: float  # simulated
    real_seconds: float
    commits: int  # acknowledged writes
    operations: int
    restores: int
    hash: int
    injected: Counter[str]
    marks: Counter[str]
    violation: str

    @property
    def ok(self) -> bool:
        return not self.violation


@final
class World(Environment):
    def __init__(self, seed: int, seconds: float, path: Path, trace: list[str] | None) -> None:
        self.rng = SimRng(seed, "member backups")
        self._size = self.rng.choice([1, 3])
        super().__init__(replace(_OPTIONS, seed=seed, members=self._size, fifo=seed % 2 == 0), path, trace)
        self.expected_errors.append("EMPTY cluster")
        self.checker = Checker(self, self.threads, self._caller)
        self.operations = 0
        self._seconds = seconds
        self._keys: list[str] = []
        self._waiting: dict[Process, MemberView] = {}  # those that wait for their peers before they start
        self._steps_left: dict[Member, int] = {}  # steps until the member's backup job is made to fail

    def members(self) -> list[Member]:
        return [member for cluster in self.checker.clusters for member in cluster.members]

    def running(self) -> list[Cluster]:
        return [cluster for cluster in self.checker.clusters if cluster.lost == math.inf]

    async def main(self) -> None:
        rng = self.rng
        checker = self.checker
        self._change_key()
        self._start(self._new_cluster())
        weights = {checker.store.begin_fault: 3, self._disturb_member: 4, checker.vanish: 1, self._change_key: 1}
        weights |= {checker.corrupt: 1, self._replace_member: 1, self._unmount: 2}
        self.marks["share"] += checker.store.share is not None
        # Each seed omits some kinds of faults, because one kind could hide the effects of another.
        faults = [one for one in weights.items() if rng.chance(0.7)]
        mean_seconds = rng.choice([40, 80, 160])
        works = [self._note_promises(), self._repeat(12, checker.probe_anything), self._replace_clusters()]
        works += [self._repeat(mean_seconds / weight, fault) for fault, weight in faults]
        if rng.chance(0.5):
            checker.on_base = self._disturb_after_base
        for work in works:
            self.loop.root.spawn(work)
        await self._wait_until(lambda: self._seconds)
        self.calm = True
        await self._wait_until(
            lambda: max(self._seconds, checker.store.troubled_until(*CALLS)) + LATE_SECONDS + PROMISE + AUDIT
        )
        checker.check_end()

    async def _wait_until(self, time: Callable[[], float]) -> None:
        while self.loop.time() < time():
            await asyncio.sleep(0.5)

    async def _repeat(self, mean_seconds: float, operation: Callable[[], None]) -> None:
        while True:
            await asyncio.sleep(2 * mean_seconds * self.rng.random())
            if self.calm:
                return
            self.operations += 1
            operation()

    async def _note_promises(self) -> None:
        while True:
            await asyncio.sleep(0.5)
            for cluster in self.running():
                is_unmounted = not all(one.is_mounted for one in cluster.members if not one.is_removed)
                is_down = cluster.origin is None or len(cluster.serving()) <= self._size // 2
                if is_down or is_unmounted or cluster.is_changing:
                    cluster.troubled_until = max(cluster.troubled_until, cluster.now)
                self.checker.note_promises(cluster)

    # Faults

    def _disturb_after_base(self) -> None:
        """Sometimes inject a fault just after a base backup.

        The shipped log may then end before the base backup does. The next member that ships must notice that.
        """
        if not self.calm and self.rng.chance(0.25):
            self.loop.call_later(0.1, self._disturb_member, context=self.loop.root.context)

    def _replace_member(self) -> None:
        for cluster in self.running()[-1:]:
            if cluster.origin and not cluster.is_changing and self.loop.time() < self._seconds - 40:
                self.note("replacing", member=cluster.name)
                cluster.client.spawn(cluster.replace_member())

    def _unmount(self) -> None:
        """Unmount the share on one member or on all. A member that has never seen it cannot miss it."""
        members = [one for cluster in self.running() for one in cluster.serving() if one.server.shipper.restorable_time]
        if self.checker.store.share and members:
            seconds = self.rng.log_uniform(2, 25)
            for member in self.rng.choice([members, [self.rng.choice(members)]]):
                if member.is_mounted:
                    member.unmount(seconds)

    def _disturb_member(self) -> None:
        rng = self.rng
        cluster = rng.choice(self.running() or self.checker.clusters)
        if not (serving := cluster.serving()):
            return
        member = rng.choice([cluster.leader() or serving[0], rng.choice(serving)])
        seconds = rng.log_uniform(0.5, 30)
        kind = rng.choice(["kill", "stop", "pause", *(["partition", "transfer"] if self._size > 1 else [])])
        self.note(kind, f"for {seconds:.1f} s", member=member.name)
        self.injected[kind] += 1
        if (
            len(serving) < self._size
            or cluster.is_changing
            or cluster.network.cuts.total()
            or cluster.has_unnoticed_loss
        ):
            cluster.troubled_until = max(cluster.troubled_until, cluster.now + seconds)
        if kind == "kill":
            member.crash()
            member.start_after(seconds)
        elif kind == "stop":
            member.stop_for(seconds)
        elif kind == "pause":
            member.process.pause()
            self.loop.call_later(seconds, member.process.resume)
        elif kind == "transfer":
            member.process.spawn(member.server.hand_over())
        else:
            own = member.server.replica.member_id
            links = [link for peer in cluster.network.ends if peer != own for link in ((own, peer), (peer, own))]
            cluster.network.cut(links)
            self.loop.call_later(seconds, cluster.network.mend, links)

    def _change_key(self) -> None:
        """Rotate the encryption key. The members may lose the old keys, but the operator keeps them all."""
        if self.checker.key_file:
            self.note("new key")
            self.injected["new_key"] += bool(self._keys)
            self._keys.insert(0, f"{len(self._keys):064x}")
            self.checker.key_file.write_text("\n".join(self._keys))
            (self.path / "keys").write_text("\n".join(self._keys[: self.rng.choice([1, 100, 100])]))

    # Clusters

    def _new_cluster(self, on_bootstrap: str = "warn") -> Cluster:
        return Cluster(
            self,
            self.checker.store,
            f"c{self.operations}",
            backup_on_bootstrap=on_bootstrap,
            backup_key_file=self.checker.key_file and self.path / "keys",
            snapshot_count=self.rng.choice([20, 10_000]),
            snapshot_catchup_entries=5,
            snapshot_catchup_bytes=0,
        )

    def _start(self, cluster: Cluster) -> None:
        self.note("starts", cluster.members[0].config.backup_on_bootstrap, member=cluster.name)
        self.checker.clusters.append(cluster)
        for member in cluster.members:
            member.start_after(self.rng.random())
        cluster.client.spawn(self._use(cluster))

    async def _use(self, cluster: Cluster) -> None:
        while not cluster.serving():
            await asyncio.sleep(0.01)
        member = cluster.serving()[0]
        cluster.started = cluster.now
        if member.config.backup_on_bootstrap != "warn":
            cluster.is_restored = bool(member.origin.timeline)
            self.marks["restored_unattended"] += cluster.is_restored
            self.checker.check_unnamed(member.origin, LATEST, cluster.created)  # which also sets its `given_up`
        cluster.origin = replace(member.origin, revision=member.server.store.current_revision)  # after the jump
        await asyncio.gather(cluster.write(), self._run_jobs(cluster))

    async def _replace_clusters(self) -> None:
        rng = self.rng
        mean_seconds = self.rng.choice([40, 80, 200])
        while True:
            await asyncio.sleep(rng.log_uniform(1, 20))
            if rng.chance(0.8) and any(cluster.origin for cluster in self.running()):
                await asyncio.sleep(2 * mean_seconds * rng.random())
            if self.loop.time() > self._seconds - PROMISE:
                return
            self.operations += 1
            running = self.running()
            is_clone = len(running) == 1 and running[0].origin is not None and rng.chance(0.4)
            if is_clone and rng.chance(0.6):  # only its heartbeat then shows that the original goes on
                running[0].idle_until = self.loop.time() + 45
                self.marks["clone_of_idle_cluster"] += 1
                self.loop.call_later(35, self.checker.probe_unnamed)
                await asyncio.sleep(4)
            for cluster in [] if is_clone else rng.sample(running, rng.choice([1, len(running)])):
                self.note("lost", member=cluster.name)
                self.injected["cluster_lost"] += 1
                cluster.lose()
            await asyncio.sleep(rng.log_uniform(0.1, 10))
            how = "operator" if is_clone else rng.choice(["operator", "operator", "restore", "warn", "warn", "refuse"])
            while how == "operator" and not await self._restore():
                self.operations += 1
                how = rng.choice(["operator", "operator", "operator", "warn"])
                await asyncio.sleep(2)
            if how != "operator":
                self.marks["bootstrapped_again"] += how == "warn"
                self._start(self._new_cluster(how))
            self.marks["clone"] += is_clone and how == "operator"

    async def _restore(self) -> bool:
        """Restore the first member, possibly under store faults. Restore the others with the options that it
        printed.
        """
        rng = self.rng
        checker = self.checker
        new = self._new_cluster()
        old = rng.choice([checker.clusters[-1], rng.choice(checker.clusters)])
        target = rng.choice([LATEST, checker.choose_target(old)[0]])
        name = rng.choice(["", old.timeline])
        first, *others = new.members
        self.note("restore", f"{target} {name}", member=new.name)
        owed = old.owed
        try:
            state, note = await self.threads.run(
                partial(checker.restore, first.config, checker.store.url, target, name)
            )
            if name:
                checker.check(state, target, old, min(owed, old.owed))
            else:
                checker.check_unnamed(state, target, new.created)
            *_, source, flag, number = note.split()
            same = Target(revision=int(number)) if flag == "--at" else Target(before_index=int(number))
            for member in others:
                other, _ = await self.threads.run(partial(checker.restore, member.config, source, same))
                if (other.keys, other.revision) != (state.keys, state.revision):
                    self.complain(f"two members of {new.name} were restored to different states")
        except (RestoreError, BackupError) as error:
            self.note("log", str(error))
            self.marks["restore_failed"] += 1
            return False
        if name or others or target != LATEST:
            state.given_up |= checker.shipped() - state.keys.keys()
        for member in new.members:
            member.origin = state
        new.is_restored = True
        self.marks["restored_by_operator"] += 1
        self._start(new)
        return True

    # Backup jobs

    async def _run_jobs(self, cluster: Cluster) -> None:
        rng, jobs = cluster.rng, dict[Path, str]()  # the job that wrote each file in the members' folders
        while not self.calm:
            await asyncio.sleep(rng.log_uniform(4, 30))
            self.operations += 1
            job = f"job-{self.operations}"
            for attempt in range(1, 5):
                if not cluster.serving():
                    break
                member = rng.choice([cluster.serving()[0], rng.choice(cluster.serving())])
                member.job, self._steps_left[member] = job, rng.below(2 * _JOB_STEPS)
                self.marks["job_retried"] += attempt > 1
                files = partial(member.config.backup_dir.glob, "kvstore-*.db")
                before = {jobs[file] for file in files()}
                process = member.process
                task = process.spawn(self._run_job(member, attempt))
                while process.alive and not task.done():
                    await asyncio.wait([task], timeout=1)
                after = {jobs.setdefault(file, job) for file in files()}
                if len(after) < min(KEEP, len(before)):
                    self.complain(f"retention leaves too few backups: {len(after)} in the folder of {member.name}")
                # Usually stop after a success. Sometimes retry the job, as if its completion had been lost.
                if task.done() and task.result() and rng.chance(0.7):
                    break
                await asyncio.sleep(rng.log_uniform(0.5, 3))

    async def _run_job(self, member: Member, attempt: int) -> bool:
        self.note("job", f"{member.job}, attempt {attempt}", member=member.name)
        with suppress(BackupError, KvError, OSError):
            return member.serves and bool(
                await backup_job.BackupJob(
                    member.server.replica, member.server.backups, member.server.shipper, member.job, attempt
                ).run(KEEP)
            )
        return False

    async def _job_step(self, work: Callable[[], Any]) -> Any:
        member = self._caller()
        self._steps_left[member] -= 1
        if self._steps_left[member] != -1:
            return await self.threads.run(work)
        self.injected["job_step"] += 1
        if self.rng.chance(0.5):
            await self.threads.run(work)
        raise OSError("injected")

    # Replacements for functions that the real code calls

    def _caller(self) -> Member:
        return next(member for member in self.members() if member.process is self.loop.current)

    @asynccontextmanager
    async def _serve_identity(self, *_: object, ticket: str = "", sees_no_backups: bool = False) -> AsyncIterator[None]:
        self._waiting[self.loop.current] = MemberView(ticket="waiting", sees_no_backups=sees_no_backups)
        yield
        del self._waiting[self.loop.current]

    async def _look(self, urls: tuple[str, ...], _: object) -> dict[str, MemberView]:
        seen = {}
        for peer in self._caller().cluster.members:
            if peer.url in urls and peer.process and not peer.process.paused:
                if peer.server is not None and peer.server.node._raw is not None:
                    seen[peer.url] = MemberView.FromString(await peer.server.leader_calls.answer(MEMBERS, b""))
                elif peer.process in self._waiting:
                    seen[peer.url] = self._waiting[peer.process]
        return seen

    async def _ask_members(self, url: str, *_: object) -> bytes:
        if view := (await self._look((url,), None)).get(url):
            return view.SerializeToString()
        raise TIMEOUT_CONNECTION_LOST.fresh()

    def note(self, event: str, detail: str = "", **columns: str) -> None:
        super().note(event, detail.replace(str(self.path), ""), **columns)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replace time, threads and the object store, and shorten the intervals that are longer than a run."""
        threads = self.threads
        flush = Engine.flush
        delays = self.options.stream("flushes")

        async def flush_and_merge(engine: Engine) -> None:
            """Flush and wait for RocksDB's compactions, to make the file count and snapshot durations repeatable."""
            # Delay the flush while writes continue, so that a base backup gets ahead of the shipped log.
            if asyncio.get_running_loop() is self.loop:
                await asyncio.sleep(delays.random())
            await flush(engine)
            while engine.merges_left:
                sleep(0.001)

        run = {"in_daemon_thread": threads.run}
        store = self.checker.store
        replaced = {
            bucket: {"time": threads, "ObjectDriver": lambda _: store, "FolderDriver": store.folder_driver},
            static_join: {"ask_members": self._ask_members},
            destination_checks: run | {"CHOICE_SECONDS": 20.0},
            writer_loops: {"PRUNE_SECONDS": 10.0, "READ_BACK_SECONDS": 20.0, "RENEW_RETRY_SECONDS_MAX": 4.0},
            writer: run,
            timeline_checks: run,
            uploads: run,
            progress: run,
            base_writer: run | {"RENEW_PARTS": self.rng.choice([1, 4, 10, 1000])},
            coverage: run | {"FULL_LISTING_SECONDS": AUDIT},
            unattended_restore: run | {"query_views": self._look},
            bootstrap: run | {"query_views": self._look, "serve_identity": self._serve_identity},
            backup_job: {"in_daemon_thread": self._job_step},
            backup_retention: {"in_daemon_thread": self._job_step},
            part_reader: {"ThreadPoolExecutor": InlinePool},
            verify: {"ThreadPoolExecutor": InlinePool},
            Engine: {"flush": flush_and_merge},
            # These loops poll constantly and do not affect backups.
            **{idle: {"run": lambda _: asyncio.sleep(0)} for idle in (FailureDetector, KeyExpiry, TaskClock)},
        }
        with ExitStack() as stack:
            for owner, values in replaced.items():
                stack.enter_context(patch.multiple(owner, **values))
            yield


def run(seed: int, trace: list[str] | None = None, seconds: float = SECONDS) -> Outcome:
    began = perf_counter()
    with tempfile.TemporaryDirectory(prefix="sim-", dir=_MEMORY if _MEMORY.is_dir() else None) as folder:
        world = World(seed, seconds, Path(folder), trace)
        violation = ""
        with world.installed():
            try:
                world.run(world.main())
            except Violation as error:
                violation = str(error)
            finally:
                for member in world.members():
                    member.release()
    return Outcome(
        seed,
        world.loop.time(),
        perf_counter() - began,
        sum([len(cluster.writes) for cluster in world.checker.clusters]),
        world.operations,
        world.checker.restores,
        world.hash,
        world.injected,
        world.marks,
        violation,
    )

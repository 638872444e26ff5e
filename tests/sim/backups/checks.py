"""Checks the guarantees of backups against the client's record of its writes and the files in the object store."""

import math
import re
import shutil
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, final

from kvstore.cli.restorer import Restorer
from kvstore.operations.backup.complete.archive import list_backups
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.catalog import read_catalog
from kvstore.operations.backup.complete.codec import BackupError, read_keys
from kvstore.operations.backup.complete.verify import Verifier
from kvstore.operations.recovery.point_in_time import WARNING, Target
from kvstore.operations.recovery.restore import RestoreError
from kvstore.operations.recovery.writer_loops import SHIP_SECONDS
from kvstore.settings.config import ServerConfig
from kvstore.store.data.folders import StateFolders
from kvstore.store.state.mvcc.store import MvccStore
from raft.testing.loop import SECOND
from tests.sim.backups.cluster import RETENTION, Cluster, Member, State
from tests.sim.backups.store import Store
from tests.sim.member.clocks import WALL
from tests.sim.member.environment import Environment
from tests.sim.member.threads import Threads

PROMISE: Final = 10.0  # the guarantee: at most this many seconds of writes may be lost
AUDIT: Final = 5.0  # seconds between two audits of the shipped files
CLOCK_ERROR: Final = 0.1  # the most seconds by which cluster time may differ from true time
KEEP: Final = 3  # how many backup files retention must keep
LATEST: Final = Target()
_LOG_FILE: Final = re.compile(r"log/(?P<timeline>[^/]+)/(?P<kind>base|parts)/(?P<last>\d+)-(?P<first>\d+)-")


@dataclass
class File:
    cluster: Cluster
    kind: str  # "base", "parts", "job" or "alive"
    backup: str  # identifies the backup; all attempts of one job count as one backup
    stored: float
    first: int = 0  # the first log index in a part of the shipped log; `last` is the last index in any file
    last: int = 0
    requested: float = 0.0


@final
class Checker:
    def __init__(self, env: Environment, threads: Threads, caller: Callable[[], Member]) -> None:
        self.store = Store(env, threads, self._change)
        self.clusters: list[Cluster] = []
        self.key_file = env.path / "all-keys" if env.options.stream("encrypted").chance(0.6) else None
        self.restores = 0
        self.on_base: Callable[[], None] = lambda: None  # called when a base backup has been stored
        self._env = env
        self._threads = threads
        self._caller = caller
        self._rng = env.options.stream("checks")
        self._files: dict[str, File] = {}
        self._vanished: list[tuple[float, File]] = []
        self._corrupt: dict[str, File] = {}  # the files that `corrupt` has changed, and that are still there
        self._is_verifying = False
        self._now = threads.monotonic

    # The store's files

    def _change(self, path: str, data: bytes | None) -> Callable[[], None]:
        if self._is_verifying:
            return partial(self.store.write, path, data)
        member = self._caller()
        return partial(self._apply, member.cluster, member.job, self._now(), path, data)

    def _apply(self, cluster: Cluster, job: str, requested: float, path: str, data: bytes | None) -> None:
        env = self._env
        old = self._files.pop(path, None)
        env.note("delete" if data is None else "put", path, member=cluster.name)
        if old and old.cluster is not cluster:
            env.complain(f"{cluster.name} has deleted or replaced a file of {old.cluster.name}: {path}")
        self.store.write(path, data)
        if was_corrupt := self._corrupt.pop(path, None):
            self._vanished.append((self._now(), was_corrupt))
        if path.endswith("/alive") and data:
            if old and requested < old.requested:  # a late request has brought an older heartbeat back
                cluster.seen_running.clear()
            self._files[path] = File(cluster, "alive", path, self._now(), requested=requested)
            return
        if data is None:
            if old:
                self._check_deletion(old, path, requested)
            return
        if self.key_file and b'"encrypted":true' not in data:
            env.complain(f"a file is not encrypted: {path}")
        if (found := _LOG_FILE.match(path)) is None:
            self._files[path] = File(cluster, "job", job, self._now(), last=int(re.search(rb'"index":(\d+)', data)[1]))
        else:
            self._files[path] = File(cluster, found["kind"], path, self._now(), int(found["first"]), int(found["last"]))
            if cluster.timeline not in ("", found["timeline"]):
                env.complain(f"{cluster.name} has left its timeline without a reason")
            cluster.timeline = found["timeline"]
            if found["kind"] == "base":
                self.on_base()

    def _check_deletion(self, file: File, path: str, requested: float) -> None:
        """Check that retention leaves enough backups.

        A file that `vanish` deleted recently still counts as a backup, because it may have existed when the cluster
        listed its files.
        """
        self._env.marks[f"pruned_{file.kind}"] += 1
        files = [
            *self._files.values(),
            *self._corrupt.values(),
            *[one for time, one in self._vanished if time > requested - 60],
        ]
        left = {one.backup for one in files if one.cluster is file.cluster and one.kind == file.kind}
        if file.backup not in left and len(left) < {"job": KEEP, "base": 2, "parts": 0}[file.kind]:
            self._env.complain(f"retention leaves too few backups: {len(left)} after deleting {path}")

    def vanish(self) -> None:
        """Delete one, many or all files behind the cluster's back, as a bucket lifecycle rule or a person might."""
        rng = self._rng
        paths = list(self._files)
        bases = [path for path in paths if self._files[path].kind == "base"]
        some = rng.sample(paths, len(paths) // 4)
        for path in rng.choice([paths[-1:], paths[-3:-2], some[:1], bases[-1:], bases, some, paths]):
            self._env.note("vanishes", path)
            self._env.injected["vanished"] += 1
            self.store.write(path, None)
            self._vanished.append((self._now(), file := self._files.pop(path)))
            self._lose(file, self._now())

    def _lose(self, file: File, noticeable: float) -> None:
        cluster = file.cluster
        if file.kind == "alive":
            cluster.seen_running.clear()
        if file.kind != "job":
            cluster.owed, cluster.whole, cluster.has_unnoticed_loss = 0, (math.inf, 0.0), True
            cluster.vanished = max(cluster.vanished, noticeable)

    def corrupt(self) -> None:
        """Change a bit in the header or the body of a file. Some time later, the operator verifies the destination."""
        rng = self._rng
        loop = self._env.loop
        paths = [path for path, file in self._files.items() if file.kind != "alive"]
        bases = [path for path in paths if self._files[path].kind == "base"]
        for path in rng.choice([paths[-1:], paths[-3:-2], bases[-1:], rng.sample(paths, min(len(paths), 1))]):
            self._env.note("corrupt", path)
            self._env.injected["corrupt"] += 1
            data = bytearray(self.store.read(path))
            seconds = rng.log_uniform(0.5, 15)
            data[rng.choice([60, -20])] ^= 1
            self.store.write(path, bytes(data))
            self._corrupt[path] = file = self._files.pop(path)
            self._lose(file, self._now() + seconds)
            loop.call_later(seconds, self._verify_corrupt, context=loop.root.context)

    def _verify_corrupt(self) -> None:
        problems = "\n".join(self._verify(deletes=self._rng.chance(0.5)))
        for path in list(self._corrupt):
            if self.store.read(path) is None:
                self._env.marks["corrupt_deleted"] += 1
                self._vanished.append((self._now(), self._corrupt.pop(path)))
            elif path not in problems:
                self._env.complain(f"a corrupt file verifies: {path}")
        for cluster in self.clusters:
            found = {path for path, file in self._corrupt.items() if file.cluster is cluster and file.kind != "job"}
            if found:
                cluster.vanished = max(cluster.vanished, self._now())
            cluster.corrupt_found = found

    def _files_of(self, cluster: Cluster, *kinds: str) -> list[File]:
        return [file for file in self._files.values() if file.cluster is cluster and file.kind in kinds]

    def shipped(self, before: float = math.inf) -> set[bytes]:
        """Return the keys of the acknowledged writes that are in a file stored before the time `before`."""
        found = set()
        for cluster in self.clusters:
            files = [file for file in self._files_of(cluster, "base", "parts", "job") if file.stored < before]
            last = max([file.last for file in files], default=0)
            found |= {write.key for write in cluster.writes if write.index <= last}
        return found

    # Guarantees

    def note_promises(self, cluster: Cluster) -> None:
        """Update how many of the cluster's writes a restore must bring back (`cluster.owed`)."""
        now = self._now()
        troubled_until = max(cluster.troubled_until, self.store.troubled_until("list", "get"))
        # The margin allows for a follower, which starts an audit only at its shipper's next poll, and for the time that
        # listing the files takes.
        has_audited = now - max(troubled_until, cluster.vanished) > AUDIT + SHIP_SECONDS + 1
        cluster.has_unnoticed_loss &= not has_audited
        if now - max(troubled_until, self.store.troubled_until("put"), cluster.vanished + AUDIT) >= PROMISE:
            cluster.whole = (min(cluster.whole[0], now), now - PROMISE)
            cluster.seen_running.append(now)
            _owe(cluster, now - PROMISE, math.inf, f"it was acknowledged {PROMISE:.0f} s before, without faults")
        for member in cluster.serving():
            shipper = member.server.shipper
            applied = member.server.store.current_revision
            if re.match(r"\w+\(", shipper.last_failure):
                self._env.complain(f"the shipper of {member.name} has raised {shipper.last_failure}")
            self._check_lag_persists(member)
            if has_audited and cluster.corrupt_found & self._corrupt.keys() and shipper.restorable_time:
                self._env.marks["corrupt_reported"] += 1
                if not shipper.status().problem:
                    self._env.complain(f"{member.name} does not report the corrupt files that were found")
            if cluster.has_unnoticed_loss:
                continue
            lag = shipper.lag_seconds
            restorable = (shipper.restorable_time - WALL) / SECOND
            _owe(cluster, restorable - CLOCK_ERROR, math.inf, f"{member.name} reported {restorable:.1f} as restorable")
            if shipper.restorable_time or not lag:  # a lag without a restorable time means that nothing is restorable
                _owe(cluster, now - lag - CLOCK_ERROR, applied, f"{member.name} reported a lag of {lag:.1f} s")
        self._probe_gaps(cluster)

    def _check_lag_persists(self, member: Member) -> None:
        """A long lag may shrink only once the member has listed the destination, whether or not it has restarted."""
        shipper = member.server.shipper
        coverage = shipper._progress.coverage
        lag = shipper.lag_seconds
        since = self._now() - lag
        known_since = max(member.lag_starts)
        if (coverage is None or coverage.listed_at is None) and known_since < math.inf:
            self._env.marks["lag_outlived_restart"] += 1
            if since > known_since + PROMISE:
                self._env.complain(
                    f"a restart has made failed shipping look healthy: {member.name} reports a lag of {lag:.1f} s, "
                    f"although it has not seen the lag end that began at {known_since:.1f}"
                )
        else:
            member.lag_starts.append(since if lag > PROMISE else math.inf)

    def _probe_gaps(self, cluster: Cluster) -> None:
        """Try a restore at once if the file names suggest that a write which must be restorable is missing."""
        reached = {base.last for base in self._files_of(cluster, "base")}
        for part in sorted(self._files_of(cluster, "parts"), key=lambda part: part.first):
            for index in range(part.first, part.last + 1):
                if index - 1 in reached:
                    reached.add(index)
        if cluster.owed and cluster.writes[cluster.owed - 1].index > max(reached, default=0):
            self.probe(cluster)
        for write in cluster.writes:
            if write.index not in reached and cluster.keeps(moment := cluster.sent[write.key]):
                self.probe(cluster, Target(revision=write.revision), moment)

    # Restores

    def restore(self, config: ServerConfig, source: str, target: Target, timeline: str = "") -> tuple[State, str]:
        """Run `kvstore restore`, and return the restored state and the last line of its notes.

        This call blocks, and raises RestoreError or BackupError on failure.
        """
        self.restores += 1
        kind = "backup" if source.endswith(".db") else "shipped log"
        _, notes = Restorer(config, source, target, timeline, self.key_file).restore(kind)
        with closing(MvccStore.open(StateFolders(config.data_dir).open_current())) as store:
            return replace(State.of(store), is_warned=any(note.startswith(WARNING) for note in notes)), notes[-1]

    def _try(self, source: str, target: Target = LATEST, timeline: str = "") -> State | str:
        """Restore from the files as they are at this moment. Return the state, or the error message on failure."""
        config = ServerConfig(data_dir=self._env.path / "probe")
        try:
            return self._threads.frozen(lambda: self.restore(config, source, target, timeline)[0])
        except (RestoreError, BackupError) as error:
            return str(error)
        finally:
            shutil.rmtree(config.data_dir, ignore_errors=True)

    def choose_target(self, cluster: Cluster) -> tuple[Target, float]:
        """Return a random restore target (a time or a revision) and its time, usually within the retention period."""
        rng = self._rng
        end = min(cluster.lost, self._now())
        if rng.chance(0.25):  # the cluster may have been lost by now, or may not ship
            return Target(time=WALL + int(self._now() * SECOND)), self._now()
        moment = end - RETENTION * rng.choice([1, 1, 2]) * rng.random()
        write = next((write for write in cluster.writes if cluster.sent[write.key] >= moment), None)
        if write and rng.chance(0.4):
            return Target(revision=write.revision), cluster.sent[write.key]
        return Target(time=WALL + int(moment * SECOND)), moment

    def probe(self, cluster: Cluster, target: Target = LATEST, moment: float = 0.0) -> None:
        """Restore a cluster's timeline by name, and check the result."""
        result = self._try(self.store.url, target, cluster.timeline) if cluster.timeline else "nothing has been shipped"
        if target == LATEST and (before_gap := _advised_target(cluster, result)):
            self._env.marks["restored_before_gap"] += 1
            result = self._try(self.store.url, before_gap, cluster.timeline)
        self._env.note("probe", f"{target} {isinstance(result, State) and result.revision}", member=cluster.name)
        if isinstance(result, State):
            self._env.marks["latest" if target == LATEST else "past_time" if target.time else "revision"] += 1
            self.check(result, target, cluster, cluster.owed)
        elif target == LATEST and cluster.owed:
            self._env.complain(f"{cluster.name} cannot be restored, although {cluster.owed_because}\n{result}")
        elif "is complete only up to" in result and ("lacks at least" in result or not cluster.keeps(moment)):
            self._env.marks["time_beyond_log"] += 1
        elif target != LATEST and cluster.keeps(moment):
            self._env.complain(f"a moment in the retention period of {cluster.name} is lost: {moment:.1f}\n{result}")

    def probe_anything(self) -> None:
        rng = self._rng
        cluster = rng.choice([rng.choice(self.clusters), self.clusters[-1]])
        target, moment = self.choose_target(cluster)
        jobs = [path for path, file in self._files.items() if file.kind == "job"]
        kind = rng.choice(["latest", "past", "past", "unnamed", "unnamed", "file"])
        if kind == "latest":
            self.probe(cluster)
        elif kind == "past":
            self.probe(cluster, target, moment)
        elif kind == "unnamed" or not jobs:
            self.probe_unnamed(rng.choice([LATEST, target]))
        elif isinstance(result := self._try(f"{self.store.url}/{(path := rng.choice(jobs))}"), State):
            self._env.marks["backup_file"] += 1
            self._check_prefix(result, self._files[path].cluster)
        else:
            self._env.complain(f"a backup file cannot be restored\n{result}")

    def probe_unnamed(self, target: Target = LATEST) -> None:
        """Restore without --timeline, and check the result."""
        result = self._try(self.store.url, target)
        self._env.note("probe", f"{target} {isinstance(result, State) and result.timeline}")
        if isinstance(result, State):
            self.check_unnamed(result, target, self._now())
            return
        self._env.marks["asked_for_timeline"] += "--timeline NAME" in result
        for cluster in self.clusters if target == LATEST else ():
            end = max([file.last for file in self._files_of(cluster, "base", "parts")], default=0)
            others = [file for file in self._files.values() if file.cluster is not cluster or file.last > end]
            others += [file for file in self._corrupt.values() if file.cluster is not cluster]
            if cluster.owed and all(cluster.is_restored and file.stored < cluster.created for file in others):
                if _advised_target(cluster, result):
                    self.probe(cluster)
                else:
                    self._env.complain(f"a restore has failed, although only {cluster.name} has new writes\n{result}")

    def source_of(self, state: State) -> Cluster | None:
        return next((one for one in self.clusters if state.timeline and one.timeline == state.timeline), None)

    def check_unnamed(self, state: State, target: Target, began: float) -> None:
        """Check the result of a restore that chose the timeline by itself."""
        cluster = self.source_of(state)
        if cluster is not None:
            self.check(state, target, cluster, cluster.owed if began >= min(cluster.lost, self._now()) else 0)
        behind = self.shipped(began if target.time is None else min(began, (target.time - WALL) / SECOND))
        behind -= state.keys.keys() | state.given_up | (cluster.sent.keys() if cluster and target != LATEST else set())
        self._env.marks["chose_among_timelines"] += sum([bool(one.timeline) for one in self.clusters]) > 1
        if behind:
            self._env.complain(f"a restore has left {len(behind)} shipped writes behind, such as {min(behind)}")
        until = began if target.time is None else min(began, (target.time - WALL) / SECOND)
        for other in self.clusters if cluster else ():
            has_log = any(file.stored < until for file in self._files_of(other, "base", "parts"))
            if (
                other is not cluster
                and has_log
                and any(cluster.started + PROMISE < at < began for at in other.seen_running)
            ):
                self._env.complain(f"a restore has preferred {cluster.name} to {other.name}, which ran beside it")

    def check(self, state: State, target: Target, cluster: Cluster, owed: int) -> None:
        """Check that a restored state holds a prefix of the cluster's writes, which ends at the target."""
        self._check_prefix(state, cluster)
        moment = math.inf if target.time is None else (target.time - WALL) / SECOND
        if target.revision not in (None, state.revision):
            self._env.complain(f"a restore to revision {target.revision} has reached {state.revision}")
        if later := [
            key for key in state.keys if cluster.sent.get(key, 0) > moment + CLOCK_ERROR and key in cluster.sent
        ]:
            self._env.complain(f"a restore to {moment:.1f} has later writes: {later}")
        if target.time is not None and (not state.is_warned or self._files_of(cluster, "alive")):
            due = moment - CLOCK_ERROR - PROMISE * state.is_warned
            if lacking := [one for one in cluster.writes if one.acknowledged < due and one.key not in state.keys]:
                self._env.complain(f"a restore to {moment:.1f} has succeeded with older data: it lacks {lacking[0]}")
        for write in cluster.writes[:owed] if target.revision is None else ():
            if write.key not in state.keys and write.acknowledged < moment - CLOCK_ERROR:
                self._env.complain(f"a restore lacks {write}, although {cluster.owed_because}")
                break

    def _check_prefix(self, state: State, cluster: Cluster) -> None:
        origin = cluster.origin
        state.given_up = set(origin.given_up)
        own = {key: revision for key, revision in state.keys.items() if key in cluster.sent}
        end = origin.revision + len(own)
        if (
            state.keys != origin.keys | own
            or sorted(own.values()) != list(range(origin.revision + 1, end + 1))
            or any(own.get(one.key) != (one.revision if one.revision <= end else None) for one in cluster.writes)
        ):
            self._env.complain(f"a restore is no prefix of the writes of {cluster.name}\n{state.keys}")

    def check_end(self) -> None:
        """Check the state after the faults and the writes have stopped."""
        running = [cluster for cluster in self.clusters if cluster.lost == math.inf and cluster.origin]
        for member in [member for cluster in running for member in cluster.serving()]:
            if lag := member.server.shipper.lag_seconds:
                self._env.complain(f"{member.name} still reports a lag of {lag:.1f} s")
        for cluster in self.clusters:
            self.probe(cluster)
        self.probe_unnamed()
        if problems := self._verify({cluster.timeline for cluster in running}, deletes=True):
            self._env.complain(f"the destination does not verify: {problems}")

    def _verify(self, timelines: set[str] | None = None, *, deletes: bool) -> list[str]:
        """Run `kvctl backup verify`. timelines: skips the others, since nothing repairs those of lost clusters."""

        def verify() -> list[str]:
            verifier = Verifier(read_keys(self.key_file), is_deep=False, on_progress=lambda _: None)
            bucket = Bucket(self.store.url)
            catalog = read_catalog(self.store.url)
            for listed in list_backups(bucket):
                verifier.backup_file(bucket, listed)
            for summary in catalog.timelines:
                if timelines is None or summary.name in timelines:
                    verifier.timeline(catalog, summary, wait_seconds=0)
            verifier.publish(catalog, deletes=deletes)
            return verifier.findings.problems

        self._is_verifying = True
        try:
            return self._threads.frozen(verify)
        finally:
            self._is_verifying = False


def _advised_target(cluster: Cluster, result: State | str) -> Target | None:
    """Return the target that a refused restore advises, if a file was lost and faults may still delay the next base.

    A restore never skips a gap, so until then the operator must ask for the state before it.
    """
    may_have_gap = cluster.vanished > -math.inf and cluster.whole[0] == math.inf
    advice = re.search(r"--before-index (\d+)` restores everything", result) if isinstance(result, str) else None
    return Target(before_index=int(advice[1])) if advice and may_have_gap else None


def _owe(cluster: Cluster, before: float, revision: float, reason: str) -> None:
    """Require a restore to bring back the writes acknowledged before the time `before`, up to `revision`."""
    for write in cluster.writes[cluster.owed :]:
        if write.acknowledged >= before or write.revision > revision:
            return
        cluster.owed, cluster.owed_because = cluster.owed + 1, f"at {cluster.now:.1f} {reason}"

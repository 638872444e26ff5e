"""Phases: runs a simulated world from its first event to the verdict.

1. Safety: clients and watchers run while faults are injected.
2. Liveness: faults stop for a random majority, called the core, and the other members are killed. The core must elect a
leader, respond to all requests, and accept a write on each of its members.
3. End: the other members restart. All members must agree on the applied index, the state and the history, and the
watchers must receive every event.
"""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final
from unittest.mock import patch

import structlog
from structlog.testing import capture_logs
from structlog.typing import EventDict

from kvstore.backup.etcd.ttls import has_ttls
from kvstore.errors import COMPACTED, FUTURE_REVISION, LEADER_CHANGED, TIMEOUT, KvError
from kvstore.mvcc import deletes
from kvstore.mvcc.group import deletion_writer
from kvstore.mvcc.hash import corrupt_key, hash_kv
from kvstore.pb import history_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.kv_pb2 import Event
from kvstore.server.lease_schedule import SILENCE_SECONDS_MIN
from raft.testing.loop import SECOND, Stuck
from tests.kvstore.state.support import live_bytes, state_hash
from tests.sim.member import checks
from tests.sim.member.admins import Administrator, check_users
from tests.sim.member.changes import Operator, want_voters
from tests.sim.member.clients import Client, compact_now_and_then, read_a_little_old
from tests.sim.member.clocks import check_times
from tests.sim.member.engine import MemoryEngine, MemoryFile
from tests.sim.member.joins import PeerPorts
from tests.sim.member.leases import Holder, check_leases
from tests.sim.member.member import Member
from tests.sim.member.nemesis import Fault, Nemesis
from tests.sim.member.records import Asked
from tests.sim.member.retries import Retrier
from tests.sim.member.tasks import Crew
from tests.sim.member.ttls import TtlUser
from tests.sim.member.watchers import Watcher
from tests.sim.member.world import World
from tests.support.consistency.checkers import Undecided, check_linearizable
from tests.support.consistency.history import Outcome
from tests.support.consistency.watches import check_watch_logs

ELECTIONS_MAX: Final = 20  # election timeouts that the core may take to find a leader
_STEP: Final = 0.02  # the polling interval in seconds
_LOUD: Final = frozenset({"error", "critical", "exception"})


class Violation(AssertionError):
    pass


class Phases:
    def __init__(self, world: World, faults: list[Fault]) -> None:
        self.world = world
        self._operator = Operator(world)
        self._watchers = [Watcher(world, number) for number in range(world.options.watchers)]
        self._crew = Crew(world)
        Nemesis(world, faults)

    def run(self) -> None:
        """Run all phases. Raises Violation if a check fails."""
        world = self.world
        structlog.configure(processors=[self.processor], wrapper_class=structlog.BoundLogger)
        raft_log = logging.getLogger("raft")
        handler = _LogHandler(self)
        raft_log.propagate = False
        raft_log.addHandler(handler)
        level = raft_log.level
        raft_log.level = logging.INFO if world.tracing else logging.ERROR
        asyncio.set_event_loop(world.loop)
        # The simulated leases are short, so half of the seeds let them get checkpoints as long leases do.
        silence = world.options.stream("checkpoints").choice([0.0, SILENCE_SECONDS_MIN])
        checkpoints = patch("kvstore.server.lease_schedule.SILENCE_SECONDS_MIN", silence)
        try:
            with PeerPorts(world).installed(), _big_deletes(world), checkpoints:
                world.loop.run_until_complete(self._main())
        except Stuck as error:
            raise Violation(str(error)) from error
        finally:
            asyncio.set_event_loop(None)
            with capture_logs():  # hides Python 3.11's errors about async generators that are still running
                world.loop.bury()
            raft_log.removeHandler(handler)
            raft_log.propagate = True
            raft_log.level = level
            structlog.reset_defaults()

    async def _main(self) -> None:
        world = self.world
        for member in world.members:
            member.start()
        tasks = [asyncio.ensure_future(Client(world, n).run()) for n in range(1, world.options.clients + 1)]
        tasks += [asyncio.ensure_future(watcher.run()) for watcher in self._watchers]
        if world.options.changes:
            tasks.append(asyncio.ensure_future(self._operator.run()))
        if world.options.voters:
            tasks.append(asyncio.ensure_future(want_voters(world)))
        if world.options.administered:
            tasks.append(asyncio.ensure_future(Administrator(world).run()))
        if world.options.tasks:
            tasks += self._crew.start()
        if world.options.leases:
            tasks += [asyncio.ensure_future(Holder(world, number).run()) for number in range(1, 4)]
        if world.options.retries:
            tasks += [asyncio.ensure_future(Retrier(world, number).run()) for number in range(2)]
        if world.options.ttls:
            works = [TtlUser(world, 0).write(), TtlUser(world, 1).write(), TtlUser(world, 2).check_bound()]
            tasks += map(asyncio.ensure_future, works)
        if world.options.all_features:
            tasks += [asyncio.ensure_future(Client(world, 400 + n).update_as_kubernetes()) for n in range(2)]
        if world.options.bounded:
            tasks.append(asyncio.ensure_future(read_a_little_old(world)))
        if world.options.compactions:
            tasks.append(
                asyncio.ensure_future(compact_now_and_then(world, world.options.compactions, lambda: world.stopping))
            )
        while world.loop.now < world.options.safety:
            self._check(tasks)
            _mark_pruning(world)
            await asyncio.sleep(0.1)
        await self._liveness(tasks)
        await self._end(tasks)

    def _check(self, tasks: "list[asyncio.Future[Any]]") -> None:
        world = self.world
        for process, context in world.loop.errors:
            if process.alive:
                error = context.get("exception")
                world.complain(f"{process.name}: {context.get('message')}: {error!r}{_where(error)}")
        world.loop.errors.clear()
        for task in tasks:
            if task.done() and task.exception() is not None:
                raise task.exception()  # type: ignore[misc]  # a bug of the simulator
        if world.complaints:
            raise Violation("\n".join(world.complaints))

    async def _until(self, tasks: "list[asyncio.Future[Any]]", what: str, seconds: float, condition: Any) -> None:
        end = self.world.loop.now + int(seconds * SECOND)
        while not condition():
            self._check(tasks)
            if self.world.loop.now > end:
                state = "\n".join([self._state(member) for member in self.world.members])
                raise Violation(f"no liveness: {what} within {seconds:.1f} s\n{state}")
            await asyncio.sleep(_STEP)
        self._check(tasks)

    def _state(self, member: Member) -> str:
        if member.server is None:
            return f"{member.name} down"
        return f"{member.name} {member.server.status()} applied {member.server.store.applied_index}"

    def _heal(self) -> None:
        world = self.world
        world.calm = True
        for member in world.members:
            if member.process is None:
                member.start()
            elif member.process.paused:
                member.process.resume()
            member.fail_next = False
            member.cut_next = 0
            member.slow_until = 0
        world.network.calm([])
        world.note("calm")

    async def _liveness(self, tasks: "list[asyncio.Future[Any]]") -> None:
        world = self.world
        world.calm = True
        count = len(world.members)
        least = (
            count if world.options.changes or world.options.voters else count // 2 + 1
        )  # with membership changes the majority is not known, so keep all members
        core = world.rng.sample(world.members, world.rng.between(least, count))
        core = [member for member in world.members if member in core]
        others = [member for member in world.members if member not in core]
        for member in others:
            if member.process is not None:
                member.kill(power=world.rng.chance(0.5))
        for member in core:
            if member.process is None:
                member.start()
            elif member.process.paused:
                member.process.resume()
            member.fail_next = False
            member.cut_next = 0
            member.slow_until = 0
        world.network.calm([])
        world.note("calm", "core " + " ".join([member.name for member in core]))
        election = world.options.election_timeout / SECOND * 1.5  # with a margin, because clocks may run slowly
        await self._until(tasks, "a leader", ELECTIONS_MAX * election, lambda: any(member.leads for member in core))
        world.stopping = True
        # Every request gets a response by its deadline, which is 5 s plus two election timeouts, as in etcd.
        patience = 2 * (7.0 + world.options.election_ms / 500 + ELECTIONS_MAX * election)
        await self._until(tasks, "pending requests are answered", patience, lambda: not world.pending)
        if world.options.changes:
            settled = asyncio.ensure_future(self._operator.settle())
            await self._until(tasks, "the members are known", patience, settled.done)
            await self._until(tasks, "removed members end", patience, self._none_leaves)
            core = list(world.members)
        for member in core:
            await self._until(tasks, f"{member.name} serves", patience, lambda member=member: member.serves)
            if member.server is not None and not member.server.is_learner:
                await self._write(tasks, member, patience)
        # Even if a client has abandoned its request, the server must drop the request at its own deadline.
        await self._until(tasks, "nobody waits in the core", patience, lambda: not any(map(_waiting, core)))
        for member in others:
            member.start()

    async def _write(self, tasks: "list[asyncio.Future[Any]]", member: Member, patience: float) -> None:
        """Retry a put on this member until it succeeds."""
        world = self.world
        client = Client(world, 1000 + world.members.index(member) + 10 * len(world.history.operations))
        end = world.loop.now + int(patience * SECOND)
        while True:
            asked = client.ask("put", member, pb.PutRequest(key=client.epoch_keys()[0], value=client.value()))
            asked.wrote = {asked.request.key: asked.request.value}
            if await client.finish(asked, "Put", pb.PutResponse, timeout=3.0) is not None:
                return
            self._check(tasks)
            if world.loop.now > end:
                raise Violation(f"no liveness: {member.name} takes no write\n{self._state(member)}")
            await asyncio.sleep(_STEP)

    async def _end(self, tasks: "list[asyncio.Future[Any]]") -> None:
        world = self.world
        patience = 60 + 40 * world.options.election_timeout / SECOND
        await self._until(tasks, "all members serve", patience, lambda: all(member.serves for member in world.members))
        await self._until(tasks, "all members have published", patience, self._published)
        if world.options.tasks:
            await self._until(tasks, "tasks are done", patience, self._crew.is_done)
        await self._until(tasks, "leases end", patience, lambda: all(_leases(member) == 0 for member in world.members))
        await self._until(tasks, "keys expire", patience, lambda: not any(map(_has_ttls, world.members)))
        if world.options.all_features:  # wait, so that no member is still pruning while states are compared
            await self._until(tasks, "history is pruned", patience, lambda: all(map(_has_pruned, world.members)))
        voters = [member for member in world.members if member.server and not member.server.is_learner]
        await self._write(tasks, world.rng.choice(voters), patience)
        await self._until(tasks, "all have applied the same", patience, self._agree)
        unequal = self._unequal()  # compare immediately, because a timer may still append an entry
        truth = checks.Truth(world.log)
        world.final_revision = max(truth.model.events, default=1)
        await self._until(tasks, "watchers were told everything", patience, lambda: all(task.done() for task in tasks))
        for complaint in check_leases(world.leases, truth, world.applied_at, world.gone_at, world.options.clock_error):
            world.complain(complaint)  # reported first, since a lease error explains later state mismatches
        for name in unequal:
            world.complain(f"the states of {name} and {world.members[0].name} differ at the same index")
        for member in world.members:
            await self._compare(member, truth)
            self._crew.check(member)
        self._crew.check_read(truth.model.events)
        self._check(tasks)
        self._check_run(truth)
        if truth.model.compacted > 1:
            tasks.append(asyncio.ensure_future(self._forget()))
            await self._until(tasks, "history is forgotten", patience, tasks[-1].done)

    async def _forget(self) -> None:
        """Make all members prune their compacted history, and check that nothing that clients can read has changed."""
        world = self.world
        servers = [member.server for member in world.members if member.server is not None]
        before = [await hash_kv(server.store, 0) for server in servers]
        nothing = history_pb2.HistoryBudgetRequest(budget=history_pb2.HistoryBudget(bytes=0)).SerializeToString()
        while any(server.compactor.done_revision < server.store.compact_revision for server in servers):
            for member in world.members:
                if member.leads and member.link is not None:
                    with suppress(KvError):
                        await member.link.call("/kvstore.v1.History/Budget", nothing, 3.0)
            await asyncio.sleep(1)
        if [await hash_kv(server.store, 0) for server in servers] != before:
            world.complain("forgetting the history has changed what clients can read")

    def _none_leaves(self) -> bool:
        return all(member.process is None for member in self.world.leaving)

    def _published(self) -> bool:
        return all(member.server is not None and member.server.published.is_set() for member in self.world.members)

    def _agree(self) -> bool:
        states = {member.server.store.applied_index if member.server else None for member in self.world.members}
        commits = {member.server.status().last_index if member.server else None for member in self.world.members}
        return len(states | commits) == 1

    def _unequal(self) -> list[str]:
        """Return the names of the members whose state hash differs from the first member's."""
        hashes = {member.name: state_hash(member.server.store) for member in self.world.members if member.server}
        return [name for name, found in hashes.items() if found != hashes[self.world.members[0].name]]

    async def _compare(self, member: Member, truth: checks.Truth) -> None:
        world = self.world
        assert member.server is not None
        store = member.server.store
        model = truth.model
        if store.live.keys != live_bytes(store):
            world.complain(f"{member.name} counts {store.live.keys} live bytes, its rows have {live_bytes(store)}")
        with store.view() as view:
            if await corrupt_key(view) is not None:
                world.complain(f"the rows of {member.name} contradict each other")
        if (store.current_revision, store.compact_revision) != (model.revision, model.compacted):
            world.complain(
                f"{member.name} is at {store.current_revision}/{store.compact_revision}, "
                f"the model at {model.revision}/{model.compacted}"
            )
        kvs = {key: store.get_latest(key) for key in model.keys}
        for key, kv in model.keys.items():
            if kvs[key] is None or type(kv).FromString(kvs[key]) != kv:
                world.complain(f"{member.name} has {key!r} as {kvs[key]!r}, the model {kv}")
        assert member.link is not None
        request = history_pb2.ReadHistoryRequest(key=b"\0", range_end=b"\0")
        data = await member.link.call("/kvstore.v1.History/Read", request.SerializeToString(), 60.0)
        events = [Event(type=one.event.type, kv=one.event.kv) for one in checks.history_changes(data)]
        kept = [revision for revision in sorted(model.events) if revision >= store.first_revision]
        expected = [event for revision in kept for event in model.events[revision]]
        if events != expected:
            world.complain(f"{member.name} tells a history of {len(events)} changes, the model has {len(expected)}")

    def _check_run(self, truth: checks.Truth) -> None:
        world = self.world
        operations: list[Asked] = world.history.operations  # type: ignore[assignment]
        complaints = checks.check_requests(operations, truth)
        complaints += checks.check_reads(operations, truth)
        complaints += checks.check_order(operations, truth)
        complaints += check_users(world)
        if world.options.wrong_clock:
            complaints += check_times(world.log, world.applied_at, world.outvoted_until)
        complaints += check_watch_logs(world.watches, truth, world.compacted)
        world.history.operations = [
            one for one in operations if not (one.kind == "bad" or (one.outcome is Outcome.UNKNOWN and not one.wrote))
        ]
        try:
            complaints += check_linearizable(world.history)
        except Undecided as undecided:
            complaints.append(f"undecided: {undecided}")
        _mark_history(world, operations, truth)
        if complaints:
            world.complain("\n".join(complaints[:10]))
            raise Violation(f"{len(complaints)} complaints:\n" + "\n".join(complaints[:10]))

    # Log output of the members

    def processor(self, logger: Any, method: str, event: EventDict) -> str:
        world = self.world
        process = world.loop.current
        if process.alive:
            text = str(event.get("event")) + "".join([f" {k}={v}" for k, v in event.items() if k != "event"])
            if method in _LOUD and process is not world.loop.root:
                world.complain(f"{process.name} logged {method}: {text}")
            elif world.tracing:
                self._note("log", text)
        raise structlog.DropEvent

    def note_log(self, text: str) -> None:
        process = self.world.loop.current
        if self.world.tracing and process.alive:
            self._note("raft", text)

    def _note(self, event: str, text: str) -> None:
        """Add a log line of the current process to the trace."""
        member = self.world.by_name.get(self.world.loop.current.name.partition(".")[0])
        note = self.world.note if member is None else member.note
        note(event, text)


def _mark_history(world: World, operations: list[Asked], truth: checks.Truth) -> None:
    """Set the coverage marks that can only be derived from the complete history."""
    errors = {
        LEADER_CHANGED: "leader_changed",
        TIMEOUT: "timed_out",
        COMPACTED: "read_compacted",
        FUTURE_REVISION: "read_future",
    }
    for asked in operations:
        if asked.error in errors:
            world.mark(errors[asked.error])  # type: ignore[index]
        if asked.outcome is Outcome.UNKNOWN and asked.wrote:
            world.mark("unknown_done" if truth.done.get(asked.request_id) else "unknown_not_done")
        if asked.outcome is Outcome.FAILED and truth.done.get(asked.request_id):
            world.mark("refused_in_apply")
    world.marks["repeated"] += truth.repeated
    world.marks["key_repeated"] += truth.repeated_keys
    world.marks["compare_and_set_fast"] += truth.compare_and_sets
    world.marks["stale_revoke"] += truth.stale_revokes
    world.marks["expired_key_replaced"] += truth.model.replaced
    world.marks["lease_expired"] += sum([1 for ends in truth.lease_ends.values() if ends[0][1]])
    commands = sum([1 for entry in world.log.values() if entry.kind == 0])
    if truth.requests > commands:
        world.mark("batched")
    if any(member.server is not None and member.server.node._storage.first_index > 1 for member in world.members):
        world.mark("log_compacted")
    members: set[str] = set()
    for log in world.watches:
        members.add(log.member)
        for response in log.responses:
            if response.compact_revision:
                world.mark("watch_compacted")
            elif response.fragment:
                world.mark("watch_fragment")
            elif not response.events and not response.created and not response.canceled:
                world.mark("watch_progress")
    if len(members) > 1:
        world.mark("watch_resumed")


@contextmanager
def _big_deletes(world: World) -> Iterator[None]:
    """Lower the thresholds for a big delete, so that a small simulated store reaches them."""
    if not world.options.big_deletes:
        yield
        return
    ingest = MemoryEngine.ingest

    def marked(engine: MemoryEngine, file: MemoryFile) -> None:
        world.mark("big_delete")
        ingest(engine, file)

    with (
        patch.multiple(deletes, BIG_DELETE=1, _CHUNK=1),
        patch.object(deletion_writer, "FILE_KEYS_MIN", 1),
        patch.object(MemoryEngine, "ingest", marked),
    ):
        yield


def _mark_pruning(world: World) -> None:
    for member in world.members:
        if member.server is not None and member.server.store.first_revision > 1:
            world.mark("pruned_under_faults")
            if member.server.history.held_bytes:
                world.mark("pruning_held")


def _has_pruned(member: Member) -> bool:
    store = member.server.store if member.server is not None else None
    return store is not None and max(store.first_revision, 1) >= store.compact_revision


def _has_ttls(member: Member) -> bool:
    return member.server is not None and has_ttls(member.server.store)


def _leases(member: Member) -> int:
    return len(member.server.leases.lessor) if member.server is not None else 0


class _LogHandler(logging.Handler):
    """Forwards the log records of the `raft` package to the trace, and reports errors as violations."""

    def __init__(self, phases: "Phases") -> None:
        super().__init__()
        self._phases = phases

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if record.levelno >= logging.ERROR and "dies" not in text:  # fatal errors are reported through wait_failed
            self._phases.world.complain(f"logged {record.levelname}: {text}")
        else:
            self._phases.note_log(text)


def _waiting(member: Member) -> int:
    server = member.server
    assert server is not None
    return server.waiting_requests + server.reads._caller_count


def _where(error: BaseException | None) -> str:
    frames = []
    trace = error.__traceback__ if error is not None else None
    while trace is not None:
        frames.append(f"{trace.tb_frame.f_code.co_name}:{trace.tb_lineno}")
        trace = trace.tb_next
    return " in " + " < ".join(reversed(frames[-4:])) if frames else ""

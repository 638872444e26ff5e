"""World: the members of one run, and the records of what its clients and members have observed.

These invariants are checked throughout the run: members that apply an index apply the same entry and reach the same
revisions, a term has one leader, nothing is logged as an error, and no member dies without an injected cause.
"""

import asyncio
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, final

from kvstore.member.server import KvServer
from kvstore.store.autopilot.plan import Plan
from kvstore.store.data.directory import BootstrapError
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.leases import LeaseChange
from raft.errors import PeerRefused
from raft.node import Status
from raft.testing.loop import SECOND
from raft.types import Entry, NodeId, Role
from tests.sim.member.environment import Environment
from tests.sim.member.joins import PeerPorts
from tests.sim.member.member import Member
from tests.sim.member.options import Options
from tests.sim.member.raw.records import Asked, LeaseLog
from tests.support.consistency.history import LOW, History
from tests.support.consistency.watches import WatchLog


@final
class World(Environment):
    def __init__(self, options: Options, path: Path, trace: list[str] | None = None) -> None:
        super().__init__(options, path, trace)
        self.directing = asyncio.Lock()  # held by a scripted fault
        self._healed = asyncio.Event()
        # What the raw etcd client has done
        self.think = int(options.stream("think").log_uniform(0.08, 0.4) * SECOND)  # its mean pause between requests
        self.begun = 0
        self.values = 0
        self.newest_revision = 1  # the highest revision that a client has seen
        self.history = History()
        self.watches: list[WatchLog] = []
        self.leases: list[LeaseLog] = []
        # What the members have done
        self.is_raw: dict[int, bool] = {}  # by revision: whether it changes a key of the raw client
        self.applied_at: dict[int, int] = {}  # index -> when a member first applied it
        self.gone_at: dict[int, int] = {}  # lease -> when it first disappeared on any member
        self.log: dict[int, Entry] = {}  # the entries that any member has applied, by index
        self._after: dict[int, tuple[int, int, int]] = {}  # index -> (revision, compact revision, time) after it
        self._leaders: dict[int, NodeId] = {}  # by term
        self.on_commit: list[Callable[[Entry], None]] = []  # called when the first member applies an entry
        self.on_server: list[Callable[[Member, KvServer], None]] = []  # called when a member has opened its data
        self.rng = options.stream("world")
        self.members = [self.make_member(number) for number in range(1, options.members + 1)]
        self.by_name = {member.name: member for member in self.members}
        self.removing: set[NodeId] = set()  # members whose removal has been requested
        self.leaving: list[Member] = []  # removed members that may still run

    def make_member(self, number: int, joins: list[Member] | None = None) -> Member:
        return Member(self, number, joins, self._observe, self._ended)

    def name_of(self, node_id: NodeId) -> str:
        return next((member.name for member in self.members if member.id == node_id), f"{node_id:x}")

    def answered(self, asked: Asked) -> None:
        if asked.kind != "hash":
            self.newest_revision = max(self.newest_revision, asked.revision)
        self._mark_answer(asked)

    def _mark_answer(self, asked: Asked) -> None:
        member = self.by_name[asked.member]
        if not member.leads:
            if asked.wrote:
                self.mark("forwarded")
            elif asked.method == "Range" and not asked.stale:
                self.mark("read_by_follower")
        if asked.method == "Compact":
            self.mark("compacted")
        elif asked.method == "Txn" and not asked.response.succeeded:
            self.mark("txn_failed")

    # Observing the members

    def _observe(self, member: Member, server: KvServer) -> None:
        """Hook into a member's server, to check invariants and set coverage marks."""
        machine = server.node._state_machine
        apply = machine.apply
        applied = server.replica.sinks.applied

        async def observed_apply(entries: list[Entry]) -> None:
            if member.before_apply is not None:
                await member.before_apply(entries)
            for entry in entries:
                if entry.index not in self.log:
                    for callback in self.on_commit:
                        callback(entry)
                known = self.log.setdefault(entry.index, entry)
                self.applied_at.setdefault(entry.index, self.loop.now)
                if (known.term, known.kind, known.data) != (entry.term, entry.kind, entry.data):
                    self.complain(f"two members have applied different entries at {entry.index}\n{entry} and {known}")
            await apply(entries)

        def observed_applied(index: int, term: int) -> None:
            store = server.store
            now = (store.current_revision, store.compact_revision, store.last_entry_time)
            if self._after.setdefault(index, now) != now:
                self.complain(f"two members' states differ after entry {index}\n{now} and {self._after[index]}")
            for revision in range(len(self.is_raw) + 2, store.current_revision + 1):
                events = store.engine.scan(schema.event_row(revision, 0), schema.event_row(revision + 1, 0)).rest()
                self.is_raw[revision] = any(LOW in event for _, event in events)
            self._mark_pipelining(server)
            applied(index, term)

        def observed_leases(changes: list[LeaseChange]) -> None:
            for lease, row, _ in changes:
                if row is None:
                    self.gone_at.setdefault(lease, self.loop.now)
            server.leases.changed(changes)

        machine._applier._lease_sink = observed_leases
        registry = server.replica.hub._registry
        cut = registry.mark_unsynced

        def observed_cut(watcher: Any, next_revision: int) -> None:
            self.mark("watch_cut")
            cut(watcher, next_revision)

        with suppress(AttributeError):  # the methods of a compiled class cannot be replaced
            registry.mark_unsynced = observed_cut  # type: ignore[method-assign]
        self._observe_autopilot(member, server)
        self._observe_results(member, server)
        self._observe_snapshots(server)
        machine.apply = observed_apply  # type: ignore[method-assign]
        server.replica.sinks.applied = observed_applied  # type: ignore[method-assign]
        server.node.on_change.append(lambda status: self._changed(member, status))
        if member.boots > 1 and server.store.applied_index < max(self.log, default=0):
            self.mark("replayed")
        member.note("starts", f"boot {member.boots}, applied {server.store.applied_index}")
        for callback in self.on_server:
            callback(member, server)

    def _observe_snapshots(self, server: KvServer) -> None:
        server.store.on_swap.append(lambda: self.mark("snapshot_installed"))
        depute = server.catching_up.depute

        async def observed_depute(peer: int, term: int) -> bool:
            # Some random runs push their snapshots, as a leader does for a member of an earlier release.
            pushes = self.options.kinds and self.options.stream("pushed snapshots").chance(0.2)
            installed = not pushes and await depute(peer, term)
            self.mark("snapshot_fetched" if installed else "snapshot_pushed")
            return installed

        server.node.depute(observed_depute)

    def _observe_results(self, member: Member, server: KvServer) -> None:
        """The RPC server would hide a second result."""
        propose = server.replica.propose

        def once(callbacks: list[Callable[[object], None]], result: object) -> None:
            assert callbacks, f"{member.name} has a second result for one request: {result!r}"
            callbacks.pop()(result)

        def observed(proposals: list[Proposal]) -> None:
            for proposal in proposals:
                proposal.done = partial(once, [proposal.done])
            propose(proposals)

        server.replica.propose = observed

    def _mark_pipelining(self, server: KvServer) -> None:
        node = server.node
        if node._raw is not None and len(node._raw.raft.uncommitted) > 1:
            self.mark("entries_pipelined")
        if len(server.replica.reads._rounds) > 1 and len(set(node._reads._asked.values())) > 1:
            self.mark("reads_pipelined")

    def _observe_autopilot(self, member: Member, server: KvServer) -> None:
        carry_out, look = server.autopilot._change_voters, server.autopilot._poll
        applied = [0]  # the applied index at the start of each autopilot poll

        async def observed_look() -> None:
            applied.append(server.store.applied_index)
            await look()

        async def observed(plan: Plan, seen: dict[int, bool]) -> None:
            silent = [one.id for one in server.peers.voters() if not server.peers.is_connected(one.id)]
            if not plan.demote:
                if silent and not plan.replaces:
                    self.complain(f"{member.name} adds a vote while a voter is unreachable")
                if server.replica.status().progress[plan.member].match_index < applied[-2]:
                    self.complain(f"{member.name} gives a vote to a learner that lags")
                self.mark("autopilot_replaced" if plan.replaces else "autopilot_promoted")
                await carry_out(plan, seen)
                return
            if seen.keys() & silent and plan.member not in silent:
                self.complain(f"{member.name} plans to demote a reachable member while another is unreachable")
            await carry_out(plan, seen)
            left = [one.id for one in server.peers.voters()]
            if plan.member not in left:
                self.mark("autopilot_demoted")
                # A plan cannot know a voter that was added during its poll, so the leader must refuse it.
                if silent and plan.member not in silent:
                    self.complain(f"{member.name} demotes a reachable member while another is unreachable")
                if len(left) < len(seen) - 1 and not self.removing and len(self.by_name) == self.options.members:
                    self.complain(f"{member.name} has left {len(left)} of {len(seen)} voters in one step")

        server.autopilot._change_voters = observed  # type: ignore[method-assign]
        server.autopilot._poll = observed_look  # type: ignore[method-assign]
        self._observe_stops(server)

    def _observe_stops(self, server: KvServer) -> None:
        move_one_vote = server.membership.stops._move_one_vote

        async def observed() -> bool:
            has_moved = await move_one_vote()
            if has_moved:
                self.mark("vote_moved_for_stop")
            return has_moved

        server.membership.stops._move_one_vote = observed  # type: ignore[method-assign]

    def _changed(self, member: Member, status: Status) -> None:
        member.note("changed", f"leader {self.name_of(status.leader_id)}")
        if status.role is Role.LEADER and self._leaders.setdefault(status.term, member.id) != member.id:
            self.complain(
                f"term {status.term} has two leaders: {member.name} and {self.name_of(self._leaders[status.term])}"
            )

    def join(self, member: Member) -> None:
        member.note("joins")
        self.members.append(member)
        self.by_name[member.name] = member
        member.start()

    def restart(self, member: Member) -> None:
        if member.process is None and member in self.members:
            member.start()

    def _ended(self, member: Member, how: str, error: BaseException | None) -> None:
        if error is not None:
            self._died(member, error)
            return
        if how == "power_gone":
            member.note(how, "in a save")
            self.mark("power_cut_in_save")
            member.kill(power=True)
        else:
            member.note(how)
            self.mark(how)
        self._back_later(member)

    def _died(self, member: Member, error: BaseException) -> None:
        member.note("died", repr(error).replace(str(self.path), ""))
        if member.id in self.removing and isinstance(error, PeerRefused):
            self.mark("member_gone")
            member.kill(power=False)
            if member in self.members:
                self.members.remove(member)
            return
        if isinstance(error, BootstrapError) and member.config.initial_cluster_state == "existing":
            # No member responded, or none knew of this member yet. An operator would try again.
            member.kill(power=False)
            self.loop.at(self.loop.now + SECOND, self.restart, member, context=self.loop.root.context)
            return
        injected = "injected" in str(error) or "injected" in str(error.__cause__)
        if injected:
            self.mark("died_of_its_disk")
        else:
            self.complain(f"{member.name} has exited without a cause\n{error!r}")
        member.kill(power=False)
        self._back_later(member)

    def later(self, span: int, callback: Callable[..., None], *arguments: Any) -> None:
        """Call `callback` after `span` nanoseconds, unless the fault phase is over by then."""
        self.loop.at(self.loop.now + span, self._unless_calm, callback, arguments, context=self.loop.root.context)

    async def wait(self, seconds: float) -> None:
        """Sleep, but only until the faults are over."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._healed.wait()

    def heal(self) -> None:
        self.calm = True
        self._healed.set()
        for member in self.members:
            self.restart(member)
            member.process.resume()
            member.fail_next = False
            member.cut_next = member.slow_until = 0
        self.network.calm([])
        self.note("calm")

    def _unless_calm(self, callback: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if not self.calm:
            callback(*arguments)

    def _back_later(self, member: Member) -> None:
        span = self.rng.between(1, self.options.election_timeout)
        # Restart a member that was still stopping when the fault phase ended. It belongs to the majority that must keep
        # running.
        if self.calm:
            self.loop.at(self.loop.now + span, self.restart, member, context=self.loop.root.context)
        else:
            self.later(span, self.restart, member)


@contextmanager
def new_world(options: Options, trace: list[str] | None = None) -> Iterator[World]:
    """Yield a world to `run`. Each data directory holds only a few small real files, such as its identity."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(prefix="sim-", dir=memory if memory.is_dir() else None) as path:
        world = World(options, Path(path), trace)
        try:
            with PeerPorts(world, world.by_name).installed():
                yield world
        finally:
            for member in world.by_name.values():
                member.release()


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.05)

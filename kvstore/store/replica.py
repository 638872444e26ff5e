"""Replica is this member's copy of the store, with the Raft node that keeps it equal to the others.

    propose -> Batcher -> Node -> (log, followers) -> Machine -> Applier -> events to the hub
                  ^                                                  |----> results to the batcher
                  +---------------------------------------------------

Everything else in a member is built on it: a component calls `propose` or `linearizable`, and reads the store. The
replica knows none of them. It is complete once it is created, and kvstore/member/server.py then fills its hooks.

Every fatal error (a disk error, an error in apply, rejection by the peers) is reported through `wait_failed`.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine
from typing import Any, Final, NamedTuple, Protocol, final

from kvstore.errors import LEADER_CHANGED, NO_LEADER, NOT_LEADER, STOPPED, TIMEOUT, TIMEOUT_LEADER_FAIL, KvError
from kvstore.pb import rpc_pb2
from kvstore.settings.config import ServerConfig
from kvstore.store.background import Background
from kvstore.store.data.log_and_store import OpenMember
from kvstore.store.data.snapshots.snapshots import Snapshots
from kvstore.store.node_settings import node_config
from kvstore.store.periodic import Changes
from kvstore.store.requests.batcher import Batcher, MemberState
from kvstore.store.requests.forwarded_requests import ForwardedRequests
from kvstore.store.requests.headers import Headers
from kvstore.store.requests.linger import BatchLinger
from kvstore.store.requests.own_requests import OwnRequests
from kvstore.store.requests.proposal import Answer, Proposal
from kvstore.store.requests.reads import ReadBarrier
from kvstore.store.sinks import Sinks
from kvstore.store.state.applier import AppliedResult, Applier, Result
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.watch import WatchHub, WatchLimits
from kvstore.store.state.queues import Queues
from kvstore.store.state_machine import Housekeeper, Machine, read_configuration
from raft.core.ports import Tracer
from raft.errors import Stopped
from raft.fitness.rule import Condition, Fitness
from raft.node import Node, Status
from raft.runtime import Runtime
from raft.transport.grpc import GrpcTransport
from raft.types import NO_NODE

CONFIRM_SECONDS: Final = 3.0  # how long `try_linearizable` waits for a quorum by default
# The errors that an election or a shutdown causes. Background work that is interrupted by them logs no warning.
INTERRUPTIONS: Final = (LEADER_CHANGED, NO_LEADER, NOT_LEADER, STOPPED, TIMEOUT_LEADER_FAIL)


class Clock(Protocol):
    """The time of a replica, in nanoseconds since 1970. In a member it is the cluster's time (clocks/clocks.py)."""

    def prepare_to_stamp(self) -> bool:
        """Try to learn the time, and return whether this leader may create an entry."""

    def stamp(self) -> int: ...

    def log_time(self) -> int: ...

    def agreed_time(self) -> int: ...


class _NoClock:
    """A replica creates no entry until it has been given a clock."""

    def prepare_to_stamp(self) -> bool:
        return False

    def stamp(self) -> int:
        return 0

    log_time = agreed_time = stamp


class Gate(NamedTuple):
    """A check of proposals that costs nothing while it is not needed."""

    is_needed: Callable[[], bool]
    admit: Callable[[list[Proposal]], list[Proposal]]  # fails the proposals that it does not return


def _watch_limits(config: ServerConfig) -> WatchLimits:
    return WatchLimits(
        response_bytes_max=config.max_request_bytes, progress_seconds=config.watch_progress_notify_interval
    )


def _committed_at_start(status: Status) -> int:
    """Return the index that a member can apply without its peers. A lone voter is about to commit its whole log."""
    voters = {*status.configuration.voters, *status.configuration.voters_outgoing}
    return status.last_index if voters == {status.node_id} else status.commit


@final
class Replica:
    """Create it on the event loop."""

    def __init__(
        self,
        config: ServerConfig,
        data: OpenMember,
        queues: Queues,
        transport: GrpcTransport,
        runtime: Runtime,
        wall_clock: Callable[[], int],
        tracer: Tracer | None,
    ) -> None:
        self.config = config
        self.identity = data.identity
        self.member_id = data.identity.member_id
        self.cluster_id = data.identity.cluster_id
        self.store = data.store
        self.log = data.storage  # the Raft log
        self.cluster = data.cluster  # the members as the store has them
        self.transport = transport
        self.wall_clock = wall_clock  # nanoseconds since 1970; it may be wrong, so decisions use `agreed_time`
        self.leader_id = NO_NODE  # stays NO_NODE while no leader is known
        self.raft_term = data.loaded.hard_state.term
        # Set once this member's name and URLs are committed and applied, and the cluster's feature level lets it serve.
        self.published = asyncio.Event()
        self._monotonic = runtime.clock
        self._is_stalled = False
        self._background = Background()
        self._failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()

        # The hooks. `sinks` has those for changes of the state.
        self.clock: Clock = _NoClock()
        self.gates: list[Gate] = []
        self.explain_timeout: Callable[[float], KvError] = lambda arrived_at: TIMEOUT
        self.on_status: list[Callable[[Status], None]] = []  # called when the role, term or leader have changed
        self.on_new_leader: list[Callable[[int, Status], None]] = []  # called after that, with the former leader

        self.headers = Headers(self.cluster_id, self.member_id, self.raft_term)
        self.header = self.headers.encode  # returns a response header as bytes; `header_message` as a message
        self.hub = WatchHub(self.store, _watch_limits(config), self.header)
        self.changes = Changes()
        self.compactor = Compactor(self.store)
        self.housekeeper = Housekeeper(self.store, self.compactor, config.snapshot_count)
        self.snapshots = Snapshots(self.store, data.folders, self.cluster_id, self.member_id)
        self.batcher = self._make_batcher()
        self.sinks = Sinks(self.store, self.member_id, self.batcher, self.hub, self.housekeeper, self.changes)
        applier = Applier(
            self.store,
            queues,
            self.member_id,
            self.identity.boot,
            sinks=self.sinks,
            read_configuration=read_configuration,
            lease_sink=self.sinks.leases,
            token_sink=self.sinks.tokens,
        )
        self.receipts = applier.receipts
        self.machine = Machine(applier, self.housekeeper, self.snapshots, self.now, runtime.cpu_clock)
        self.node: Node = Node(
            node_config(self.member_id, config),
            self.log,
            self.machine,
            transport,
            proposals=self.batcher,
            runtime=runtime,
            tracer=tracer,
            loaded=data.loaded,
        )
        self.reads = ReadBarrier(self.node, config.request_timeout, self._timeout_error, self.spawn)
        self.store.on_swap.append(self.sinks.on_snapshot_installed)
        self.node.on_change.append(self._on_status_changed)
        self.node.on_fitness.append(self._on_fitness_checked)

    def _make_batcher(self) -> Batcher:
        config = self.config
        own = OwnRequests(
            self.member_id, self.identity.boot, config.max_request_bytes, config.request_timeout, self._timeout_error
        )
        # The node is created around the batcher, and the clock is set later, so both are looked up at each call.
        state = MemberState(
            now=self.now,
            term=lambda: self.node.term,
            unapplied=lambda: self.node.last_index - self.store.applied_index,
            stamp=lambda: self.clock.stamp(),  # noqa: PLW0108
            knows_time=lambda: self.clock.prepare_to_stamp(),  # noqa: PLW0108
            round_trip=lambda: self.node.round_trip,
        )
        linger = BatchLinger(asyncio.get_running_loop().call_later, self._wake_node)
        return Batcher(own, ForwardedRequests(config.max_request_bytes), state, linger)

    def _wake_node(self) -> None:
        self.node.wake()

    def _timeout_error(self, arrived_at: float) -> KvError:
        return self.explain_timeout(arrived_at)

    # Time and leadership

    def now(self) -> float:
        """Monotonic seconds."""
        return self._monotonic() / 1e9

    def log_time(self) -> int:
        """The timestamp that a log entry created now would get, in nanoseconds."""
        return self.clock.log_time()

    def agreed_time(self) -> int:
        """The time that a majority of the voters' wall clocks confirms, in nanoseconds."""
        return self.clock.agreed_time()

    @property
    def has_leader(self) -> bool:
        return self.leader_id != NO_NODE

    @property
    def leads(self) -> bool:
        return self.leader_id == self.member_id

    def status(self) -> Status:
        return self.node.status()

    # Writes and reads

    @property
    def waiting_requests(self) -> int:
        """The number of requests of our own clients that have no response yet."""
        return self.batcher.own.waiting

    @property
    def failed_requests(self) -> int:
        return self.batcher.own.failed

    def header_message(self, revision: int) -> rpc_pb2.ResponseHeader:
        return rpc_pb2.ResponseHeader(
            cluster_id=self.cluster_id, member_id=self.member_id, revision=revision, raft_term=self.raft_term
        )

    def propose(self, proposals: list[Proposal]) -> None:
        """Queue requests for the log. Never raises.

        Each proposal's `done` is called exactly once, on the loop, and possibly before this method returns.
        """
        for is_needed, admit in self.gates:
            if is_needed():
                proposals = admit(proposals)
        if self.batcher.add(proposals, self.now()):
            self.node.wake()

    async def propose_one(
        self, op: Op, raw: bytes, user: str = "", auth_revision: int = 0, request_id: str = "", *, tag: bytes = b""
    ) -> AppliedResult:
        """Propose one request, and return its result once this member has applied it. Raises KvError."""
        answer: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self.propose([Proposal(op, raw, Answer(answer), user, auth_revision, request_id, tag=tag)])
        result = await answer
        if isinstance(result, KvError):
            raise result.fresh()
        return result

    def when_linearizable(self, done: Callable[[KvError | None], None], reads: int = 1) -> None:
        """Call `done(None)` once the local state holds everything that was acknowledged before this call.

        reads: how many reads wait for this one callback.
        """
        self.reads.add(done, self.now(), reads)

    async def linearizable(self) -> None:
        """Wait until the local state holds everything that was acknowledged before this call. Raises KvError."""
        answer: asyncio.Future[KvError | None] = asyncio.get_running_loop().create_future()
        self.when_linearizable(Answer(answer))
        error = await answer
        if error is not None:
            raise error.fresh()

    def expire_requests(self, now: float) -> None:
        """Fail the writes and reads whose time is up."""
        self.batcher.own.expire(now)
        self.reads.expire(now)

    # Starting and stopping

    async def start(self) -> None:
        self.housekeeper.stagger(self.member_id, [member.id for member in self.cluster.members()])
        await self.node.start()
        self.reads.start()

    async def replay(self) -> None:
        """Wait until all entries that are known to be committed have been applied. That needs no quorum."""
        await self.node.wait_applied(_committed_at_start(self.node.status()))

    def refuse_requests(self) -> None:
        """Fail the waiting writes and reads, and all later ones."""
        self.batcher.own.stop()
        self.reads.stop()

    async def stop(self) -> None:
        """Stop the node and the background work."""
        await self.node.stop()
        await self._background.stop()

    async def flush(self) -> None:
        """Make the state durable after `stop`, so that the next start replays nothing."""
        await self.snapshots.stop()
        if not self._failed.done():
            await self.store.flush()

    async def wait_failed(self) -> BaseException:
        """Wait for a fatal error, after which the process must exit, and return it."""
        return await asyncio.shield(self._failed)

    def fail(self, error: BaseException) -> None:
        """Make the process exit. Only the first error is reported."""
        if not self._failed.done():
            self._failed.set_result(error)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._background.start(work).add_done_callback(self._on_task_ended)

    def _on_task_ended(self, task: asyncio.Task[None]) -> None:
        """Make the process exit if a background task has failed, so that the error cannot go unnoticed."""
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, Stopped):
            self.fail(error)

    # Called by the node

    def _on_fitness_checked(self, fitness: Fitness) -> None:
        """When this member stalls, time out its waiting requests at once, so that clients can try another member."""
        was_stalled = self._is_stalled
        self._is_stalled = fitness.condition is Condition.STALLED
        if self._is_stalled and not was_stalled and self.published.is_set():
            self.expire_requests(now=math.inf)

    def _on_status_changed(self, status: Status) -> None:
        self.raft_term = status.term
        self.headers.set_term(status.term)
        self.changes.notify()
        for callback in self.on_status:
            callback(status)
        if status.leader_id != self.leader_id:
            former_leader = self.leader_id
            self.leader_id = status.leader_id
            for on_new_leader in self.on_new_leader:
                on_new_leader(former_leader, status)


async def try_linearizable(replica: Replica, seconds: float = 0) -> bool:
    """Wait briefly for the read barrier, in a call that must also work without a quorum. Return whether it passed."""
    try:
        async with asyncio.timeout(seconds or CONFIRM_SECONDS):
            await replica.linearizable()
    except KvError, TimeoutError:
        return False
    return True

"""KvServer is one member of the cluster, as its gRPC services see it.

It creates and connects the components: the Raft node, the batcher in front of it, the applier behind it, the read
barrier and the store. Services call `propose`, `linearizable` and `header`, and read the store.

    propose -> Batcher -> Node -> (log, followers) -> Machine -> Applier -> events to the hub
                  ^                                                  |----> results to the batcher
                  +---------------------------------------------------

The background work includes one coarse timer for all deadlines, the publication of this member's name and URLs through
the log, and the housekeeper, which periodically flushes the store and then compacts the log.

Every fatal error (a disk error, an error in apply, rejection by the peers) is reported through `wait_failed`.
"""

import asyncio
import math
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, final

import structlog

from kvstore.common.boot_clock import time_since_boot
from kvstore.common.failpoints import fail_async
from kvstore.errors import KvError
from kvstore.member.no_history import record_no_history
from kvstore.operations.backup.etcd.save import SnapshotFiles
from kvstore.operations.checks.corruption import CorruptionMonitor
from kvstore.operations.defragment import Defragmenter
from kvstore.operations.erasure.eraser import Eraser
from kvstore.operations.erasure.local_erasure import LocalErasure
from kvstore.operations.overview import Overview
from kvstore.operations.recovery.backups import Backups
from kvstore.operations.recovery.shipper import LogShipper
from kvstore.operations.retention.history_pruning import HistoryPruner
from kvstore.operations.retention.jobs import SpaceJobs
from kvstore.pb import rpc_pb2
from kvstore.pb.command_pb2 import MemberPublish
from kvstore.pb.quota_pb2 import ClusterLimits
from kvstore.queues.space.reserve import Reserve
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.timers import schedule_check
from kvstore.queues.timers.timers import TaskClock
from kvstore.settings.config import ServerConfig
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import UserQuotas
from kvstore.store.access.waiting_room import make_waiting_room
from kvstore.store.autopilot.loop import AutopilotLoop
from kvstore.store.background import Background
from kvstore.store.clocks.clocks import Clocks
from kvstore.store.data.catching_up import CatchUp
from kvstore.store.data.directory import OpenMember
from kvstore.store.data.repair import is_suspected
from kvstore.store.data.rollback import RollbackGuard
from kvstore.store.data.sharing import StateSource
from kvstore.store.data.snapshots import Snapshots
from kvstore.store.joining.admission import Admission
from kvstore.store.leadership import Leadership
from kvstore.store.leases.key_expiry import KeyExpiry
from kvstore.store.leases.leases import Leases
from kvstore.store.levels.first_level import FirstLevel
from kvstore.store.levels.floor import Floor
from kvstore.store.levels.gate import FeatureGate
from kvstore.store.membership.failure_detector import FailureDetector
from kvstore.store.membership.leader_calls import GrpcLeaderCalls, LeaderCalls
from kvstore.store.membership.membership import Membership
from kvstore.store.membership.peers import Peers
from kvstore.store.membership.rejections import LOST_DATA
from kvstore.store.membership.versions import ClusterVersions
from kvstore.store.node_settings import node_config
from kvstore.store.periodic import Changes, seconds_to_beat
from kvstore.store.requests.batcher import Batcher, MemberState
from kvstore.store.requests.forwarded_requests import ForwardedRequests
from kvstore.store.requests.headers import Headers
from kvstore.store.requests.linger import BatchLinger
from kvstore.store.requests.own_requests import OwnRequests
from kvstore.store.requests.proposal import Answer, Proposal
from kvstore.store.requests.reads import ReadBarrier
from kvstore.store.sinks import Sinks
from kvstore.store.space import runner
from kvstore.store.space.agreement import LimitAgreement
from kvstore.store.space.alarms import Alarms
from kvstore.store.space.quota import Quota
from kvstore.store.state.applier import AppliedResult, Applier, Result
from kvstore.store.state.cluster.members import OTHER_INSTANCE
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.watch import WatchHub, WatchLimits
from kvstore.store.state.receipts import Receipts
from kvstore.store.state_machine import Housekeeper, Machine, read_configuration
from raft.core.ports import Tracer
from raft.errors import LostEntries, PeerRefused, Stopped
from raft.fitness.rule import Condition, Fitness
from raft.node import Node, Status
from raft.runtime import Runtime
from raft.transport.grpc import GrpcTransport
from raft.types import NO_NODE, Role

logger = structlog.get_logger(__name__)

DEADLINE_CHECK_SECONDS: Final = 0.25  # the interval at which the deadlines of requests are checked
PUBLISH_RETRY_SECONDS: Final = 0.5


def _watch_limits(config: ServerConfig) -> WatchLimits:
    return WatchLimits(
        response_bytes_max=config.max_request_bytes, progress_seconds=config.watch_progress_notify_interval
    )


def _committed_at_start(status: Status) -> int:
    """Return the index that a member can apply without its peers. A lone voter is about to commit its whole log."""
    voters = {*status.configuration.voters, *status.configuration.voters_outgoing}
    return status.last_index if voters == {status.node_id} else status.commit


@final
class KvServer:
    """One member. Create it on the event loop and call `start`; call `stop` at shutdown."""

    def __init__(
        self,
        config: ServerConfig,
        member: OpenMember,
        transport: GrpcTransport,
        runtime: Runtime | None = None,
        wall_clock: Callable[[], int] = time.time_ns,
        tracer: Tracer | None = None,
        make_leader_calls: "Callable[[KvServer], LeaderCalls] | None" = None,
    ) -> None:
        """Tests can pass `runtime` and `wall_clock` to control time and random numbers.

        `make_leader_calls` replaces the default way of calling other members, which uses the peer port.
        """
        runtime = Runtime() if runtime is None else runtime
        self._clock = runtime.clock
        self.config = config
        self.member_id = member.identity.member_id
        self.cluster_id = member.identity.cluster_id
        self.identity = member.identity
        self.store = member.store
        self.log = member.storage  # the Raft log
        self.cluster = member.cluster
        self.headers = Headers(self.cluster_id, self.member_id, member.loaded.hard_state.term)
        self.header = self.headers.encode  # returns a response header as bytes; `header_message` as a message
        self.hub = WatchHub(member.store, _watch_limits(config), self.header)
        self.wall_clock = wall_clock  # nanoseconds since 1970
        self.transport = transport

        self.leader_id = NO_NODE  # stays NO_NODE while no leader is known
        self.raft_term = member.loaded.hard_state.term
        self._is_stalled = False
        self._timer: asyncio.TimerHandle | None = None
        self._background = Background()
        self._changes = Changes()
        self._failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        self.leader_calls = self._make_grpc_leader_calls() if make_leader_calls is None else make_leader_calls(self)

        # Each `_make_` method creates a group of components as attributes. Later groups use the earlier ones.
        self._make_membership(member, runtime)
        self._make_maintenance(member)
        self._make_request_path(member)
        self.waiting_room = make_waiting_room(self, self.auth, runtime)
        self._make_storage(member)
        self.overview = Overview(
            self, self.leader_calls, self.peers, self.autopilot, self.floor, self.shipper.status, self.waiting_room
        )
        self._make_sinks()
        self._make_node(member, runtime, tracer)
        self._subscribe()

    def _make_membership(self, member: OpenMember, runtime: Runtime) -> None:
        calls = self.leader_calls
        self.peers: Peers = Peers(self, calls, self.transport, member.reported)
        self.failure_detector = FailureDetector(self, calls, self.peers, self.identity.boot, runtime.rng)
        self.membership = Membership(self, calls, self.peers, self.failure_detector)
        self.admission = Admission(self, calls, self.peers, self.membership, self.transport)
        self.autopilot: AutopilotLoop = AutopilotLoop(self, calls, self.peers, self.membership, self.failure_detector)
        self._leadership = Leadership(self, self.peers, self.transport)
        self.versions = ClusterVersions(self, calls, self.peers)
        # Set once this member's name and URLs are committed and applied, and the cluster's feature level lets it serve.
        self.published = asyncio.Event()
        self._first_level = FirstLevel(self, calls, self.peers)
        self.floor: Floor = Floor(self, calls, self.peers, self.failure_detector)
        self.features = FeatureGate(self, calls, self.peers, self.floor, self.published)
        monotonic = time_since_boot if self.config.counts_sleep else self._clock
        self.clocks = Clocks(self, calls, self.peers, monotonic, has_single_clock=self.config.single_clock)

    def _make_maintenance(self, member: OpenMember) -> None:
        calls = self.leader_calls
        self.alarms = Alarms(self)
        self.limits: LimitAgreement = LimitAgreement(self, calls, self.peers, self.published)
        self.quota = Quota(self, self.alarms)
        self.reserve = Reserve(self, self.quota)
        self.history = HistoryPruner(self)
        self.space = SpaceJobs(self, self.quota, self.history)

        self.corruption = CorruptionMonitor(self, calls, self.peers, self.alarms)
        self.compactor = Compactor(member.store)
        self.defragmenter = Defragmenter(self, self.compactor)
        self.snapshot_files = SnapshotFiles(member.store, member.cluster, member.folders.path)
        local_erasure = LocalErasure(self, member.storage, member.folders, self.snapshot_files)
        self.eraser = Eraser(self, calls, self.peers, local_erasure)

    def _make_request_path(self, member: OpenMember) -> None:
        config = self.config
        self.leases = Leases(self, self.leader_calls)
        self.auth = Auth(self, config.auth)
        self.user_quotas = UserQuotas(self.store, self.auth, lambda: len(self.leases.lessor), self.now)
        self._rollback = RollbackGuard(self, self.peers, self.identity)
        self._make_batcher(member)

    def _make_batcher(self, member: OpenMember) -> None:
        config = self.config
        timeout_error = self._leadership.timeout_error
        own = OwnRequests(
            self.member_id, self.identity.boot, config.max_request_bytes, config.request_timeout, timeout_error
        )
        state = MemberState(
            now=self.now,
            term=lambda: self.node.term,
            unapplied=lambda: self.node.last_index - self.store.applied_index,
            stamp=self.clocks.stamp,
            knows_time=self.clocks.prepare_to_stamp,  # tries to learn the time, and returns whether it is known
            round_trip=lambda: self.node.round_trip,
        )
        linger = BatchLinger(asyncio.get_running_loop().call_later, self._wake_node)
        self._batcher = Batcher(own, ForwardedRequests(config.max_request_bytes), state, linger)

        has_applied_requests = bool(self.store.seen)
        if member.bootstraps_with_features and not has_applied_requests:
            # A new cluster's first entry must set its feature level. `_publish` removes this hook afterwards.
            self._batcher.poll_level_request = self._first_level.poll_request
        if self.identity.boot > 1:  # a restart, possibly on an older copy of the data directory
            self._batcher.pending_start_check = self._rollback.check_before_first_proposal

    def _wake_node(self) -> None:
        self.node.wake()

    def _make_storage(self, member: OpenMember) -> None:
        self.housekeeper = Housekeeper(member.store, self.compactor, self.config.snapshot_count)
        self.snapshots = Snapshots(member.store, member.folders, self.cluster_id, self.member_id)
        self.state_source = StateSource(self, self.leader_calls, self.snapshots, self.peers.traffic)
        self.backups = Backups(self, self.snapshots)
        self.shipper: LogShipper = LogShipper(self, member.storage, self.backups, self.peers, self.published)

    def _make_sinks(self) -> None:
        self._sinks: Sinks = Sinks(
            replica=self,
            batcher=self._batcher,
            hub=self.hub,
            leases=self.leases,
            housekeeper=self.housekeeper,
            quota=self.quota,
            space=self.space,
            changes=self._changes,
            cluster_caches=[self.peers, self.clocks, self.versions, self.alarms, self.eraser.local],
            on_results=lambda: None,
        )

    def _make_node(self, member: OpenMember, runtime: Runtime, tracer: Tracer | None) -> None:
        self.tasks: Tasks = Tasks(self.store)
        applier = Applier(
            self.store,
            self.tasks,
            self.member_id,
            self.identity.boot,
            sinks=self._sinks,
            read_configuration=read_configuration,
            lease_sink=self.leases.changed,
            token_sink=self.auth.changed,
        )
        self.receipts: Receipts = applier.receipts
        self.node: Node = Node(
            node_config(self.member_id, self.config),
            member.storage,
            Machine(applier, self.housekeeper, self.snapshots, self.now, runtime.cpu_clock),
            self.transport,
            proposals=self._batcher,
            runtime=runtime,
            tracer=tracer,
            loaded=member.loaded,
        )
        self.catching_up = CatchUp(self, self.leader_calls, self.peers)
        self.reads = ReadBarrier(self.node, self.config.request_timeout, self._leadership.timeout_error, self._spawn)

    def _subscribe(self) -> None:
        """Subscribe to the store, the node and the transport."""
        self.tasks.on_mark.append(self.corruption.task_hashes.marked)  # at a mark, all members hash their tasks
        self.store.on_swap.append(self._sinks.on_snapshot_installed)
        self.store.estimate_time = self.clocks.expiry_time
        self.node.depute(self.catching_up.depute)  # lets followers send snapshots in the leader's place
        self.node.on_change.append(self._on_status_changed)
        self.node.on_fitness.append(self._on_fitness_checked)
        self.node.on_configuration.append(self.peers.on_configuration)
        self.node.on_removed.append(self.peers.rejections.on_removed)
        self.transport.check_peer = self.peers.rejections.reason_to_reject
        self.transport.on_refused = self.peers.rejections.on_refused

    def _make_grpc_leader_calls(self) -> LeaderCalls:
        # The lambda is needed because `self.peers` does not exist yet.
        calls = GrpcLeaderCalls(self, self.transport, lambda member: self.peers.urls_of(member))  # noqa: PLW0108
        self.transport.services.append(calls.register)
        return calls

    def now(self) -> float:
        """Monotonic seconds."""
        return self._clock() / 1e9

    def log_time(self) -> int:
        """The timestamp that a log entry created now would get, in nanoseconds."""
        return self.clocks.log_time()

    def agreed_time(self) -> int:
        """The time that a majority of the voters' wall clocks confirms, in nanoseconds."""
        return self.clocks.agreed_time()

    def agreed_limits(self) -> ClusterLimits | None:
        """The limits by which the cluster deletes data, or None if they are not known (space/agreement.py)."""
        return self.limits.agreed()

    # For services

    @property
    def has_leader(self) -> bool:
        return self.leader_id != NO_NODE

    @property
    def leads(self) -> bool:
        return self.leader_id == self.member_id

    @property
    def leader_changes(self) -> int:
        return self._leadership.changes

    @property
    def on_results(self) -> Callable[[], None]:
        """The function that is called after results were passed to the clients' callbacks."""
        return self._sinks.on_results

    @on_results.setter
    def on_results(self, callback: Callable[[], None]) -> None:
        self._sinks.on_results = callback

    def status(self) -> Status:
        return self.node.status()

    @property
    def waiting_requests(self) -> int:
        """The number of requests of our own clients that have no response yet."""
        return self._batcher.own.waiting

    @property
    def failed_requests(self) -> int:
        return self._batcher.own.failed

    def header_message(self, revision: int) -> rpc_pb2.ResponseHeader:
        return rpc_pb2.ResponseHeader(
            cluster_id=self.cluster_id, member_id=self.member_id, revision=revision, raft_term=self.raft_term
        )

    def propose(self, proposals: list[Proposal]) -> None:
        """Queue requests for the log. Never raises.

        Each proposal's `done` is called exactly once, on the loop, and possibly before this method returns.
        """
        if not self.floor.is_reached:
            proposals = self.floor.admit(proposals)
        if self.reserve.may_refuse:
            proposals = self.reserve.admit(proposals)
        if self._batcher.add(proposals, self.now()):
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

    @property
    def is_learner(self) -> bool:
        # Use `peers.known_member`, because `peers.own` is None until this member has applied its own addition.
        own = self.peers.known_member(self.member_id)
        return own is not None and own.is_learner

    @property
    def is_new(self) -> bool:
        """Whether this member has not yet applied the entry that added it. It may then lack all keys and users."""
        return not self.published.is_set() and self.peers.own is None

    async def move_leader(self, to: int) -> None:
        """Hand leadership to member `to` for an operator, and suspend the leader priorities. Raises KvError."""
        await self._leadership.move_to(to)

    # Starting and stopping

    async def start(self) -> None:
        """Join the cluster. Returns once all entries known to be committed have been replayed."""
        await fail_async("startBeforeReplay")
        await self.leases.load()
        self.housekeeper.stagger(self.member_id, [member.id for member in self.cluster.members()])
        await self.node.start()
        self.reads.start()
        self._start_background_work()
        self._on_timer()

        await self.node.wait_applied(_committed_at_start(self.node.status()))
        self.auth.drop_simple_tokens()  # including those that the log replay has reissued
        await self.corruption.start(self._spawn)
        self.peers.is_suspect = is_suspected(self.config.data_dir)
        self._spawn(self._publish())

    def _start_background_work(self) -> None:
        self._spawn(self._watch_node())
        self.auth.start(self._spawn)
        self._spawn(self.leases.run_keep_alives())
        self._spawn(self.leases.run_time())  # revokes expired leases

        # The members
        self._spawn(self.peers.run())
        self._spawn(self.failure_detector.run())
        self._spawn(self.versions.run())
        self._spawn(self.features.remind_to_raise_level())
        self._spawn(self.autopilot.run())
        self._spawn(self.clocks.run(self._changes))

        # The timers of tasks, and the TTLs of keys
        self._spawn(
            TaskClock(self, self.tasks, self.clocks.prepare_to_stamp, self.reserve.has_room, self._changes).run()
        )
        self._spawn(schedule_check.run(self))
        expiry = KeyExpiry(self, self.clocks.prepare_to_stamp, self._changes)
        self._spawn(expiry.run())
        self._spawn(expiry.run_sweeps())

        # Storage. The log is compacted through the shipper, which keeps unshipped entries.
        self.shipper.start()
        self._spawn(self.housekeeper.run_flushes(self.shipper.compact))
        self._spawn(self.housekeeper.run_deletions())
        for job in [self.limits.job, *self.space.all()]:
            self._spawn(runner.run(self, job, self._changes))  # repeats a job that measures or frees space
        self._spawn(self.eraser.local.run_rows(self.hub))  # removes erased values from the store's rows
        self._spawn(self.eraser.local.run_files(self.compactor, self.shipper))  # and then from the files

    async def hand_over(self) -> None:
        """Prepare to stop: let learners take the votes that the quorum needs, and hand over the leadership."""
        self.peers.is_stopping = True
        if self.published.is_set():
            await self.membership.stops.prepare()
        if self.leads and self.transport.connected():
            logger.info("transferring leadership")
            if not await self.node.transfer_leadership(self.autopilot.successor()):
                logger.info("leadership transfer failed")

    async def stop(self) -> None:
        """Fail waiting callers, stop the node and make the state durable. The caller closes the store."""
        self._batcher.own.stop()
        self.reads.stop()
        self.leases.stop()
        await self.auth.stop()
        if self._timer is not None:
            self._timer.cancel()
        await self.shipper.stop()
        await self.node.stop()
        await self._background.stop()
        await self.membership.stop()
        await self._first_level.stop()
        self.catching_up.stop()
        await self.leader_calls.close()
        self.state_source.stop()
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

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._background.start(work).add_done_callback(self._on_task_ended)

    def _on_task_ended(self, task: asyncio.Task[None]) -> None:
        """Make the process exit if a background task has failed, so that the error cannot go unnoticed."""
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, Stopped):
            self.fail(error)

    async def _watch_node(self) -> None:
        error = await self.node.wait_failed()
        self.fail(self._rollback.mark_lost_entries(error) if isinstance(error, LostEntries) else error)

    def _on_timer(self) -> None:
        now = self.now()
        self._batcher.own.expire(now)
        self.reads.expire(now)
        self.peers.tick(now)
        self._leadership.check_election_timeout(now)
        self._rollback.exit_if_boot_reused(self._batcher.own.sequence)
        self._timer = asyncio.get_running_loop().call_later(seconds_to_beat(DEADLINE_CHECK_SECONDS), self._on_timer)

    async def _publish(self) -> None:
        """Tell the cluster our name, client URLs and instance, and then raise an older cluster's feature level."""
        publish = MemberPublish(
            member=self.member_id,
            name=self.config.name,
            client_urls=self.config.advertise_client_urls,
            instance=self.identity.instance,
        )
        while True:
            try:
                await self.propose_one(Op.MEMBER_PUBLISH, publish.SerializeToString())
                break
            except KvError as error:
                if error == OTHER_INSTANCE:
                    self.fail(PeerRefused(LOST_DATA))
                    return
                # A stop may have moved votes, and without a quorum a password cannot be checked for `kvctl peers`.
                voters = [self.peers.name_of(member.id) for member in self.peers.known() if not member.is_learner]
                logger.info("waiting for a quorum, or to catch up with it", reason=error.message, voters=voters)
                await asyncio.sleep(PUBLISH_RETRY_SECONDS)
        self.clocks.saw_fresh_entry()
        self._batcher.poll_level_request = None  # the cluster's first entry, which sets its feature level, exists now
        await self.floor.reach()
        # Only the first leader does this. A member that starts late cannot tell a new cluster from an old one.
        if self.config.bootstraps_without_history and self._first_level.has_begun_empty_cluster:
            await record_no_history(self)
        self.published.set()

    # Called by the node

    def _on_fitness_checked(self, fitness: Fitness) -> None:
        """When this member stalls, time out its waiting requests at once, so that clients can try another member."""
        was_stalled = self._is_stalled
        self._is_stalled = fitness.condition is Condition.STALLED
        if self._is_stalled and not was_stalled and self.published.is_set():
            self._batcher.own.expire(now=math.inf)
            self.reads.expire(now=math.inf)

    def _on_status_changed(self, status: Status) -> None:
        self.raft_term = status.term
        self.headers.set_term(status.term)
        self._leadership.note_role(status)
        self._changes.notify()
        self.leases.role_changed(status.role is Role.LEADER, status.term)
        if status.leader_id != self.leader_id:
            former_leader = self.leader_id
            self.leader_id = status.leader_id
            self._leadership.note_leader_change(former_leader, status)
            self.versions.leader_changed()

"""KvServer creates the components of one member, connects them, and starts and stops their work.

It begins with the replica (kvstore/store/replica.py), and then creates the rest of the store, the queues and the
operations, in that order. Each component is given those that it uses, so none of them knows this class.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final, final

import structlog

from kvstore.common.boot_clock import time_since_boot
from kvstore.common.failpoints import fail_async
from kvstore.errors import KvError
from kvstore.member.no_history import record_no_history
from kvstore.operations.backup.etcd.save import SnapshotFiles
from kvstore.operations.consistency.corruption import CorruptionMonitor
from kvstore.operations.defragment import Defragmenter
from kvstore.operations.erasure.eraser import Eraser
from kvstore.operations.erasure.local_erasure import LocalErasure
from kvstore.operations.overview import Overview
from kvstore.operations.recovery.backups import Backups
from kvstore.operations.recovery.shipper import LogShipper
from kvstore.operations.retention.history_pruning import HistoryPruner
from kvstore.operations.retention.jobs import SpaceJobs
from kvstore.pb.command_pb2 import MemberPublish
from kvstore.queues.space.reserve import Reserve
from kvstore.queues.space.subscription_catch_up import SubscriptionCatchUp
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.timers import schedule_check
from kvstore.queues.timers.timers import TaskClock
from kvstore.settings.config import ServerConfig
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import UserQuotas
from kvstore.store.access.waiting_room import make_waiting_room
from kvstore.store.autopilot.loop import AutopilotLoop
from kvstore.store.clocks.clocks import Clocks
from kvstore.store.data.log_and_store import OpenMember
from kvstore.store.data.repair import is_marked_doubtful
from kvstore.store.data.rollback import RollbackGuard
from kvstore.store.data.snapshots.catching_up import CatchUp
from kvstore.store.data.snapshots.sharing import StateSource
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
from kvstore.store.periodic import seconds_to_beat
from kvstore.store.replica import Gate, Replica
from kvstore.store.space import runner
from kvstore.store.space.agreement import LimitAgreement
from kvstore.store.space.alarms import Alarms
from kvstore.store.space.quota import Quota
from kvstore.store.state.cluster.members import OTHER_INSTANCE
from kvstore.store.state.command import Op
from raft.core.ports import Tracer
from raft.errors import LostEntries, PeerRefused
from raft.node import Status
from raft.runtime import Runtime
from raft.transport.grpc import GrpcTransport
from raft.types import Role

logger = structlog.get_logger(__name__)

DEADLINE_CHECK_SECONDS: Final = 0.25  # the interval at which the deadlines of requests are checked
PUBLISH_RETRY_SECONDS: Final = 0.5


@final
class KvServer:
    """Create it on the event loop and call `start`; call `stop` at shutdown."""

    def __init__(
        self,
        config: ServerConfig,
        data: OpenMember,
        transport: GrpcTransport,
        runtime: Runtime | None = None,
        wall_clock: Callable[[], int] = time.time_ns,
        tracer: Tracer | None = None,
        make_leader_calls: Callable[[Replica], LeaderCalls] | None = None,
    ) -> None:
        """Tests can pass `runtime` and `wall_clock` to control time and random numbers.

        `make_leader_calls` replaces the default way of calling other members, which uses the peer port.
        """
        runtime = Runtime() if runtime is None else runtime
        self.config = config
        self.store = data.store
        self.tasks = Tasks(data.store)
        self.replica = Replica(config, data, self.tasks, transport, runtime, wall_clock, tracer)
        self.node = self.replica.node
        self.leader_calls = (make_leader_calls or self._make_grpc_leader_calls)(self.replica)
        self._timer: asyncio.TimerHandle | None = None

        # Each `_make_` method creates a group of components as attributes. Later groups use the earlier ones.
        self._make_membership(data, runtime)
        self._make_rest_of_store(runtime)
        self._make_space_of_queues()
        self._make_operations(data)
        self._connect_replica(data)
        self._connect_peers()

    def _make_grpc_leader_calls(self, replica: Replica) -> LeaderCalls:
        # The peers are found through these calls, and the calls go to the peers' URLs.
        calls = GrpcLeaderCalls(replica, replica.transport, lambda member: self.peers.urls_of(member))  # noqa: PLW0108
        replica.transport.services.append(calls.register)
        return calls

    def _make_membership(self, data: OpenMember, runtime: Runtime) -> None:
        replica, calls, transport = self.replica, self.leader_calls, self.replica.transport
        self.peers: Peers = Peers(replica, calls, transport, data.reported)
        peers = self.peers
        self.failure_detector = FailureDetector(replica, calls, peers, replica.identity.boot, runtime.rng)
        self.membership = Membership(replica, calls, peers, self.failure_detector)
        self.admission = Admission(replica, calls, peers, self.membership, transport)
        self.autopilot = AutopilotLoop(replica, calls, peers, self.membership, self.failure_detector)
        self.leadership = Leadership(replica, peers, transport)
        self.versions = ClusterVersions(replica, calls, peers)
        self._first_level = FirstLevel(replica, calls, peers)
        self.floor = Floor(replica, calls, peers, self.failure_detector)
        self.features = FeatureGate(replica, calls, peers, self.floor, replica.published)
        monotonic = time_since_boot if self.config.counts_sleep else runtime.clock
        self.clocks = Clocks(replica, calls, peers, monotonic, has_single_clock=self.config.single_clock)
        replica.clock = self.clocks

    def _make_rest_of_store(self, runtime: Runtime) -> None:
        replica, calls, peers = self.replica, self.leader_calls, self.peers
        self.alarms = Alarms(replica)
        self.limits = LimitAgreement(replica, calls, peers, replica.published)
        self.quota = Quota(replica, self.alarms)
        self.leases = leases = Leases(replica, calls)
        self.auth = Auth(replica, self.config.auth)
        self.user_quotas = UserQuotas(self.store, self.auth, lambda: len(leases.lessor), replica.now)
        self.waiting_room = make_waiting_room(replica, self.auth, runtime)
        self._rollback = RollbackGuard(replica, peers, replica.identity)
        self.state_source = StateSource(replica, calls, replica.snapshots, peers.traffic)
        self.catching_up = CatchUp(replica, calls, peers)

    def _make_space_of_queues(self) -> None:
        self.reserve = Reserve(self.replica, self.tasks, self.limits, self.quota)
        self.subscription_catch_up = SubscriptionCatchUp(self.replica, self.tasks)

    def _make_operations(self, data: OpenMember) -> None:
        replica, calls, peers = self.replica, self.leader_calls, self.peers
        self.history = HistoryPruner(replica, self.tasks, self.limits)
        self.space = SpaceJobs(replica, self.tasks, self.limits, self.quota, self.history)
        self.corruption = CorruptionMonitor(replica, calls, peers, self.alarms)
        self.defragmenter = Defragmenter(replica, replica.compactor)
        self.snapshot_files = SnapshotFiles(data.store, data.cluster, data.folders.path)
        local_erasure = LocalErasure(replica, data.storage, data.folders, self.snapshot_files)
        self.eraser = Eraser(replica, calls, peers, local_erasure)
        self.backups = Backups(replica, replica.snapshots)
        self.shipper = LogShipper(replica, self.limits, data.storage, self.backups, peers, replica.published)
        self.overview = Overview(
            replica, calls, peers, self.autopilot, self.floor, self.shipper.status, self.waiting_room
        )

    def _connect_replica(self, data: OpenMember) -> None:
        """Fill the hooks through which the replica calls the components above it."""
        replica, sinks = self.replica, self.replica.sinks
        replica.explain_timeout = self.leadership.timeout_error
        replica.gates += [
            Gate(self.floor.holds_back, self.floor.admit),
            Gate(self.quota.may_refuse_producers, self.reserve.admit),
        ]
        replica.on_status.append(self._on_status_changed)
        replica.on_new_leader.append(self._on_new_leader)
        sinks.on_leases.append(self.leases.changed)
        sinks.on_tokens.append(self.auth.changed)
        sinks.on_applied += [self.leases.applied, self.quota.applied, self.space.applied]
        sinks.cluster_caches += [self.peers, self.clocks, self.versions, self.alarms, self.eraser.local]
        self.tasks.on_mark.append(self.corruption.task_hashes.marked)  # at a mark, all members hash their tasks
        self.store.estimate_time = self.clocks.expiry_time

        has_applied_requests = bool(self.store.seen)
        if data.bootstraps_with_features and not has_applied_requests:
            # A new cluster's first entry must set its feature level. `_publish` removes this hook afterwards.
            replica.batcher.poll_level_request = self._first_level.poll_request
        if replica.identity.boot > 1:  # a restart, possibly on an older copy of the data directory
            replica.batcher.pending_start_check = self._rollback.check_before_first_proposal

    def _connect_peers(self) -> None:
        rejections, transport = self.peers.rejections, self.replica.transport
        self.node.depute(self.catching_up.depute)  # lets followers send snapshots in the leader's place
        self.node.on_configuration.append(self.peers.on_configuration)
        self.node.on_removed.append(rejections.on_removed)
        transport.check_peer = rejections.reason_to_reject
        transport.on_refused = rejections.on_refused

    def _on_status_changed(self, status: Status) -> None:
        self.leadership.note_role(status)
        self.leases.role_changed(status.role is Role.LEADER, status.term)

    def _on_new_leader(self, former_leader: int, status: Status) -> None:
        self.leadership.note_leader_change(former_leader, status)
        self.versions.leader_changed()

    # Starting and stopping

    async def start(self) -> None:
        """Join the cluster. Returns once all entries known to be committed have been replayed."""
        replica = self.replica
        await fail_async("startBeforeReplay")
        await self.leases.load()
        await replica.start()
        self._start_background_work()
        self._on_timer()

        await replica.replay()
        self.auth.drop_simple_tokens()  # including those that the log replay has reissued
        await self.corruption.start(replica.spawn)
        self.peers.may_be_corrupt = is_marked_doubtful(self.config.data_dir)
        replica.spawn(self._publish())

    def _start_background_work(self) -> None:
        replica = self.replica
        replica.spawn(self._watch_node())
        self.auth.start(replica.spawn)
        replica.spawn(self.leases.run_keep_alives())
        replica.spawn(self.leases.run_time())  # revokes expired leases

        # The members
        replica.spawn(self.peers.run())
        replica.spawn(self.failure_detector.run())
        replica.spawn(self.versions.run())
        replica.spawn(self.features.remind_to_raise_level())
        replica.spawn(self.autopilot.run())
        replica.spawn(self.clocks.run(replica.changes))

        # The timers of tasks, and the TTLs of keys
        replica.spawn(
            TaskClock(replica, self.tasks, self.clocks.prepare_to_stamp, self.reserve.has_room, replica.changes).run()
        )
        replica.spawn(schedule_check.run(replica))
        expiry = KeyExpiry(replica, self.clocks.prepare_to_stamp, replica.changes)
        replica.spawn(expiry.run())
        replica.spawn(expiry.run_sweeps())

        # Storage. The log is compacted through the shipper, which keeps unshipped entries.
        self.shipper.start()
        replica.spawn(replica.housekeeper.run_flushes(self.shipper.compact))
        replica.spawn(replica.housekeeper.run_deletions())
        for job in [self.limits.job, *self.space.all()]:
            replica.spawn(runner.run(replica, job, replica.changes))  # repeats a job that measures or frees space
        replica.spawn(self.eraser.local.run_rows(replica.hub))  # removes erased values from the store's rows
        replica.spawn(self.eraser.local.run_files(replica.compactor, self.shipper))  # and then from the files

    async def hand_over(self) -> None:
        """Prepare to stop: let learners take the votes that the quorum needs, and hand over the leadership."""
        replica = self.replica
        self.peers.is_stopping = True
        if replica.published.is_set():
            await self.membership.stops.prepare()
        if replica.leads and replica.transport.connected():
            logger.info("transferring leadership")
            if not await self.node.transfer_leadership(self.autopilot.successor()):
                logger.info("leadership transfer failed")

    async def stop(self) -> None:
        """Fail waiting callers, stop the node and make the state durable. The caller closes the store."""
        self.replica.refuse_requests()
        self.leases.stop()
        await self.auth.stop()
        if self._timer is not None:
            self._timer.cancel()
        await self.shipper.stop()
        await self.replica.stop()
        await self.membership.stop()
        await self._first_level.stop()
        self.catching_up.stop()
        await self.leader_calls.close()
        self.state_source.stop()
        await self.replica.flush()

    async def _watch_node(self) -> None:
        error = await self.node.wait_failed()
        self.replica.fail(self._rollback.mark_lost_entries(error) if isinstance(error, LostEntries) else error)

    def _on_timer(self) -> None:
        """One coarse timer serves all deadlines."""
        now = self.replica.now()
        self.replica.expire_requests(now)
        self.peers.tick(now)
        self.leadership.check_election_timeout(now)
        self._rollback.exit_if_boot_reused(self.replica.batcher.own.sequence)
        self._timer = asyncio.get_running_loop().call_later(seconds_to_beat(DEADLINE_CHECK_SECONDS), self._on_timer)

    async def _publish(self) -> None:
        """Tell the cluster our name, client URLs and instance, and then raise an older cluster's feature level."""
        replica = self.replica
        publish = MemberPublish(
            member=replica.member_id,
            name=self.config.name,
            client_urls=self.config.advertise_client_urls,
            instance=replica.identity.instance,
        )
        while True:
            try:
                await replica.propose_one(Op.MEMBER_PUBLISH, publish.SerializeToString())
                break
            except KvError as error:
                if error == OTHER_INSTANCE:
                    replica.fail(PeerRefused(LOST_DATA))
                    return
                # A stop may have moved votes, and without a quorum a password cannot be checked for `kvctl peers`.
                voters = [self.peers.name_of(member.id) for member in self.peers.known() if not member.is_learner]
                logger.info("waiting for a quorum, or to catch up with it", reason=error.message, voters=voters)
                await asyncio.sleep(PUBLISH_RETRY_SECONDS)
        self.clocks.saw_fresh_entry()
        replica.batcher.poll_level_request = None  # the cluster's first entry, which sets its feature level, exists now
        await self.floor.reach()
        # Only the first leader does this. A member that starts late cannot tell a new cluster from an old one.
        if self.config.bootstraps_without_history and self._first_level.has_begun_empty_cluster:
            await record_no_history(replica)
        replica.published.set()

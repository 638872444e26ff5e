"""Node: the public API of a Raft member, and the asyncio driver loop around its RawNode.

One iteration of the loop:

    feed    received messages -> due ticks (ticker.py) -> membership changes (changes.py) ->
            one batch of proposals -> one read round
    handle  send Ready.messages (commit_notifier.py) -> resolve confirmed reads -> save (one write, one fsync) ->
            RawNode.saved -> send messages_after_save

Committed entries go to the apply task (apply.py), which runs in the same callback as the driver (turns.py). They go
there after the save, or before it if they are already on disk and local clients are waiting. If a commit is all that
has happened on a leader, the entries go there at once, and the Ready waits for the next iteration.

A new commit index is saved with the next entries. If none come for a whole tick, it is saved by itself, so that a
restarted node applies what it had applied before, without a leader.

One Ready is in flight at a time, and whatever arrives during the fsync becomes the next batch. Messages that promise
nothing about the local disk are sent before the fsync, so that the followers' fsyncs run in parallel (thesis 10.2.1).
Only the driver task changes RawNode, except that the apply task reports its progress.

Snapshots are sent and received by separate tasks (sending.py, receiving.py). Only the installation is a step of this
loop: once all committed entries are applied, the core is given the snapshot, the state machine installs it, and the log
is reset to start after it.

A node stops when `stop()` is called, when saving or applying fails, or when it learns that its disk has lost entries.
After a failure it sends and applies nothing more, `wait_failed()` returns, and all waiting callers get Stopped.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from math import ceil
from typing import Final

from raft.apply import Applier
from raft.changes import Changes, Configurations
from raft.codec import size_of
from raft.commit_notifier import CommitNotifier
from raft.compaction import Compactions
from raft.config import NodeConfig
from raft.core.ports import Tracer
from raft.core.raw_node import RawNode, Status
from raft.core.state import Raft
from raft.core.transfer import step_down_unless_transferring
from raft.errors import LostEntries, ProposalDropped, Stopped, TooManyProposals
from raft.failpoints import fail_async
from raft.fitness.monitor import BLOCKING_SECONDS, FitnessMonitor
from raft.fitness.rule import Fitness
from raft.messages import Forward, Heartbeat, HeartbeatResponse, Message, ReadIndex
from raft.proposals import ProposalQueue, ProposalSource
from raft.ready import Ready
from raft.receiving import SnapshotInstaller
from raft.round_trip import RoundTrip
from raft.runtime import Runtime
from raft.sending import Deputy, SnapshotSender
from raft.snapshot import SnapshotReceiver, repair_log
from raft.state_machine import StateMachine
from raft.storage.base import Loaded, LogStorage
from raft.thrifty_replication import ThriftyReplication
from raft.ticker import Ticker
from raft.transport.base import Transport
from raft.turns import Sleeper, Turns
from raft.types import NO_NODE, ConfigurationChange, Copyable, Entry, HardState, Index, NodeId, Role, Term
from raft.waiters import LeaderWatch, ReadWaiters

__all__ = ["Node", "NodeConfig", "ProposalQueue", "ProposalSource", "StateMachine", "Status"]

logger = logging.getLogger("raft.node")

READ_RETRY_HEARTBEATS: Final = 5  # an unconfirmed read round is retried after this many heartbeat intervals
READ_RETRY_SECONDS: Final = 0.1  # the minimum time before a read round is retried


class Node(Copyable):
    """A member of a Raft cluster. It may be created outside the event loop, but must be used on a single loop."""

    def __init__(
        self,
        config: NodeConfig,
        storage: LogStorage,
        state_machine: StateMachine,
        transport: Transport,
        *,
        proposals: ProposalSource | None = None,
        runtime: Runtime | None = None,
        tracer: Tracer | None = None,
        loaded: Loaded | None = None,
    ) -> None:
        """If you have already called `storage.load()`, as for bootstrapping a cluster, pass its result as `loaded`."""
        self.on_change: list[Callable[[Status], None]] = []  # called when role, term or leader have changed
        self._changes = Changes(config.core.node_id)
        # Called at start and after each change with the configurations in the log, oldest first; the last is in force.
        self.on_configuration: list[Callable[[Configurations], None]] = self._changes.on_configuration
        # Called once when this node has been removed.
        self.on_removed: list[Callable[[], None]] = self._changes.on_removed
        self._config = config
        self._storage = storage
        self._state_machine = state_machine
        self._transport = transport
        self._proposals: ProposalSource = ProposalQueue() if proposals is None else proposals
        self._runtime = Runtime() if runtime is None else runtime
        self._tracer = tracer
        self._loaded = loaded

        self._raw: RawNode | None = None
        self._turns = Turns()
        self._sleeper = Sleeper(self._turns)
        self._monitor = FitnessMonitor(config, self._runtime, transport, self._request_transfer)
        self._ticker = Ticker(config, self._runtime, transport, self.wake, self._monitor.may_be_only_busy)
        # With `check_fitness`, called with each verdict: five times per period (fitness/rule.py).
        self.on_fitness: list[Callable[[Fitness], None]] = self._monitor.listeners
        self._applier = Applier(state_machine, config.thrift_seconds, self._monitor.applies, self._turns)
        self._unsaved: HardState | None = None  # a new commit index, to be saved with the next fsync
        self._unsaved_since = 0  # the last tick at which `_unsaved` was None
        self._inbox: list[Message] = []
        self._inbox_bytes = 0
        self._reads = ReadWaiters()
        self._round_trip = RoundTrip(self._runtime.clock)
        self._transfers: list[NodeId] = []
        self._commit_notifier = CommitNotifier(self.wake)
        self._thrifty = ThriftyReplication(config.thrift_seconds, self.wake)
        self._compactions = Compactions(config, storage)
        self._sending = SnapshotSender(config, state_machine, transport, self._runtime, self.wake)
        self._receiving = SnapshotInstaller(
            config.core.node_id,
            state_machine,
            self._runtime,
            self._receive,
            self.wake,
            config.snapshot_bytes_per_second,
        )
        self._unreachable: set[NodeId] = set()

        self._read_retry_ticks = max(
            READ_RETRY_HEARTBEATS * config.core.heartbeat_ticks, ceil(READ_RETRY_SECONDS / config.tick_seconds)
        )
        self._seen: tuple[Role, Term, NodeId] = (Role.FOLLOWER, 0, NO_NODE)  # as last reported to on_change

        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False
        self._ended: asyncio.Future[BaseException | None] | None = None  # the error, or None after stop()

    # Lifecycle

    async def start(self) -> None:
        """Load the log and join the cluster.

        Raises StorageError, or OSError if an address is in use. The node cannot be started again.
        """
        assert self._raw is None, "a node starts once"
        loop = asyncio.get_running_loop()
        config = self._config
        loaded = self._loaded
        if loaded is None:
            loaded = await self._runtime.run(self._storage.load)
        installed = self._state_machine.installed
        if installed is not None:
            loaded = await self._runtime.run(repair_log, self._storage, loaded, installed)
        self._applier.index = self._state_machine.applied_index
        if self._ended is None:
            self._ended = loop.create_future()
        self._raw = RawNode(config.core, self._storage, loaded, self._applier.index, self._runtime.rng, self._tracer)
        self._receiving.start(self._raw)
        self._changes.notify(self._raw, self._applier.index)
        self._transport.on_unreachable = self._on_unreachable
        self._transport.snapshot_bytes_per_second = config.snapshot_bytes_per_second
        try:
            await self._transport.start(self._receive, self._receiving)
        except BaseException:
            self._stopping = True
            self._storage.close()
            raise
        self._tasks = [loop.create_task(self._drive(self._raw)), loop.create_task(self._apply(self._raw))]
        self._ticker.start(self._raw)
        if config.check_fitness:
            self._monitor.start(self._raw)

    async def stop(self) -> None:
        """Let the current iteration and apply finish, then stop the transport and close the storage. Idempotent."""
        if self._raw is None:
            return
        self._end(None)
        tasks = self._tasks
        self._tasks = []
        if not tasks:
            return
        await asyncio.gather(*tasks)
        if self._unsaved is not None and self._ended is not None and self._ended.result() is None:
            self._storage.save(self._unsaved, [], False)
        self._storage.close()
        self._runtime.close()

    async def wait_failed(self) -> BaseException:
        """Wait for a fatal error and return it; the process must then exit. Raises Stopped after a normal `stop()`."""
        if self._ended is None:
            self._ended = asyncio.get_running_loop().create_future()
        error = await asyncio.shield(self._ended)
        if error is None:
            raise Stopped("the node was stopped")
        return error

    def _end(self, error: BaseException | None) -> None:
        """Stop sending and applying, and fail all waiting callers."""
        assert self._ended is not None
        if not self._ended.done():
            self._ended.set_result(error)
        self._stopping = True
        self._ticker.stop()
        self._monitor.stop()
        stopped = Stopped("the node was stopped" if error is None else f"the node died: {error}")
        self._reads.fail(stopped)
        self._applier.waiters.fail(stopped)
        self._changes.fail(stopped)
        self._compactions.fail(stopped)
        self._receiving.stop(str(stopped))
        self._applier.queue.close()
        self.wake()

    def _running(self) -> RawNode:
        if self._raw is None or self._stopping:
            raise Stopped("the node is not running")
        return self._raw

    # Public API

    def wake(self) -> None:
        """Wake the driver. Call this after adding something to the ProposalSource."""
        self._sleeper.wake()

    def propose(self, data: bytes) -> None:
        """Queue a command. There is no result: if the command is committed, the state machine applies it.

        Raises Stopped, TooManyProposals.
        """
        self._running()
        assert isinstance(self._proposals, ProposalQueue), "proposals come from the source that was given"
        if not self._proposals.put(data):
            raise TooManyProposals("the queue is full")
        self.wake()

    async def read_index(self) -> Index:
        """Return the index for a linearizable read (thesis 6.4).

        Once that index is applied locally, the state includes everything that was committed before this call. The call
        waits indefinitely without a quorum, so use a timeout. Raises Stopped.
        """
        self._running()
        self.wake()
        return await self._reads.wait()

    async def wait_applied(self, index: Index) -> None:
        """Wait until the state machine has applied `index`. Raises Stopped."""
        self._running()
        if index > self._applier.index:
            self._applier.awaited_until = self._ticker.count + 1
            self._applier.queue.hurry()
            await self._applier.waiters.wait(index)

    async def transfer_leadership(self, to: NodeId = NO_NODE) -> bool:
        """Transfer leadership to `to`, or by default to the most up-to-date voter that is connected (thesis 3.10).

        Returns True once another node is the leader. Returns False if this node is not the leader, or if no other node
        took over within an election timeout.
        """
        raw = self._running()
        if raw.role is not Role.LEADER:
            return False
        watch = LeaderWatch(self._config.core.node_id)
        self.on_change.append(watch)
        self._request_transfer(to)
        try:
            async with asyncio.timeout(self._config.core.election_ticks * self._config.tick_seconds):
                await watch.changed.wait()
        except TimeoutError:
            return False
        finally:
            self.on_change.remove(watch)
        return True

    def _request_transfer(self, to: NodeId) -> None:
        if self._transfers[-1:] != [to]:
            self._transfers.append(to)
        self.wake()

    async def change_configuration(self, change: ConfigurationChange) -> None:
        """Change the membership (thesis 4), and wait until the final configuration is committed and applied.

        The call waits indefinitely without a quorum, so use a timeout. The change may still happen after the timeout.
        Raises ChangeRefused, Stopped or NotLeader. NotLeader is also raised if a new leader overwrites the change, or
        sends a snapshot with a different configuration. In that case the change may have been made and superseded.
        """
        self._running()
        self.wake()
        await self._changes.wait(change)

    async def compact(self, index: Index) -> None:
        """Compact the log up to `index`. The state machine must have durably stored its state up to that index.

        Part of the log is kept for lagging members: up to NodeConfig.catch_up_bytes, and the entries after a snapshot
        until its receivers have caught up. Raises Stopped. A storage error is fatal to the node.
        """
        self._running()
        self.wake()
        await self._compactions.wait(index)

    async def seal_log(self) -> None:
        """Mark the log's current files for deletion, for example because they hold a secret.

        The first `compact` that reaches the storage's `sealed_index` deletes these files, and keeps none of their
        entries for lagging members. A restart undoes the seal. Raises Stopped.
        """
        self._running()
        self.wake()
        await self._compactions.seal()

    @property
    def term(self) -> Term:
        """The current term. Raises Stopped."""
        return self._running().term

    @property
    def last_index(self) -> Index:
        """The last index of the log. Raises Stopped."""
        return self._running().last_index

    @property
    def late_heartbeats(self) -> int:
        """The number of heartbeats that this node sent as leader after more than two heartbeat intervals."""
        return self._ticker.late_heartbeats

    @property
    def round_trip(self) -> float:
        """The network round trip to a quorum in seconds, or 0 if unknown. On a leader, commits have the same delay."""
        return self._round_trip.seconds

    @property
    def fitness(self) -> Fitness:
        """Whether this node keeps up with its peers, and why not. Without `check_fitness`, it always counts as fit."""
        return Fitness() if self._raw is None else self._monitor.current(self._raw)

    @property
    def unfit_peers(self) -> frozenset[NodeId]:
        """The peers that report that they are not fit."""
        return self._monitor.rule.unfit_peers()

    def status(self) -> Status:
        """Return a copy of the core's current state. Raises Stopped before `start()`."""
        if self._raw is None:
            raise Stopped("the node is not running")
        return self._raw.status()

    def entries_after(self, index: Index) -> list[Entry]:
        """Return the rest of the log, including entries that are not committed. Raises Stopped, Compacted."""
        log = self._running().raft.log
        entries: list[Entry] = []
        while index + len(entries) < log.last_index:
            entries += log.entries(index + len(entries) + 1, log.last_index, self._config.core.apply_bytes_max)
        return entries

    @property
    def receiver(self) -> SnapshotReceiver:
        """The receiver to use when the application fetches a snapshot from a member other than the leader."""
        return self._receiving

    def depute(self, deputy: Deputy) -> None:
        """Set a callback that gets other members to send a snapshot in the leader's place (see sending.py)."""
        self._sending.deputy = deputy

    def limit_pinned_log(self, bytes_max: Callable[[], int]) -> None:
        """Replace NodeConfig.snapshot_pin_bytes by a limit that can change, such as the free disk space."""
        self._compactions.pin_bytes_max = bytes_max

    # The loop

    async def _drive(self, raw: RawNode) -> None:
        if not self._tasks:  # an eager task starts before `start` has finished
            await asyncio.sleep(0)
        r = raw.raft
        try:
            while not self._stopping:
                self._sleeper.has_work = False
                self._feed(raw, r)
                if self._unsaved is None:
                    self._unsaved_since = self._ticker.count
                is_thrift_due = self._thrifty.is_due
                self._thrifty.turn(raw, self._ticker.count, self._round_trip.seconds)
                if is_thrift_due or not self._try_apply_only(r):
                    await self._work(raw)
                await self._sleeper
        except Exception as error:
            logger.critical("node %x dies: %r", self._config.core.node_id, error)
            self._end(error)
        await self._sending.stop()
        await self._transport.stop()

    def _try_apply_only(self, r: Raft) -> bool:
        """If a leader has nothing urgent to do but to apply, pass the entries on without a Ready and return True.

        The rest of the iteration happens with the next one, for which the commit notifier sets a timer.
        """
        log = r.log
        bytes_max = r.config.apply_bytes_max
        if not r.send_due or not log.can_apply(bytes_max):  # only a leader has `send_due`
            return False
        if not self._commit_notifier.try_postpone(r, self._ticker.count):
            return False
        self._unsaved = HardState(r.term, r.vote, log.commit_index)  # in case the node stops before the next Ready
        self._applier.queue.put(log.take_committed(bytes_max), True)
        return True

    async def _work(self, raw: RawNode) -> None:
        """Handle the core's Ready, and then the snapshots, compactions and listeners."""
        installing = self._feed_snapshot(raw)
        ready = raw.ready() if raw.has_ready() else None
        if ready is not None:
            await self._handle(raw, ready)
        if installing and not self._stopping:
            await self._receiving.settle(ready is not None and ready.snapshot is not None)
        self._sending.turn(raw, [] if ready is None else ready.snapshots_to_send)
        heartbeats = self._commit_notifier.due(self._applier.queue.idle, self._ticker.count)
        if heartbeats:
            self._send(heartbeats)
        if self._compactions:
            await self._compactions.run(raw, self._runtime, self._applier.index, self._sending.pinned)
        self._notify(raw)
        if self._unsaved is not None and self._ticker.count > self._unsaved_since + 1 and not self._stopping:
            await self._save(None, [], True)
        if raw.has_ready():
            self.wake()

    def _feed(self, raw: RawNode, r: Raft) -> None:
        """Pass everything that has happened since the last iteration to the core."""
        ticker = self._ticker
        due = (self._runtime.clock() - ticker.due_ns) // ticker.interval_ns + 1
        if due >= self._config.core.election_ticks:
            ticker.replay_stall(raw)
        if self._inbox:
            self._feed_messages(raw)
        if due > 0:
            ticker.tick(raw, due)
        if r.leader_id in self._unreachable:
            raw.leader_unreachable()
            ticker.lost_leader(raw)
        self._unreachable.clear()
        for to in self._transfers:
            raw.transfer_leadership(to or _successor(raw.status(), self._transport.connected() - self.unfit_peers))
        self._transfers.clear()
        if r.term == self._monitor.resigned_term:
            # What makes a leader unfit can also make its transfer fail. The others then elect a leader without it.
            step_down_unless_transferring(r)
        self._changes.propose(raw)
        self._feed_proposals(raw)
        wants_probe = r.heartbeat_due and not self._round_trip.is_measuring
        if wants_probe or self._wants_read_round():
            context = raw.read_index()
            if context is not None:
                self._reads.began(context, ticker.count)
                self._round_trip.began(context)

    def _wants_read_round(self) -> bool:
        return self._reads.wants_round(self._ticker.count, self._read_retry_ticks, self._round_trip.allows_another)

    def _feed_messages(self, raw: RawNode) -> None:
        """Pass the received messages to the core. Raises LostEntries before any response to them can be sent."""
        ticks = self._ticker.count
        inbox = self._inbox
        self._inbox = []
        self._inbox_bytes = 0
        for message in inbox:
            if isinstance(message, (Forward, ReadIndex)):
                self._thrifty.asked(message.sender, ticks)
                self._commit_notifier.forwarded(message.sender, ticks)
            if isinstance(message, Forward):
                if raw.role is Role.LEADER:
                    raw.forwarded(message)
                    self._proposals.receive(message.sender, message.data)
            else:
                raw.step(message)
        if raw.raft.lost_index:
            raise LostEntries(f"the leader counts on entry {raw.raft.lost_index}, the log ends at {raw.last_index}")

    def _feed_proposals(self, raw: RawNode) -> None:
        """Append one batch of proposals if this node is the leader, or else forward it to the leader, without retries.

        Proposals stay in the source while no leader is reachable or the local state machine is behind.
        """
        leading = raw.role is Role.LEADER
        leader_id = raw.leader_id
        if leader_id == NO_NODE or self._applier.queue.bytes_ahead >= self._config.core.apply_bytes_max:
            return
        if not leading and leader_id not in self._transport.connected():
            return
        data = self._proposals.take(self._config.proposal_bytes_max, leading)
        if not data:
            return
        if leading:
            try:
                raw.propose(data)
            except ProposalDropped as error:
                # Do not wake the driver: a retry can succeed only after a message or a tick, which wake it anyway.
                self._proposals.returned(data, error)
                return
        else:
            raw.forward(data)
            self._applier.awaited_until = self._ticker.count + 1
        if self._proposals.has_more:
            self.wake()  # the next iteration takes the rest

    def _feed_snapshot(self, raw: RawNode) -> bool:
        """Pass a received snapshot to the core once all committed entries are applied. Return True if it did."""
        whole = self._receiving.whole
        if whole is None or not self._applier.queue.idle:
            return False
        raw.step(whole.message)
        return True

    async def _handle(self, raw: RawNode, ready: Ready) -> None:
        is_leader = raw.role is Role.LEADER
        loop_has_work = False  # which must not wait for the fsync
        messages = self._commit_notifier.hold(ready.messages, self._ticker.count)
        if messages:
            if is_leader:
                await fail_async("raftBeforeLeaderSend")
            loop_has_work = not self._send(self._monitor.with_vitals(raw, messages))
        if ready.reads:
            if self._reads:
                loop_has_work = True
                self._turns.cut_short()  # the readers need not wait for the apply either
                await fail_async("raftBeforeReads")
            self._resolve_reads(ready)
        if ready.snapshot is not None:
            await self._receiving.install(ready.snapshot, self._storage)
            self._unsaved = None
            self._applier.index = ready.snapshot.index
            self._applier.waiters.resolve(self._applier.index)
        # On a follower whose own clients are not waiting, applying first would only delay the acknowledgement.
        is_awaited = is_leader or self._ticker.count <= self._applier.awaited_until
        applies_first = is_awaited and ready.applies_before_save
        if applies_first:
            self._applier.queue.put(ready.committed, is_awaited)
        if ready.must_sync:
            await fail_async("raftBeforeSave")
            await self._save(ready.hard_state, ready.entries, applies_first or loop_has_work)
            await fail_async("raftAfterSave")
        elif ready.hard_state is not None:
            self._unsaved = ready.hard_state
        if self._stopping:
            return
        raw.saved(ready)
        if ready.messages_after_save:
            await fail_async("raftBeforeFollowerSend")
            self._send(ready.messages_after_save)
        if ready.committed and not applies_first:
            self._applier.queue.put(ready.committed, is_awaited or self._ticker.count <= self._applier.awaited_until)

    def _send(self, messages: list[Message]) -> bool:
        """Return whether the messages have left. If not, the transport gets to run before the apply task."""
        if self._transport.send(messages) is True:  # and not, say, the task that will send them
            return True
        self._turns.cut_short()
        return False

    def _resolve_reads(self, ready: Ready) -> None:
        for read in ready.reads:
            self._round_trip.confirmed(read.context)
        self._reads.resolve(ready.reads)
        if self._wants_read_round():
            self.wake()  # other reads were waiting for this round to finish

    async def _save(self, hard_state: HardState | None, entries: list[Entry], yields_first: bool) -> None:
        hard_state = hard_state or self._unsaved
        self._unsaved = None
        limit = self._config.inline_bytes_max
        is_large = limit is not None and sum([len(entry.data) for entry in entries]) > limit
        if is_large or self._monitor.expects_slow_save or self._config.sync == "thread":
            await self._runtime.run(self._timed_save, hard_state, entries)
            return
        if yields_first:
            # Let the loop send the messages, serve the reads and apply the entries before the fsync blocks it.
            await self._sleeper.give_way()
        if self._config.check_fitness:
            await self._runtime.run_briefly(partial(self._timed_save, hard_state, entries), BLOCKING_SECONDS)
        else:
            self._timed_save(hard_state, entries)

    def _timed_save(self, hard_state: HardState | None, entries: list[Entry]) -> None:
        """The time is taken in the thread that saves, so that a busy event loop does not look like a slow disk."""
        self._monitor.saves.start()
        self._storage.save(hard_state, entries, True)
        self._monitor.saved()

    def _notify(self, raw: RawNode) -> None:
        r = raw.raft
        seen = (r.role, r.term, r.leader_id)
        if seen != self._seen:
            status = raw.status()
            has_stepped_down = self._seen[0] is Role.LEADER and self._seen[1] == raw.term
            if has_stepped_down and self._config.check_fitness:
                self._ticker.defer_campaign(raw)
            self._seen = seen
            self._round_trip.reset()
            for listener in list(self.on_change):
                listener(status)
        self._changes.notify(raw, self._applier.index)

    async def _apply(self, raw: RawNode) -> None:
        """Run the apply task."""
        try:
            await self._monitor.slices.run(self._applier.run(raw, self._on_applied))
        except Exception as error:
            logger.critical("node %x dies while applying: %r", self._config.core.node_id, error)
            self._end(error)

    def _on_applied(self, raw: RawNode) -> None:
        """After an apply, wake the driver only if it has work to do. After most entries it has none."""
        if (
            raw.raft.log.can_apply(self._config.core.apply_bytes_max)
            or self._proposals.has_more
            or self._changes.wait_for_apply
            or self._commit_notifier.wait_for_apply
            or self._receiving.whole is not None
        ):
            self.wake()

    # Transport callbacks

    def _receive(self, messages: list[Message]) -> None:
        for_core: list[Message] = []
        size = 0
        for message in messages:
            if isinstance(message, HeartbeatResponse) and message.vitals is not None:
                self._monitor.receive(message.sender, message.vitals)
            else:
                if isinstance(message, Heartbeat):
                    self._ticker.heard_heartbeat()
                for_core.append(message)
                size += size_of(message)
        if not for_core or self._stopping or self._inbox_bytes + size > self._config.inbox_bytes_max:
            return
        self._inbox += for_core
        self._inbox_bytes += size
        self.wake()

    def _on_unreachable(self, node_id: NodeId) -> None:
        self._unreachable.add(node_id)
        self.wake()


def _successor(status: Status, connected: frozenset[NodeId]) -> NodeId:
    """Return the connected voter with the longest log, or NO_NODE.

    The core could choose a target itself, but it does not know which voters have just disconnected.
    """
    ranks = {
        node_id: (peer.match_index, peer.recent_active)
        for node_id, peer in status.progress.items()
        if node_id in connected and node_id in status.configuration.voters
    }
    return max(ranks, key=ranks.__getitem__, default=NO_NODE)

"""Process: one node of the simulation, that is a RawNode and the driver around it.

The driver does what raft/node.py does, in the same order, with virtual time instead of asyncio:

    turn    messages that came in -> the tick that is due -> proposals -> one read round
            send Ready.messages -> answer reads -> [the time of an fsync] -> save -> RawNode.saved ->
            send messages_after_save -> [the time of an apply] -> RawNode.applied

    a snapshot that has arrived, once nothing waits to be applied: InstallSnapshot -> Ready.snapshot ->
            [time] -> the state machine has it -> [time] -> the log is reset -> [time] -> save -> saved

One Ready and one apply are in flight at a time, and a crash may come at any moment. Each turn ends with checks. In half
of the seeds the driver is eager: it handles messages during a save, which RawNode allows and node.py does not do.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, final

from raft.core import invariants, reads
from raft.core.invariants import Moment
from raft.core.raw_node import RawNode
from raft.errors import ProposalDropped, StorageError, TooManyProposals
from raft.messages import AppendEntries, Forward, InstallSnapshot, Message, RequestVote
from raft.ready import Ready
from raft.types import (
    NO_NODE,
    Configuration,
    ConfigurationChange,
    Entry,
    EntryKind,
    HardState,
    Index,
    NodeId,
    Role,
)
from tests.raft import describe
from tests.sim.raft.disk import Incoming, SimDisk, make_disk
from tests.sim.raft.environment import PROPOSAL_BYTES_MAX, Environment
from tests.sim.raft.history import Operation
from tests.sim.raft.machine import Registers, operation_of

READ_RETRY_HEARTBEATS: Final = 5


@dataclass(slots=True)
class PendingSnapshot:
    """A snapshot that has arrived and is not installed yet."""

    message: InstallSnapshot
    machine: Registers
    settled: bool = False  # the snapshot is installed, or was not needed
    installed: bool = False


@final
class Process:
    """One node and its driver. `raw` is None while the process is down."""

    def __init__(
        self,
        env: Environment,
        node_id: NodeId,
        configuration: Configuration,
        send_snapshots: Callable[[Process, RawNode], None],
    ) -> None:
        """`configuration` is the cluster's initial one, or empty for a process that joins later.

        `send_snapshots` is called once in each driver iteration, to start transfers to the members in
        `snapshots_to_send`.
        """
        options = env.options
        self.node_id = node_id
        self.env = env
        self.config = options.config(node_id)
        self.disk: SimDisk = make_disk(options, configuration, options.stream(f"disk {node_id}"), env.marks)
        self.raw: RawNode | None = None
        self.boot = 0  # the number of starts, so that events from before a restart can be ignored
        self.paused = False
        self.removed = False  # the node was removed from the cluster and has stopped for good
        self.clock_rate = 1.0
        self.machine = Registers(configuration)
        self.moment: Moment | None = None
        self.applied_max = 0  # the highest applied index, kept across restarts
        self.rng = options.stream(f"process {node_id}")
        self._tick = options.tick
        self._read_retry_ticks = max(READ_RETRY_HEARTBEATS * options.heartbeat_ticks, 100_000 // options.tick)
        self._local = (0, 0)  # the simulation's time, and this node's clock at that time
        self._send_snapshots = send_snapshots
        self._forget()

    def _forget(self) -> None:
        """Reset everything that a process has only in memory."""
        self.inbox: list[Message] = []
        self.saving: Ready | None = None
        self.saving_state: HardState | None = None
        self.snapshots_to_send: list[NodeId] = []  # the members that need a snapshot
        self.arrival: Incoming | None = None  # the snapshot that is being received
        self.whole: PendingSnapshot | None = None
        self.resetting = False  # a snapshot is installed in the state machine, but the log is not reset yet
        self.unsaved: HardState | None = None  # a new commit index, to be saved with the next fsync
        self.apply_queue: list[Entry] = []
        self.applying: list[Entry] = []
        self.own: deque[bytes] = deque()  # proposals of our own clients
        self.received: deque[bytes] = deque()  # proposals that other nodes have forwarded
        self.transfers: list[NodeId] = []
        self.changes: list[ConfigurationChange] = []
        self.unreachable: set[NodeId] = set()  # nodes whose processes are gone
        self.was_member = False
        self.settled: Index = -1  # the index of the last configuration checked for this node's removal
        self.waiting: dict[int, Operation] = {}  # writes that are not answered yet, by number
        self.reads_arrived: list[Operation] = []
        self.reads_asked: list[tuple[int, Operation]] = []  # context, read
        self.reads_confirmed: list[Operation] = []  # reads whose index is known, but not applied yet
        self.asked_tick = 0
        self.ticks = 0
        self.ticked = 0  # the node's own time at the last tick
        self.moment = None

    # Lifecycle

    def start(self) -> None:
        assert self.raw is None
        self._forget()
        self.boot += 1
        self.machine = self.disk.flushed.copy()
        if self.machine.applied_index < self.applied_max:
            self.env.marks.hit("applied_again")
        loaded = self.disk.load()
        applied_index = self.machine.applied_index
        storage = self.disk.storage
        assert applied_index >= storage.first_index - 1, f"n{self.node_id:x}: the log is ahead of the state"
        assert storage.term_at(applied_index) == self.machine.applied_term, (
            f"n{self.node_id:x}: the log has another history than the state at {applied_index}"
        )
        self.raw = RawNode(
            self.config, self.disk.storage, loaded, self.machine.applied_index, self.rng, self.env.tracer
        )
        self.env.checker.restarted(self.node_id, self.raw.commit_index)
        self.ticked = self.local_now()
        self.env.clock.after(int(self._tick / self.clock_rate), self._on_timer, self.boot)
        self.turn()

    def crash(self, power: bool) -> None:
        """Crash the process. Everything that is not on the disk is lost, except for messages in transit."""
        raw = self.raw
        if raw is None:
            return
        if raw.raft.vote not in (NO_NODE, raw.raft.saved_state.vote):
            self.env.marks.hit("vote_lost_in_crash")
        disk = self.disk
        saving = self.saving
        if saving is not None and saving.snapshot is not None:
            self.env.marks.hit("crash_in_install")
        if saving is not None and saving.snapshot is not None and self.resetting:
            disk.crash_in_reset(saving.snapshot, power)
        else:
            disk.crash(self.saving_state, saving.entries if saving is not None else [], power)
        if power and disk.incoming is not None:
            disk.incoming.chunks = self.rng.below(disk.incoming.chunks + 1)
        self.gone()

    def gone(self) -> None:
        """Clean up after the process has exited."""
        self.raw = None
        self.paused = False
        for operation in [*self.waiting.values(), *self.reads_arrived, *self.reads_confirmed]:
            self.env.history.lost(operation)
        for _, operation in self.reads_asked:
            self.env.history.lost(operation)
        self._forget()

    def restart(self) -> None:
        if self.raw is None and not self.removed:
            self.start()
            self.note("start", f"life {self.boot}")

    def _disk_failed(self) -> None:
        """Crash and later restart the process, because an fsync has failed."""
        self.env.marks.hit("disk_failed")
        self.note("disk", "failed: the node dies")
        self.crash(power=self.env.timing.chance(0.5))
        self.env.clock.after(self.env.options.election_timeout // 2, Process.restart, self)

    def _leave(self) -> None:
        """Handle the node's removal: it stops soon or, in some seeds, goes on as if it did not know."""
        goes_on = self.env.options.zombies and not self.env.calm
        self.env.marks.hit("removed_told")
        self.note("removed", "goes on" if goes_on else "stops soon")
        if not goes_on:
            self.env.clock.after(self.env.apply_time() + self.env.options.round_trip, self.retire, self.boot)

    def retire(self, boot: int) -> None:
        """Stop the process for good, unless it has restarted since the start numbered `boot`."""
        if boot == self.boot and self.raw is not None:
            self.crash(power=False)
            self.removed = True

    def pause(self) -> None:
        if self.raw is not None:
            if self.raw.role is Role.LEADER:
                self.env.marks.hit("paused_leader")
            self.paused = True

    def resume(self) -> None:
        if self.paused:
            self.paused = False
            self.turn()

    def local_now(self) -> int:
        virtual, own = self._local
        return own + int((self.env.clock.now - virtual) * self.clock_rate)

    def set_clock_rate(self, rate: float) -> None:
        self._local = (self.env.clock.now, self.local_now())
        self.clock_rate = rate

    @property
    def is_replacing(self) -> bool:
        """Whether the save under way replaces entries of the log."""
        entries = self.saving.entries if self.saving is not None else []
        return bool(entries) and entries[0].index <= self.disk.storage.last_index

    def note(self, event: str, detail: str) -> None:
        trace = self.env.trace
        if trace is not None:
            r = self.raw.raft if self.raw is not None else None
            trace.line(self.env.clock.now, self.node_id, r, event, detail)

    # Inputs

    def receive(self, message: Message) -> None:
        if self.raw is not None:
            self.inbox.append(message)
            self.turn()

    def write(self, operation: Operation, data: bytes) -> None:
        self.waiting[operation.number] = operation
        self.own.append(data)
        self.turn()

    def read(self, operation: Operation) -> None:
        self.reads_arrived.append(operation)
        self.turn()

    def transfer(self, to: NodeId) -> None:
        self.transfers.append(to)
        self.turn()

    def change(self, change: ConfigurationChange) -> None:
        self.changes.append(change)
        self.turn()

    def stream_reset(self, node_id: NodeId) -> None:
        """Report that the process `node_id` has exited: its stream was reset, and it refuses new ones."""
        self.unreachable.add(node_id)
        self.turn()

    def _on_timer(self, boot: int) -> None:
        if boot == self.boot and self.raw is not None:
            self.env.clock.after(int(self._tick / self.clock_rate), self._on_timer, boot)
            self.turn()

    # The loop

    def turn(self) -> None:
        """Run one iteration of the driver. During a save, input is held back unless the driver is `eager`."""
        raw = self.raw
        if raw is None or self.paused:
            return
        if self.saving is not None:
            if self.env.options.eager:
                self._feed(raw)
                self._check(raw)
            return
        while True:
            self._feed(raw)
            installing = self._feed_snapshot(raw)
            ready = raw.ready() if raw.has_ready() else None
            if installing and (ready is None or ready.snapshot is None):
                self._settle(installed=False)
            if ready is None:
                break
            self._begin(ready)
            if self.saving is not None:
                break
            self._finish(raw, ready)
        self._send_snapshots(self, raw)
        self._check(raw)
        self._look_for_ourselves(raw)

    def _look_for_ourselves(self, raw: RawNode) -> None:
        """Detect this node's removal: it was a member, but both the newest and the applied configuration omit it."""
        configurations = raw.raft.configurations
        newest = configurations[-1][0]
        applied_index = self.machine.applied_index
        if newest == self.settled:
            return
        applied = [self.node_id in members.members() for index, members, _ in configurations if index <= applied_index]
        self.was_member = self.was_member or any(applied)
        if newest <= applied_index:
            self.settled = newest
        if self.was_member and self.node_id not in configurations[-1][1].members() and applied and not applied[-1]:
            self.settled = newest
            self._leave()

    def _feed(self, raw: RawNode) -> None:
        due = (self.local_now() - self.ticked) // self._tick
        if due >= self.config.election_ticks:
            self._live_through_stall(raw)
        if self.inbox:
            inbox = self.inbox
            self.inbox = []
            for message in inbox:
                self._step(raw, message)
        installs = self.saving is not None and self.saving.snapshot is not None
        if raw.applied_index < self.machine.applied_index and not installs:
            raw.applied(self.machine.applied_index)
        if due > 0:
            self.ticked += due * self._tick
            self.ticks += 1
            raw.tick(due)
        self._tell(raw)
        if self.own or self.received:
            self._take_proposals(raw)
        if self.reads_asked:
            if self.ticks - self.asked_tick >= self._read_retry_ticks:
                self.env.marks.hit("read_asked_again")
                self._ask_round(raw)
        elif self.reads_arrived:
            self._ask_round(raw)

    def _tell(self, raw: RawNode) -> None:
        """Tell the core what operators and the transport have reported."""
        if raw.leader_id in self.unreachable:
            self.env.marks.hit("leader_unreachable")
            raw.leader_unreachable()
        self.unreachable.clear()
        if self.transfers:
            for to in self.transfers:
                raw.transfer_leadership(to)
            self.transfers.clear()
        for change in self.changes:
            self._propose_change(raw, change)
        self.changes.clear()

    def _live_through_stall(self, raw: RawNode) -> None:
        """Replay a long stall as ticks, so that a leader does not mistake old acknowledgements for a current quorum."""
        for _ in range(2 * self.config.election_ticks):
            if raw.role is not Role.LEADER:
                return
            raw.tick(0)
            if raw.role is not Role.LEADER:
                self.env.marks.hit("stall_deposed")

    def _propose_change(self, raw: RawNode, change: ConfigurationChange) -> None:
        try:
            raw.propose_configuration(change)
        except ProposalDropped as error:
            self.note("refused", str(error))
            self.env.marks.refuses_change(error)

    def _step(self, raw: RawNode, message: Message) -> None:
        if isinstance(message, Forward):
            if raw.role is Role.LEADER:
                raw.forwarded(message)
                self.received.extend(message.data)
            else:
                self.env.marks.hit("refused_forward")
            return
        self.env.marks.steps(raw.raft, message)
        raw.step(message)

    def _take_proposals(self, raw: RawNode) -> None:
        leading = raw.role is Role.LEADER
        if not leading:
            self.received.clear()  # proposals are forwarded only once
        queues = (self.received, self.own) if leading else (self.own,)
        if raw.leader_id == NO_NODE or raw.raft.log.applying_bytes >= self.config.apply_bytes_max:
            return
        data: list[bytes] = []
        size = 0
        for queue in queues:
            while queue and (not data or size + len(queue[0]) <= PROPOSAL_BYTES_MAX):
                size += len(queue[0])
                data.append(queue.popleft())
        if not data:
            return
        if not leading:
            raw.forward(data)
            return
        try:
            raw.propose(data)
        except ProposalDropped as error:
            if isinstance(error, TooManyProposals):
                self.env.marks.hit("refused_too_many")
            # None of it was appended: tell the clients.
            for item in data:
                refused = self.waiting.pop(operation_of(item), None)
                if refused is not None:
                    self.env.history.refused(refused)

    def _ask_round(self, raw: RawNode) -> None:
        context = raw.read_index()
        if context is None:
            return
        if len(self.reads_arrived) > 1:
            self.env.marks.hit("read_shared")
        self.env.marks.reads(raw.raft)
        if raw.role is Role.LEADER and reads.holds_lease(raw.raft):
            self.env.marks.hit("lease_read")
        for operation in self.reads_arrived:
            self.reads_asked.append((context, operation))
        self.reads_arrived = []
        self.asked_tick = self.ticks

    # A Ready

    def _begin(self, ready: Ready) -> None:
        env = self.env
        self._send(ready.messages)
        if ready.reads:
            self._confirm_reads(ready)
        self.snapshots_to_send += ready.snapshots_to_send
        if ready.applies_before_save:
            self._hand_over(ready)
        if ready.snapshot is not None:
            self.saving = ready
            self.unsaved = None
            env.clock.after(env.sync_time(self.disk), self._on_installed, self.boot)
        elif ready.must_sync:
            self.saving = ready
            self.saving_state = ready.hard_state or self.unsaved
            self.unsaved = None
            env.clock.after(env.sync_time(self.disk), self._on_saved, self.boot)
        elif ready.hard_state is not None:
            self.unsaved = ready.hard_state

    def _send(self, messages: list[Message]) -> None:
        """Send the messages, after checking that the term, vote and entries that they report are on our disk."""
        if not messages:
            return
        raw = self.raw
        checker = self.env.checker
        disk = self.disk.durable
        hard_state = disk.hard_state
        for message in messages:
            # If the campaign is over, responses to its vote requests are ignored, so those requests need no check.
            campaigns = raw is not None and raw.role in {Role.CANDIDATE, Role.PRE_CANDIDATE}
            if not isinstance(message, RequestVote) or campaigns:
                checker.promised(message, hard_state, disk)
            if isinstance(message, AppendEntries) and message.entries:
                checker.append_bounds(message, self.config.append_bytes_max)
                if raw is not None and message.entries[-1].index < raw.last_index:
                    self.env.marks.hit("append_cut")
        self.env.network.send(messages)

    def _on_saved(self, boot: int) -> None:
        raw = self.raw
        ready = self.saving
        if boot != self.boot or raw is None or ready is None:
            return
        if self.paused:
            self.env.clock.after(1000, self._on_saved, boot)  # the save is done, but the process is paused
            return
        try:
            self.disk.save(self.saving_state, ready.entries)
        except StorageError:
            self._disk_failed()
            return
        if self.env.trace is not None:
            state = "" if self.saving_state is None else f"{self.saving_state} "
            self.note("saved", state + describe.entries(ready.entries))
        self.saving = self.saving_state = None
        self._finish(raw, ready)
        if ready.snapshot is not None:
            self._settle(installed=True)
            self._answer_reads()
        self.turn()

    def _finish(self, raw: RawNode, ready: Ready) -> None:
        raw.saved(ready)
        self._send(ready.messages_after_save)
        if ready.committed and not ready.applies_before_save:
            self._hand_over(ready)

    def _hand_over(self, ready: Ready) -> None:
        self.apply_queue += ready.committed
        if not self.applying:
            self._begin_apply()

    # A snapshot that has arrived

    def _feed_snapshot(self, raw: RawNode) -> bool:
        """Pass a received snapshot to the core, once all committed entries are applied."""
        if self.whole is None or self.applying or self.apply_queue:
            return False
        raw.step(self.whole.message)
        return True

    def _on_installed(self, boot: int) -> None:
        """Let the state machine install the snapshot, durably and in one step. The log is not reset yet."""
        env = self.env
        whole = self.whole
        snapshot = self.saving.snapshot if self.saving is not None else None
        if boot != self.boot or snapshot is None or whole is None:
            return
        if self.paused:
            env.clock.after(1000, self._on_installed, boot)
            return
        assert snapshot == whole.machine.snapshot(), f"{snapshot} is not what arrived"
        if snapshot.index < self.disk.storage.last_index:
            env.marks.hit("snapshot_discards_log")
        self.machine = whole.machine.copy()
        self.machine.installed = snapshot
        self.disk.flushed = self.machine.copy()
        self.applied_max = max(self.applied_max, snapshot.index)
        env.marks.hit("snapshot_installed")
        self.note("installed", repr(snapshot))
        env.checker.installed(self.node_id, snapshot)
        env.checker.applied_state(self.node_id, self.machine)
        for number in [number for number in self.waiting if number in self.machine.results]:
            # The snapshot includes this write, but does not say at which index
            env.history.lost(self.waiting.pop(number))
        self.resetting = True
        env.clock.after(env.sync_time(self.disk), self._on_reset, boot)

    def _on_reset(self, boot: int) -> None:
        ready = self.saving
        if boot != self.boot or ready is None or ready.snapshot is None:
            return
        self.disk.reset(ready.snapshot)
        self.resetting = False
        self.saving_state = ready.hard_state
        self.env.clock.after(self.env.sync_time(self.disk), self._on_saved, boot)

    def _settle(self, installed: bool) -> None:
        """Finish a transfer after the core has installed the snapshot or found it unnecessary."""
        whole = self.whole
        self.whole = None
        assert whole is not None, "no snapshot has arrived"
        self.disk.incoming = None
        whole.settled = True
        whole.installed = installed

    # The state machine

    def _begin_apply(self) -> None:
        self.applying = self.apply_queue
        self.apply_queue = []
        self.env.clock.after(self.env.apply_time(), self._on_applied, self.boot)

    def _on_applied(self, boot: int) -> None:
        raw = self.raw
        if boot != self.boot or raw is None:
            return
        entries = self.applying
        self.applying = []
        machine = self.machine
        checker = self.env.checker
        duplicates = machine.duplicates
        for entry in entries:
            machine.apply(entry)
            checker.applied(self.node_id, entry)
            checker.applied_state(self.node_id, machine)
            if self.waiting and entry.data and entry.kind is EntryKind.COMMAND:
                operation = self.waiting.pop(operation_of(entry.data), None)
                if operation is not None:
                    self.env.history.written(operation, entry.index, machine.results[operation.number])
        if machine.duplicates > duplicates:
            self.env.marks.hit("duplicate_command")
        self.applied_max = max(self.applied_max, machine.applied_index)
        if self.reads_confirmed:
            self._answer_reads()
        if self.apply_queue:
            self._begin_apply()
        self.turn()

    # Reads

    def _confirm_reads(self, ready: Ready) -> None:
        env = self.env
        for read in ready.reads:
            if not self.reads_asked:
                env.marks.hit("read_answered_late")
            for context, operation in self.reads_asked:
                if context <= read.context:
                    env.history.confirmed(operation, read.index)
                    self.reads_confirmed.append(operation)
                    if env.leader_id != self.node_id:
                        env.marks.hit("read_by_follower")
            self.reads_asked = [asked for asked in self.reads_asked if asked[0] > read.context]
        self._answer_reads()

    def _answer_reads(self) -> None:
        applied_index = self.machine.applied_index
        ready = [operation for operation in self.reads_confirmed if operation.index <= applied_index]
        for operation in ready:
            self.env.history.answered(operation, self.machine.values.get(operation.register, 0))
        self.reads_confirmed = [operation for operation in self.reads_confirmed if operation.index > applied_index]

    def _check(self, raw: RawNode) -> None:
        """Check the invariants after an iteration of the driver: first this node's, then the cluster's."""
        r = raw.raft
        before = self.moment
        invariants.check(r)
        self.moment = invariants.observe(r) if before is None else invariants.check_delta(before, r)
        self.env.after_turn(before, r)

"""Runs a seed of the Raft simulator, and writes what each node's core does as a trace for replay.pml.

Each call of RawNode becomes the actions of raft.pml that it stands for, the messages that it created, and the node's
state afterwards. The recorder only names actions and translates values. The specification computes every result.

`tests/raft/spec/replay.pml` takes each action in the specification, and rejects the trace if:

- the action is not enabled, or breaks an invariant
- the code creates other messages or read results than the specification, or saves or applies other entries
- a message leaves before the specification allows it, or arrives without having been sent
- a Ready hands the driver a read result that the specification has not produced
- the state differs afterwards: term, vote, role, leader, the log's end, stable, commit and applied index,
  configuration, counted votes, transfer, read round, or what a leader knows of each peer

Messages are compared by a 64-bit hash, and commands by a checksum. A trace that overflows the replayer's arrays is an
error, and not a rejection.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from unittest.mock import patch
from zlib import crc32

from raft import messages
from raft.config import Config
from raft.core.membership import decode_configuration
from raft.core.ports import Loaded, LogReader, Rng, Tracer
from raft.core.raw_node import RawNode
from raft.core.state import Raft
from raft.messages import Message
from raft.ready import Ready
from raft.types import Configuration, ConfigurationChange, Entry, EntryKind, Index, NodeId, ReadState, Role
from tests.sim.raft import Plan, environment, process, run
from tests.sim.raft.nemesis import draw_faults
from tests.sim.raft.options import Options, draw
from tests.sim.raft.workload import draw_requests

NODES = 10  # as in replay.pml: a configuration is three sets of nodes in one 32-bit number
SECONDS = 8.0  # the simulated time of a trace
FAULT_FACTOR = 4  # faults are this many times as frequent as in `make sim`, since calm periods show little
PRE_VOTE_REQUEST, PRE_VOTE_REPLY, VOTE_REQUEST, VOTE_REPLY, APPEND, APPEND_REPLY = range(1, 7)
HEARTBEAT, HEARTBEAT_REPLY, READ_REQUEST, READ_REPLY, TIMEOUT_NOW, SNAPSHOT = range(7, 13)
RECENT, SILENT, EXITED = range(3)


@dataclass(frozen=True)
class Recording:
    lines: list[str]
    deferring: int  # the number of Readys in which thrifty replication left a member out
    error: str  # the exception that ended the simulation early, or ""


def record(seed: int, seconds: float = SECONDS) -> Recording:
    """Simulate `seconds` of the seed's faults and load, without the simulator's invariants."""
    options = options_of(seed, seconds)
    trace = Trace(options)
    with (
        patch.object(process, "RawNode", partial(RecordedNode, trace)),
        patch.object(environment, "SimChecker", NoChecker),
        patch.object(process.Process, "_check", lambda _process, _raw: None),
    ):
        outcome = run(Plan(options, draw_faults(options), draw_requests(options)), safety_only=True)
    return Recording(trace.lines, trace.deferring, outcome.violation)


def options_of(seed: int, seconds: float) -> Options:
    options = draw(seed, seconds)
    rates = {kind: rate * FAULT_FACTOR for kind, rate in options.fault_rates.items()}
    # Slow disks, because a new leader replaces entries in mid-save only if the save outlasts an election
    if seed % 4 == 0:
        rates["slow_disk"] = 3.0
        options = replace(options, eager=True)
    joiners = min(options.joiners, NODES - len(options.nodes))
    return replace(options, fault_rates=rates, joiners=joiners, lease_reads=False)  # the specification has no clocks


class NoChecker:
    """Replaces the simulator's checker, so that a trace continues after a bug and only the specification checks it."""

    commit_index = 0

    def __init__(self, _proposal_bytes_max: int, configuration: Configuration) -> None:
        self.configuration = (0, configuration)

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_arguments: None


def node_set(nodes: tuple[NodeId, ...] | list[NodeId]) -> int:
    return sum([1 << (node_id - 1) for node_id in nodes])


def packed(configuration: Configuration) -> int:
    voters = configuration.voters
    outgoing = configuration.voters_outgoing
    learners = configuration.learners
    return node_set(voters) | node_set(outgoing) << NODES | node_set(learners) << 2 * NODES


def command(data: bytes) -> int:
    return -1 - (crc32(data) >> 1)


def data_of(entry: Entry) -> int:
    if entry.kind is EntryKind.COMMAND:
        return command(entry.data)
    return 0 if entry.kind is EntryKind.NOOP else packed(decode_configuration(entry.data)[0])


def listed(entries: list[Entry]) -> str:
    return str(len(entries)) + "".join([f" {entry.index} {entry.term} {data_of(entry)}" for entry in entries])


def specified(sent: list[Message]) -> list[Message]:
    """Leave out forwarded proposals: in the specification, a leader may propose anything at any time."""
    return [m for m in sent if not isinstance(m, messages.Forward)]


def state_of(r: Raft) -> str:
    """Return the numbers that `sameState` in replay.pml compares."""
    log = r.log
    contact = RECENT
    if r.role is Role.FOLLOWER and r.leader_id:
        contact = EXITED if r.leader_lost else SILENT if r.election_elapsed >= r.config.election_ticks else RECENT
    granted = refused = 0
    if r.votes:
        granted = node_set([voter for voter, vote in r.votes.items() if vote])
        refused = node_set(list(r.votes)) - granted
    leading = "0 0"
    if r.progress:
        reads = len(r.reads_waiting) + sum([len(one.requests) for one in r.read_rounds])
        peers = [f" {peer.match_index} {peer.echoed_round} {peer.recent_active:d}" for peer in r.progress.values()]
        leading = f"{reads} {node_set(list(r.progress))}{''.join(peers)}"
    return (
        f"{r.term} {r.vote} {r.role:d} {r.leader_id} {contact} {log.last_index} {log.last_term} {log.stable_index}"
        f" {log.commit_index} {log.applying_index}"
        f" {r.snapshot.index if r.snapshot else 0} {r.announced_index}"
        f" {packed(r.configuration)} {r.saved_state.term} {r.saved_state.vote}"
        f" {granted} {refused} {r.transfer_target} {r.read_round} {leading}"
    )


class Trace:
    """The lines of one run, and what its nodes share."""

    def __init__(self, options: Options) -> None:
        self.lines = [f"Bootstrap {options.pre_vote:d} {options.check_quorum:d} {packed(options.configuration)}"]
        self.nodes: dict[NodeId, RecordedNode] = {}  # the most recent process of each node
        self.rng = options.stream("thrifty replication")
        self.thrifty = self.rng.chance(0.5)
        self.deferring = 0
        self._contexts: dict[tuple[NodeId, int], int] = {}

    def context(self, node_id: NodeId, context: int) -> int:
        """Number the read contexts from 1. A context that a node uses again keeps its number."""
        return self._contexts.setdefault((node_id, context), len(self._contexts) + 1)

    def message(self, m: Message) -> str:
        """Return the fields of raft.pml's Message, and then the entries. Hints for flow control are left out."""
        flag = False
        index = 0
        log_term = 0
        commit = 0
        number = 0
        payload = "0"
        match m:
            case messages.AppendEntries():
                kind = APPEND
                index = m.prev_index
                log_term = m.prev_term
                commit = m.commit
                number = m.read_round
                payload = str(len(m.entries)) + "".join([f" {entry.term} {data_of(entry)}" for entry in m.entries])
            case messages.AppendEntriesResponse():
                kind = APPEND_REPLY
                flag = not m.rejected
                index = m.match_index * (not m.rejected)
                number = m.read_round
            case messages.Heartbeat():
                kind = HEARTBEAT
                flag = m.quiet
                index = m.stored_index
                commit = m.commit
                number = m.read_round
            case messages.HeartbeatResponse():
                kind = HEARTBEAT_REPLY
                number = m.read_round
            case messages.RequestVote():
                kind = PRE_VOTE_REQUEST if m.pre_vote else VOTE_REQUEST
                flag = m.transfer
                index = m.last_index
                log_term = m.last_term
            case messages.RequestVoteResponse():
                kind = PRE_VOTE_REPLY if m.pre_vote else VOTE_REPLY
                flag = m.granted
            case messages.ReadIndex():
                kind = READ_REQUEST
                number = self.context(m.sender, m.context)
            case messages.ReadIndexResponse():
                kind = READ_REPLY
                flag = m.uncommitted
                index = m.index
                number = self.context(m.to, m.context)
            case messages.InstallSnapshot():
                kind = SNAPSHOT
                index = m.index
                log_term = m.snapshot_term
            case _:
                kind = TIMEOUT_NOW
        return f"{kind} {m.sender} {m.to} {flag:d} {m.term} {index} {log_term} {commit} {number} {payload}"


class RecordedNode(RawNode):
    """A RawNode that adds each of its calls to the trace."""

    def __init__(
        self, trace: Trace, config: Config, log: LogReader, loaded: Loaded, applied: Index, rng: Rng, tracer: Tracer
    ) -> None:
        super().__init__(config, log, loaded, applied, rng, tracer)
        self.trace = trace
        self.node_id = config.node_id
        self.base = 0  # the index up to which the trace has reported the log as compacted
        self.saving: tuple[Ready, int, NodeId] | None = None  # the Ready in flight, with its term and vote
        self.shared_context: int | None = None  # until the next Ready, all reads with this context count as one read
        self.known = (0, 0, 0)  # already in the trace: the counts of messages, messages after the save, and reads
        before = trace.nodes.get(self.node_id)
        trace.nodes[self.node_id] = self
        if before is not None:
            parts = before.surviving_parts(log, loaded)
            snapshot = before.saving[0].snapshot if before.saving and parts else None
            self.base = snapshot.index if snapshot else before.base
            self.note_compaction()
            self.write("Crash", f"{parts} {self.commit_index} {applied}")
        self.write("state", state_of(self.raft))

    def surviving_parts(self, log: LogReader, loaded: Loaded) -> int:
        """Return how many parts of the interrupted save the restarted node has found (see `persist` in raft.pml)."""
        if self.saving is None:
            return 0
        ready, term, vote = self.saving
        has_state = (loaded.hard_state.term, loaded.hard_state.vote) == (term, vote)
        if ready.snapshot is not None:
            return 1 + has_state if log.first_index > ready.snapshot.index else 0
        if not ready.entries:
            return 2 * has_state
        count = log.last_index + 1 - ready.entries[0].index
        if count <= 0:
            return 1 + has_state
        is_new = count <= len(ready.entries) and ready.entries[count - 1].term == log.term_at(log.last_index)
        return 2 + count if has_state and is_new else 0

    def write(self, name: str, numbers: object = None) -> None:
        self.trace.lines.append(f"{name} {self.node_id}" if numbers is None else f"{name} {self.node_id} {numbers}")

    def note_compaction(self) -> None:
        """Record any log compaction in the trace. The driver compacts without calling the core."""
        base = self.raft.log.first_index - 1
        if base > self.base:
            self.base = base
            self.write("Compact", base)

    def read_result(self, read: ReadState) -> str:
        """Return the result as a reply from the node to itself. It has no term, since it stays valid in later terms."""
        return self.trace.message(messages.ReadIndexResponse(self.node_id, self.node_id, 0, read.context, read.index))

    def note_output(self, output: Raft | Ready) -> None:
        """Write the new messages and read results to the trace. Some kinds of message become separate actions."""
        reads = output.reads if isinstance(output, Ready) else output.read_states
        early, late, results = self.known
        self.known = (len(output.messages), len(output.messages_after_save), len(reads))
        for read in reads[results:]:
            self.write("created", self.read_result(read))
        for m in specified(output.messages[early:] + output.messages_after_save[late:]):
            if isinstance(m, messages.AppendEntries):
                self.write("SendAppend", f"{m.to} {m.prev_index} {len(m.entries)} {m.read_round}")
            elif isinstance(m, messages.Heartbeat):
                self.write("SendHeartbeat", f"{m.to} {m.quiet:d} {bool(m.stored_index):d}")
            elif isinstance(m, messages.RequestVote):
                self.write("RequestVote", f"{m.to} {m.transfer:d}")
            self.write("created", self.trace.message(m))

    def note_results(self) -> None:
        self.note_output(self.raft)
        self.write("state", state_of(self.raft))

    def note_transfer(self, target_before: NodeId) -> None:
        if self.raft.transfer_target not in (0, target_before):
            self.write("StartTransfer", self.raft.transfer_target)

    def step(self, message: Message) -> None:
        r = self.raft
        text = self.trace.message(message)
        if isinstance(message, messages.InstallSnapshot):  # drivers send snapshots, so no core has created it
            sender = self.trace.nodes[message.sender]
            sender.write("SendSnapshot", f"{message.to} {message.term} {message.index}")
            sender.write("created", text)
        self.write("Receive", text)
        role = r.role
        target = r.transfer_target
        held = r.messages_after_save[:]
        super().step(message)
        # A candidate that steps down withdraws its unsent requests, which the specification treats as lost.
        self.known = (self.known[0], sum([m in r.messages_after_save for m in held]), self.known[2])
        is_pre_vote = isinstance(message, messages.RequestVote) and message.pre_vote
        if is_pre_vote and (role, r.role) == (Role.PRE_CANDIDATE, Role.FOLLOWER):
            self.note_output(r)
            self.write("GiveWay")
        self.note_transfer(target)
        self.note_results()

    def tick(self, passed: int = 1) -> None:
        r = self.raft
        role = r.role
        peers = list(r.progress)
        target = r.transfer_target
        expires = r.election_elapsed + 1 == r.config.election_ticks
        aborts = target and r.transfer_elapsed + 1 >= r.config.election_ticks
        if role is Role.FOLLOWER and r.leader_id and expires and not r.leader_lost:
            self.write("LeaderSilent")
        super().tick(passed)
        if role is not Role.LEADER:
            if r.election_elapsed == 0:
                self.write("Timeout")
            elif r.election_elapsed >= r.election_timeout:
                self.write("waits", 0)
        else:
            for peer in peers:
                if r.progress and peer not in r.progress:
                    self.write("ForgetPeer", peer)
            if aborts:
                self.write("AbortTransfer")
            has_left = aborts and self.node_id not in r.configuration.voters and not self.pending_change
            if expires and r.config.check_quorum and not has_left:
                self.write("CheckQuorum")
        self.note_results()

    def propose(self, data: list[bytes]) -> None:
        super().propose(data)
        for item in data:
            self.write("Propose", command(item))
        self.note_results()

    def propose_configuration(self, change: ConfigurationChange) -> Index:
        named = node_set([*change.voters, *change.learners, *change.removed])
        voters = node_set(self.configuration.voters) & ~named | node_set(change.voters)
        learners = node_set(self.configuration.learners) & ~named | node_set(change.learners)
        index = super().propose_configuration(change)
        self.write("ChangeMembers", f"{voters} {learners}")
        self.note_results()
        return index

    def configuration_at(self, index: Index) -> tuple[Configuration, bytes]:
        configuration, context = super().configuration_at(index)
        self.write("tells", f"{index} {packed(configuration)}")
        return configuration, context

    def leader_unreachable(self) -> None:
        super().leader_unreachable()
        if self.raft.leader_lost:
            self.write("LeaderUnreachable")
        self.note_results()

    def read_index(self) -> int | None:
        context = super().read_index()
        if context is not None and context != self.shared_context:
            self.shared_context = context
            self.write("RequestRead", self.trace.context(self.node_id, context))
        self.note_results()
        return context

    def transfer_leadership(self, to: NodeId) -> None:
        target = self.raft.transfer_target
        super().transfer_leadership(to)
        self.note_transfer(target)
        self.note_results()

    def ready(self) -> Ready:
        r = self.raft
        trace = self.trace
        self.note_compaction()
        if trace.thrifty and r.role is Role.LEADER:  # the simulator's own driver never defers a member
            if trace.rng.chance(0.2):
                self.defer([peer for peer in r.progress if peer != self.node_id and trace.rng.chance(0.3)])
            trace.deferring += bool(r.deferred) and not r.heartbeat_due
        waiting = len(r.reads_waiting)
        held = list(r.reads_uncommitted)
        ready = super().ready()
        for response in held[: len(held) - len(r.reads_uncommitted)]:
            self.write("Receive", trace.message(response))
        self.saving = (ready, r.term, r.vote)
        self.shared_context = None
        if len(r.reads_waiting) < waiting:
            self.write("BeginReadRound")
        self.note_output(ready)
        self.known = (0, 0, 0)
        for message in specified(ready.messages):
            self.write("leaves", trace.message(message))
        for read in ready.reads:
            self.write("leaves", self.read_result(read))
        self.write("BeginSave", int(ready.must_sync))
        self.write("saves", f"{ready.snapshot.index if ready.snapshot else 0} {listed(ready.entries)}")
        if ready.committed:
            self.write("Apply", f"{ready.committed[-1].index} {listed(ready.committed)}")
        self.note_results()
        return ready

    def saved(self, ready: Ready) -> None:
        target = self.raft.transfer_target
        self.write("EndSave")
        super().saved(ready)
        self.saving = None
        if ready.snapshot is not None:
            self.base = ready.snapshot.index
        self.note_transfer(target)
        self.note_results()
        for message in specified(ready.messages_after_save):
            self.write("leaves", self.trace.message(message))

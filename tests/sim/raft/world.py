"""World: the cluster of one seed, its clients' requests, and the check that it recovers once faults are over.

`recover` has two steps. First faults end for a random quorum (`core`) while the other members stay unreachable: the
quorum must elect a leader, answer every request, and agree on log and state. Then all members return, and the whole
cluster must agree. Any exception counts as a violation, not only an AssertionError, since Raft's core must never raise.
"""

from typing import Final, final

from raft.core.membership import decode_configuration
from raft.core.ports import Tracer
from raft.core.raw_node import RawNode
from raft.messages import Message
from raft.types import NO_NODE, Configuration, Index, NodeId, Role, Term
from tests.raft import describe
from tests.sim.raft.checker import is_quorum
from tests.sim.raft.environment import Environment
from tests.sim.raft.history import READ, WRITE, Operation
from tests.sim.raft.machine import encode_command
from tests.sim.raft.options import Options
from tests.sim.raft.process import Process
from tests.sim.raft.rng import SimRng
from tests.sim.raft.snapshots import Sending
from tests.sim.raft.trace import Trace
from tests.sim.raft.workload import PERIOD, Request

TIMEOUTS_TO_LEADER: Final = 20  # after the faults end, a leader must be elected within this many election timeouts
TIMEOUTS_TO_AGREE: Final = 20  # election timeouts allowed after that for the members to respond and converge
_OWN_REGISTERS: Final = 2**31


@final
class World(Environment):
    def __init__(self, options: Options, trace: Trace | None = None) -> None:
        super().__init__(options, trace, FactTracer(self), self._deliver)
        self.quiet_until = 0  # clients send no requests until this time
        self._requests = 0  # the highest request number so far
        self._transfer: tuple[NodeId, Term] = (NO_NODE, 0)  # the target and the term of the latest leadership transfer
        self.processes: dict[NodeId, Process] = {}
        self._sending: dict[NodeId, Sending] = {}
        for node_id in options.nodes:
            self._add(node_id, options.configuration)
        for process in self.processes.values():
            process.start()

    def schedule(self, requests: list[Request]) -> None:
        """Schedule the clients' requests, each at its time."""
        self._requests = max([request.number for request in requests], default=0)
        for request in requests:
            self.clock.at(request.at, self._on_request, request)

    def recover(self) -> None:
        """End the faults and check that the cluster recovers. Raises an error for any violation."""
        rng = SimRng(self.options.seed, "core")
        self._recover(self._core(rng), crash_others=rng.chance(0.5))
        self._recover(list(self.processes), crash_others=False)
        self.history.check()

    def _core(self, rng: SimRng) -> list[NodeId]:
        """Choose members that form a quorum of every configuration that may be in force, and perhaps a few more."""
        nodes = [process.node_id for process in self.processes.values() if not process.removed]
        core: set[NodeId] = set()
        configurations = self._configurations()
        for node_id in rng.sample(nodes, len(nodes)):
            if all(is_quorum(configuration, core) for configuration in configurations) and rng.chance(0.7):
                break
            core.add(node_id)
        return sorted(core)

    def _configurations(self) -> list[Configuration]:
        """Return the newest configuration that any node has applied, and all that follow it in any log."""
        applied_index, configuration = self.checker.configuration
        found = [configuration]
        for process in self.processes.values():
            entries = process.disk.durable.load().configuration_entries
            found += [decode_configuration(entry.data)[0] for entry in entries if entry.index > applied_index]
            if process.raw is not None:
                found += [made for index, made, _ in process.raw.configurations if index > applied_index]
        return found

    # Events

    def _deliver(self, message: Message) -> None:
        process = self.processes[message.to]
        if process.raw is not None:
            self.marks.arrives(process.raw.raft, message, self.checker.configuration[1])
            if self.trace is not None:
                process.note("recv", f"{describe.body(message)} from n{message.sender:x}")
            process.receive(message)

    def _on_request(self, request: Request) -> None:
        if self.clock.now >= self.quiet_until:
            self._ask(request)

    def _ask(self, request: Request) -> None:
        process = self.processes[request.node_id]
        if process.removed:
            there = [other for other in self.processes.values() if not other.removed]
            process = there[request.number % len(there)]
        if process.raw is None:
            self.injected["nobody there"] += 1
            return
        operation = Operation(request.number, request.kind, request.register, request.number, request.expected)
        self.history.begin(operation, self.checker.commit_index)
        if self.trace is not None:
            process.note("ask", repr(operation))
        if request.kind == READ:
            process.read(operation)
        else:
            size = self.options.payload
            process.write(
                operation,
                encode_command(request.number, request.register, request.number, request.expected, size),
            )

    def ask(self, process: Process, kind: str) -> int:
        """Send a request that is not part of the schedule, on a separate register. Return the request's number."""
        self._requests += 1
        register = _OWN_REGISTERS + self.clock.now // PERIOD
        self._ask(Request(0, self._requests, process.node_id, kind, register, None))
        return self._requests

    def compact(self, process: Process, share: float, crash: bool, window: int | None) -> None:
        """Flush the state machine, and compact the fraction `share` of the entries that may be removed.

        `window` is the minimum number of entries to keep. None keeps all that any member still needs.
        """
        raw = process.raw
        if raw is None or process.paused or process.saving is not None:
            return
        process.disk.flushed = process.machine.copy()
        index = self._compactable(process, raw, window)
        first_index = process.disk.storage.first_index
        index = first_index + int(share * (index - first_index))
        if index <= first_index:
            return
        self.checker.compacts(process.node_id, index, process.disk.flushed)
        process.note("compact", f"..{index}")
        if not process.disk.compact(index, *raw.configuration_at(index), crash):
            process.gone()
            self.clock.after(self.options.election_timeout // 2, Process.restart, process)

    def _compactable(self, process: Process, raw: RawNode, window: int | None) -> Index:
        """Return the index up to which the log may be compacted, by the rules of raft/compaction.py."""
        applied_index = min(process.machine.applied_index, raw.applied_index)
        index = min(raw.raft.replicated_index, applied_index)
        if window is not None:
            index = max(index, min(applied_index, raw.raft.log.stable_index - window))
        pinned = self._sending_of(process).pinned
        if self.options.pinned and pinned is not None and pinned < index:
            return pinned
        return index

    # Members

    def _add(self, node_id: NodeId, configuration: Configuration) -> Process:
        process = self.processes[node_id] = Process(self, node_id, configuration, self._send_snapshots)
        self.disks[node_id] = process.disk.durable
        return process

    def join(self, node_id: NodeId) -> Process:
        """Create the process of a new member. Its log is empty, and it does not run yet."""
        return self._add(node_id, Configuration(()))

    def _send_snapshots(self, process: Process, raw: RawNode) -> None:
        self._sending_of(process).turn(raw)

    def _sending_of(self, process: Process) -> Sending:
        sending = self._sending.get(process.node_id)
        if sending is None or sending.boot != process.boot:
            sending = self._sending[process.node_id] = Sending(process, self.processes)
        return sending

    def streams_reset(self, dead: Process) -> None:
        """Tell all reachable nodes at once that the process `dead` has exited, as a connection reset would."""
        if not self.options.streams_reset:
            return
        for process in self.processes.values():
            link = (process.node_id, dead.node_id)
            if process is not dead and not self.network.is_cut(link) and not self.network.is_cut(link[::-1]):
                self.clock.after(self.network.time_for(link), self._reset_seen, (process, process.boot, dead))

    def _reset_seen(self, argument: tuple[Process, int, Process]) -> None:
        process, boot, dead = argument
        if process.boot == boot and process.raw is not None and dead.raw is None:
            process.stream_reset(dead.node_id)

    # Traces of the cores

    def fact(self, node_id: NodeId, term: Term, fact: str) -> None:
        """Handle a trace event from a node's core."""
        self.marks.fact(fact)
        process = self.processes[node_id]
        if fact == "became leader":
            self._became_leader(node_id, term)
        elif fact.startswith("truncates "):
            first = int(fact.removeprefix("truncates ").split("..")[0])
            if process.raw is not None and process.raw.raft.log.stable_index >= first:
                self.marks.hit("truncated_stable")
            if process.saving is not None and process.saving.entries and process.saving.entries[-1].index >= first:
                self.marks.hit("truncated_in_save")
        elif fact.startswith("enters ") and process.raw is not None:
            self.marks.enters(process.raw.raft)
        elif fact.startswith("transfers leadership to n"):
            self._transfer = (int(fact.removeprefix("transfers leadership to n"), 16), term)
        if self.trace is not None:
            process.note("core", f"t{term} {fact}")

    def _became_leader(self, node_id: NodeId, term: Term) -> None:
        self.leader_id = node_id
        raw = self.processes[node_id].raw
        if raw is not None:
            self.checker.elected(raw.raft)
        if self._transfer == (node_id, term - 1):
            self.marks.hit("transfer_done")
        for other in self.processes.values():
            if other.node_id != node_id and other.raw is not None and other.raw.role is Role.LEADER:
                self.marks.hit("two_leaders")

    def note(self, event: str, detail: str) -> None:
        """Trace an event that concerns no single process. `Process.note` traces the others."""
        if self.trace is not None:
            self.trace.line(self.clock.now, NO_NODE, None, event, detail)

    # Liveness

    def _recover(self, core: list[NodeId], crash_others: bool) -> None:
        """End the faults for the members in `core`, isolate all others, and check that `core` makes progress."""
        self.calm = True
        for process in self.processes.values():
            if process.was_member and process.node_id not in self.checker.configuration[1].members():
                process.retire(process.boot)  # the operator stops removed members that still run
        core = [node_id for node_id in core if not self.processes[node_id].removed]
        others = [node_id for node_id in self.processes if node_id not in core]
        self.note("core", f"{core} must live; {others} are {'down' if crash_others else 'cut off'}")
        self.network.calm(others)
        for process in self.processes.values():
            process.disk.slow_until = 0
            process.disk.fail_next = False
            if process.node_id in others and crash_others:
                process.crash(power=True)
            elif process.node_id in core:
                process.resume()
                process.restart()
        processes = [self.processes[node_id] for node_id in core]
        self._await(TIMEOUTS_TO_LEADER, "no leader", _HasLeader(processes))
        for process in processes:
            if self._is_member(process):
                self.ask(process, READ)
                self._write_until_done(process)
        self._await(TIMEOUTS_TO_AGREE, "no agreement", _Agree(processes))

    def _is_member(self, process: Process) -> bool:
        """Whether the process is a member in the newest configuration of the last leader."""
        leader = self.processes[self.leader_id]
        configuration = self.checker.configuration[1] if leader.raw is None else leader.raw.configuration
        return not process.removed and process.node_id in configuration.members()

    def _write_until_done(self, process: Process) -> None:
        """Retry a write as a client would, since a forwarded proposal is sent only once and may be lost."""
        for _ in range(TIMEOUTS_TO_AGREE):
            number = self.ask(process, WRITE)
            deadline = self.clock.now + 2 * self.options.election_timeout
            while self.clock.now < deadline:
                if number in process.machine.results or not self._is_member(process):
                    return
                self.clock.run(self.clock.now + self.options.tick)
        raise AssertionError(f"liveness: a write through n{process.node_id:x} is never applied{self._state()}")

    def _await(self, timeouts: int, what: str, condition: _HasLeader | _Agree) -> None:
        deadline = self.clock.now + timeouts * int(self.options.election_timeout * (1 + self.options.clock_error))
        while not condition.holds():
            assert self.clock.now < deadline, f"liveness: {what} after {timeouts} election timeouts{self._state()}"
            self.clock.run(self.clock.now + self.options.tick)

    def _state(self) -> str:
        lines = []
        for process in self.processes.values():
            raw = process.raw
            if raw is None:
                lines.append(f"n{process.node_id:x} is down")
                continue
            status = raw.status()
            lines.append(
                f"n{process.node_id:x}@{status.term} {describe.ROLES[status.role]} leader=n{status.leader_id:x}"
                f" applied={process.machine.applied_index} commit={status.commit} last={status.last_index}"
                f" saving={process.saving is not None} reads={len(process.reads_asked) + len(process.reads_arrived)}"
            )
        return "".join([f"\n    {line}" for line in lines])


@final
class _HasLeader:
    """The condition that one process leads, and all other members follow it."""

    def __init__(self, processes: list[Process]) -> None:
        self._processes = processes

    def holds(self) -> bool:
        running = [process.raw for process in self._processes if process.raw is not None]
        leading = [raw for raw in running if raw.role is Role.LEADER]
        if len(leading) != 1:
            return False
        [leader] = leading
        members = leader.configuration.members()
        return all(raw.leader_id == leader.leader_id for raw in running if raw.raft.node_id in members)


@final
class _Agree:
    """The condition that no membership change is pending, all reads are answered, and all logs and states are equal."""

    def __init__(self, processes: list[Process]) -> None:
        self._processes = processes

    def holds(self) -> bool:
        leading = [p.raw for p in self._processes if p.raw is not None and p.raw.role is Role.LEADER]
        members = leading[0].configuration.members() if leading else ()
        found = set()
        for process in self._processes:
            if process.removed or process.node_id not in members:
                continue
            raw = process.raw
            if raw is None:
                return False
            if process.reads_arrived or process.reads_asked or process.reads_confirmed or raw.pending_change:
                return False
            log = raw.raft.log
            machine = process.machine
            if not log.last_index == log.stable_index == log.commit_index == machine.applied_index:
                return False
            found.add((log.last_index, log.last_term, machine.state_hash))
        return len(found) == 1


@final
class FactTracer(Tracer):
    """Passes the trace events of all nodes to the World."""

    def __init__(self, world: World) -> None:
        self._world = world

    def emit(self, node_id: NodeId, term: Term, fact: str) -> None:
        self._world.fact(node_id, term, fact)

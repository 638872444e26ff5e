"""Snapshots on their way from one process to another, as raft/sending.py and raft/receiving.py send them, but with
virtual time, and with chunks that are only counted.

    sender      process.snapshots_to_send -> take it -> header, chunk ... chunk, end -> wait for the acknowledgement
    receiver    begin, or resume ---------------------> write ... finish -> the process installs it

Between any two steps of a transfer both sides may crash, pause or go on, and the link may be cut, clogged or broken.
"""

from typing import final

from raft.core.progress import ProgressState
from raft.core.raw_node import RawNode
from raft.messages import InstallSnapshot
from raft.types import Index, NodeId, Role, SnapshotMeta, Term
from tests.sim.raft.clock import Script
from tests.sim.raft.disk import Incoming
from tests.sim.raft.machine import Registers
from tests.sim.raft.process import PendingSnapshot, Process


@final
class Sending:
    """The outgoing snapshot transfers of one run of a process. They run one at a time and share a copy of the state."""

    def __init__(self, process: Process, processes: dict[NodeId, Process]) -> None:
        self.boot = process.boot
        self._process = process
        self._processes = processes
        self._term: Term = 0  # the term in which the process is the leader
        self._waiting: dict[NodeId, None] = {}
        self._transfer: Transfer | None = None
        self._kept: Registers | None = None
        self._wanted = False  # the last transfer of `_kept` has failed
        self._ended: list[NodeId] = []

    @property
    def pinned(self) -> Index | None:
        """The index after which the log should be kept, or None."""
        return None if self._kept is None else self._kept.applied_index

    def turn(self, raw: RawNode) -> None:
        """Start and clean up transfers. Called once in each iteration of the process's driver."""
        for peer in self._process.snapshots_to_send:
            self._waiting[peer] = None
        self._process.snapshots_to_send.clear()
        if not (self._waiting or self._transfer or self._kept or self._ended):
            self._term = raw.term
            return
        if raw.role is not Role.LEADER or raw.term != self._term:
            self._transfer = self._kept = None
            self._ended.clear()
            if raw.role is not Role.LEADER:
                self._waiting.clear()
            self._term = raw.term
        for peer in self._ended:
            raw.snapshot_failed(peer)
        self._ended.clear()
        kept = self._kept
        if kept is not None and self._transfer is None:
            compacted = kept.applied_index < raw.raft.log.first_index - 1
            if compacted:
                self._process.env.marks.hit("snapshot_outdated")
            if compacted or not (self._wanted or self._waiting):
                self._kept = None
        if self._waiting and self._transfer is None:
            peer = next(iter(self._waiting))
            del self._waiting[peer]
            self._transfer = Transfer(self, self._process, self._processes[peer], raw.term)
            self._process.env.clock.play(self._transfer.run())

    def take(self) -> Registers:
        if self._kept is None:
            self._process.env.marks.hit("snapshot_taken")
            machine = self._process.machine
            raw = self._process.raw
            assert raw is not None, "only a leader sends snapshots"
            told = raw.configuration_at(machine.applied_index)
            assert told == (machine.configuration, machine.context), (
                f"{told} at {machine.applied_index} was not applied"
            )
            self._kept = machine.copy()
        return self._kept

    def is_current(self, transfer: Transfer) -> bool:
        return self._transfer is transfer

    def end(self, peer: NodeId, wanted: bool) -> None:
        self._transfer = None
        self._wanted = wanted
        self._ended.append(peer)


@final
class Transfer:
    """One attempt to send a snapshot."""

    def __init__(self, sending: Sending, sender: Process, receiver: Process, term: Term) -> None:
        self._sending = sending
        self._sender = sender
        self._receiver = receiver
        self._env = sender.env
        self._term = term

    def run(self) -> Script[None]:
        sender = self._sender
        to = self._receiver.node_id
        yield self._env.apply_time()
        if not self._lives():
            return
        kept = self._sending.take()
        sender.note("snapshot", f"{kept.snapshot()} to n{to:x}")
        whole = yield from self._stream(kept)
        if self._lives():
            if whole is not None:
                yield from self._until_it_says_so()
            else:
                self._env.injected["snapshot cut off"] += 1
        if self._lives():
            self._sending.end(to, wanted=whole is None)
            sender.turn()

    def _stream(self, kept: Registers) -> Script[PendingSnapshot | None]:
        """Send the chunks and wait for the installation. Return None if the transfer has failed."""
        env = self._env
        receiver = self._receiver
        if not (yield from self._passes()) or receiver.raw is None:
            return None
        boot = receiver.boot
        arrival = self._begin(receiver.raw, kept.snapshot())
        while arrival is not None and arrival.chunks < env.options.snapshot_chunks:
            passes = yield from self._passes()
            if not passes or not self._lives() or receiver.boot != boot or receiver.arrival is not arrival:
                return None
            if not receiver.paused:
                arrival.chunks += 1
        if arrival is None:
            return None
        whole = receiver.whole = PendingSnapshot(self._message(kept.snapshot()), kept)
        receiver.arrival = None
        receiver.turn()
        while not whole.settled:
            yield env.options.tick
            if receiver.boot != boot or receiver.raw is None:
                return None
        return whole if whole.installed else None

    def _begin(self, raw: RawNode, snapshot: SnapshotMeta) -> Incoming | None:
        """Announce the snapshot to the receiver. Return what the receiver has already, or None if it refuses."""
        receiver = self._receiver
        marks = self._env.marks
        disk = receiver.disk
        receiver.arrival = None
        if receiver.paused or self._term < raw.term or receiver.whole is not None:
            return None
        if snapshot.index <= raw.commit_index:
            marks.hit("snapshot_not_needed")
            receiver.receive(self._message(snapshot))
            return None
        chunks = 0
        if disk.incoming is not None and disk.incoming.snapshot == snapshot and disk.incoming.chunks:
            marks.hit("snapshot_resumed")
            chunks = disk.incoming.chunks
        receiver.arrival = disk.incoming = Incoming(snapshot, chunks)
        return receiver.arrival

    def _message(self, snapshot: SnapshotMeta) -> InstallSnapshot:
        return InstallSnapshot(
            self._receiver.node_id,
            self._sender.node_id,
            self._term,
            snapshot.index,
            snapshot.term,
            snapshot.configuration,
            snapshot.context,
        )

    def _passes(self) -> Script[bool]:
        """Wait for the round trip of one chunk. Return False if the stream has broken."""
        options = self._env.options
        network = self._env.network
        there = (self._sender.node_id, self._receiver.node_id)
        yield network.time_for(there) + options.chunk_time
        while self._sender.paused and self._lives():
            yield options.tick
        if network.is_cut(there) or network.is_cut(there[::-1]):
            yield options.election_timeout  # the time until a timeout detects the cut
            return False
        return not network.breaks()

    def _until_it_says_so(self) -> Script[None]:
        for _ in range(self._env.options.election_ticks):
            raw = self._sender.raw
            peer = raw.raft.progress.get(self._receiver.node_id) if raw is not None else None
            if peer is None or peer.state is not ProgressState.SNAPSHOT:
                return
            yield self._env.options.tick
            if not self._lives():
                return

    def _lives(self) -> bool:
        sender = self._sender
        return sender.boot == self._sending.boot and sender.raw is not None and self._sending.is_current(self)

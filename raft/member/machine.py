"""Applies each command to the user's State exactly once, and saves and hashes the state at checkpoints.

Every member applies the whole log, so a caller gets its result from its own member. Results are also kept in the
replicated state until their callers have them, because a member that catches up by a snapshot skips those entries.
"""

import asyncio
import json
import logging
import zlib
from collections import OrderedDict
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Final, final

from raft.config import MIB
from raft.core.membership import decode_configuration
from raft.errors import Diverged, UnknownFormat
from raft.member.outbox import BATCH, CHECKPOINT, COMMANDS, Outbox, commands_of
from raft.member.state import State, decode, encode, encode_dump, encode_error
from raft.runtime import Runtime
from raft.snapshot import SnapshotReader
from raft.state_machine import SmallStateMachine
from raft.storage.file_system import FileSystem
from raft.types import Entry, EntryKind, NodeId

logger = logging.getLogger("raft.member")

STATE_BYTES_MAX: Final = 1024 * MIB
KEYS_MAX: Final = 100_000  # this many idempotency keys are remembered, unless their results are larger than KEYED_BYTES
KEYED_BYTES_MAX: Final = 32 * MIB
DIGESTS_MAX: Final = 8
SLICE_NS: Final = 10_000_000  # applying yields to the event loop this often, so that heartbeats are not delayed


@dataclass(slots=True)
class Session:
    """What has been applied for one process of a member. A member's next process has a higher session number."""

    number: int = 0
    floor: int = 0  # no caller waits for a lower sequence number
    outcomes: dict[int, bytes] = field(default_factory=dict)  # by sequence number, from `floor` on


@final
class Machine(SmallStateMachine):
    def __init__(self, state: State, outbox: Outbox, path: Path, files: FileSystem, runtime: Runtime) -> None:
        self.sessions: dict[NodeId, Session] = {}  # one for each member, so the table needs no expiry
        self.digests: list[tuple[int, str]] = []  # the index and digest of the latest checkpoints
        self.divergence = ""  # why this member's state cannot be trusted
        self.dump_bytes = 0
        self._keyed: OrderedDict[str, tuple[int, bytes]] = OrderedDict()  # the command's CRC and outcome, by key
        self._keyed_bytes = 0
        self._state = state
        self._outbox = outbox
        self._runtime = runtime
        super().__init__(path, state_bytes_max=STATE_BYTES_MAX, file_system=files)
        self.saved_index = self.checkpoint_index = self.applied_index

    async def apply(self, entries: list[Entry]) -> None:
        clock = self._runtime.clock
        yield_at = clock() + SLICE_NS
        for entry in entries:
            if entry.kind is EntryKind.CONFIGURATION:
                members = decode_configuration(entry.data)[0].members()
                self.sessions = {member: self.sessions.get(member, Session()) for member in members}
            elif entry.kind is EntryKind.COMMAND and entry.data != CHECKPOINT and (session := self._session(entry)):
                is_own = session.number == self._outbox.session and session is self.sessions.get(self._outbox.node_id)
                for sequence, key, command in commands_of(entry.data):
                    if sequence >= session.floor and sequence not in session.outcomes:
                        session.outcomes[sequence], error = self._run_keyed(key, command) if key else self._run(command)
                        if is_own:
                            self._outbox.resolve(sequence, session.outcomes[sequence] if error is None else error)
                    if clock() > yield_at:
                        # A snapshot may now contain a part of this entry. Its session keeps that from being repeated.
                        await asyncio.sleep(0)
                        yield_at = clock() + SLICE_NS
            self._applied, self._term = entry.index, entry.term
            if entry.data == CHECKPOINT:
                await self._checkpoint()

    def _session(self, entry: Entry) -> Session | None:
        """Return the session of a batch, or None if its sender is not a member or has restarted since."""
        if not entry.data.startswith(COMMANDS):
            raise UnknownFormat(f"entry {entry.index} was written by a later version of raft")
        _, node_id, number, floor = BATCH.unpack_from(entry.data)
        session = self.sessions.get(node_id)
        if session is None or number < session.number:
            return None
        if number > session.number:
            session = self.sessions[node_id] = Session(number, floor)
        if floor > session.floor:
            passed = range(session.floor, floor)
            for sequence in passed if len(passed) < len(session.outcomes) else list(session.outcomes):
                if sequence < floor:
                    session.outcomes.pop(sequence, None)
            session.floor = floor
        return session

    def command(self, data: bytes) -> None:
        raise AssertionError("`apply` handles the entries itself")

    def _run(self, command: bytes) -> tuple[bytes, Exception | None]:
        """Apply a command. Return its encoded outcome, and the exception if it has raised one."""
        try:
            result = self._state.apply(decode(command))
            try:
                return encode(result), None
            except (TypeError, ValueError) as error:
                raise TypeError(f"the command was applied, but its result is not bytes or JSON: {error}") from None
        except Exception as error:  # every member raises it, so stopping would stop the whole cluster for good
            return encode_error(error), error

    def _run_keyed(self, key: str, command: bytes) -> tuple[bytes, Exception | None]:
        if key in self._keyed:
            crc, outcome = self._keyed[key]
            if crc != zlib.crc32(command):
                outcome = encode_error(ValueError(f"the idempotency key {key!r} was used for another command"))
            return outcome, None
        outcome, error = self._run(command)
        self._keyed[key] = zlib.crc32(command), outcome
        self._keyed_bytes += len(outcome)
        while len(self._keyed) > KEYS_MAX or (self._keyed_bytes > KEYED_BYTES_MAX and len(self._keyed) > 1):
            self._keyed_bytes -= len(self._keyed.popitem(last=False)[1][1])
        return outcome, error

    # Checkpoints and snapshots

    async def _checkpoint(self) -> None:
        """Hash and save the state. Every member does so at the same index, so the digests must be equal."""
        self.checkpoint_index = self._applied
        try:
            dump, digest = encode_dump(self._state), self._state.digest()
            hashed = dump if digest is None else encode(digest)
        except Exception:  # nothing is lost, since the log is kept
            logger.exception("the state cannot be saved, so the log grows and no member can catch up by a snapshot")
            return
        hexdigest = await self._runtime.run_aside(lambda: sha256(hashed).hexdigest()[:32])
        self.digests = [*self.digests, (self._applied, hexdigest)][-DIGESTS_MAX:]
        await self._runtime.run_aside(self._store, self._with_sessions(dump))
        self.saved_index = self._applied

    async def take_snapshot(self) -> SnapshotReader:
        if self.divergence:
            raise Diverged(self.divergence)
        return await super().take_snapshot()

    def dump(self) -> bytes:
        return self._with_sessions(encode_dump(self._state))

    def _with_sessions(self, dump: bytes) -> bytes:
        sessions = [(node, one.number, one.floor, list(one.outcomes.items())) for node, one in self.sessions.items()]
        head = json.dumps([sessions, self._keyed, self.digests], default=lambda data: data.decode("latin-1"))
        self.dump_bytes = len(head) + len(dump)
        return head.encode() + b"\n" + dump

    def restore(self, state: bytes) -> None:
        head, _, dump = state.partition(b"\n")
        sessions, keyed, self.digests = json.loads(head)
        self.sessions = {
            node: Session(number, floor, {sequence: text.encode("latin-1") for sequence, text in outcomes})
            for node, number, floor, outcomes in sessions
        }
        self._keyed = OrderedDict({key: (crc, text.encode("latin-1")) for key, (crc, text) in keyed.items()})
        self._keyed_bytes = sum([len(outcome) for _, outcome in self._keyed.values()])
        self._state.restore(decode(dump))
        own = self.sessions.get(self._outbox.node_id)
        if own is not None and own.number == self._outbox.session:
            for sequence, outcome in own.outcomes.items():
                self._outbox.resolve(sequence, outcome)

"""Applies each command to the user's State exactly once, and saves and hashes the state at save points.

Every member applies the whole log, so a caller gets its result from its own member. Results are also kept in the
replicated state until their callers have them, because a member that catches up by a snapshot skips those entries.

After a failure of the machine in `apply`, the state is *in doubt* until a majority has its digest at a later save
point. Until then it is neither served nor saved, so that a restart applies the command again.
"""

import asyncio
import errno
import json
import logging
import zlib
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, final

from raft.config import MIB
from raft.core.membership import decode_configuration
from raft.errors import Diverged, RaftError, UnknownFormat
from raft.member.attributes import Attributes, Hashes, hashed
from raft.member.backup import Backup
from raft.member.outbox import BATCH, COMMANDS, SAVE_POINT, CommandOutbox, record, records
from raft.member.state import State, changes_keys, decode, encode, encode_error
from raft.runtime import Runtime
from raft.snapshot import MemorySnapshot, SnapshotReader
from raft.state_machine import FileStateMachine
from raft.storage.file_system import FileSystem
from raft.types import NO_NODE, Entry, EntryKind, Index, NodeId, Term

logger = logging.getLogger("raft.member")

STATE_BYTES_MAX: Final = 1024 * MIB
KEYS_MAX: Final = 100_000  # maximum number of idempotency keys to remember; KEYED_BYTES_MAX limits their total size
KEYED_BYTES_MAX: Final = 32 * MIB
DIGESTS_MAX: Final = 8
EXTRAS: Final = b"00 00"  # an earlier release that passes this record on, outdated, writes "0 0"
NO_EXTRAS: Final = record(0, b"", b"{}")
SLICE_NS: Final = 10_000_000  # applying yields to the event loop this often, so that heartbeats are not delayed
COMPARISON_SECONDS: Final = 5  # how long applying waits at a save point for the end of a doubt
_ERRNOS: Final = frozenset({errno.ENOMEM, errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EMFILE, errno.ENFILE})


def _is_of_the_machine(error: Exception) -> bool:
    if isinstance(error, OSError):
        return isinstance(error.errno, int) and error.errno in _ERRNOS
    return isinstance(error, MemoryError)


@dataclass(slots=True)
class ProposerSession:
    """Tracks the commands applied for one run of a member's process. `number` increases with each restart."""

    number: int = 0
    floor: int = 0  # the lowest sequence number that a caller may still wait for
    outcomes: dict[int, bytes] = field(default_factory=dict)  # by sequence number, from `floor` on


@final
class Machine(FileStateMachine):
    def __init__(self, state: State, outbox: CommandOutbox, path: Path, files: FileSystem, runtime: Runtime) -> None:
        self.sessions: dict[NodeId, ProposerSession] = {}  # one for each member, so the table needs no expiry
        self.digests: list[tuple[int, str]] = []  # the index and digest of the latest save points
        self.hashes: dict[str, Hashes] = {}  # the attributes behind those digests that are of a dump of attributes
        self.digesting: asyncio.Task[None] | None = None  # runs the function that `State.digest` has returned
        self.save_error: Exception | None = None  # the latest failure at a save point
        self.save_problem = ""  # describes it, until a later save point has a digest
        self.apply_command = state.apply  # `raft_cluster` wraps this
        self._has_warned_of_keys = False
        self.context = "{}"  # the roster (JSON) of the latest applied configuration that is not joint
        self.divergence = ""  # why this member's state cannot be trusted
        self.doubt = ""  # why the state is in doubt
        self._had_digests = True  # whether the last save point before the doubt had a digest
        self.failed_index = 0  # the latest entry at which the machine has failed
        self.expects_comparison = True  # false once waiting for one was in vain, and when the member stops
        self.compared_at = float("-inf")  # when a save point was last applied in doubt, by the runtime's clock
        self.changed = asyncio.Event()  # set when the state may have changed, or whether it may be served
        self.dump_bytes = 0
        # Maps each idempotency key to a record of the command's CRC, the key and the outcome.
        self._keyed: OrderedDict[bytes, bytes] = OrderedDict()
        self._keyed_bytes = 0
        # The second lines of the exceptions among those outcomes. They have a budget of their own, because members of
        # earlier releases lack them, and all members must forget the same keys.
        self._details: OrderedDict[bytes, bytes] = OrderedDict()
        self._details_bytes = 0
        self._state = state
        self._attributes = Attributes(state)
        self._outbox = outbox
        self._runtime = runtime
        super().__init__(path, state_bytes_max=STATE_BYTES_MAX, file_system=files)
        self.saved_index = self.save_point_index = self.applied_index

    async def propose_first_state(self, backup: Backup | None) -> None:
        """Hash the state with which this member would begin a cluster, as the save point of the first entry."""
        if backup is not None:
            self.restore(backup.snapshot)
            await self.apply([entry for entry in backup.entries if entry.data != SAVE_POINT])
            if self.doubt:
                raise RaftError(f"{self.doubt} of `backup`; remove the cause, or let `apply` raise another error")
            # Only the state and the idempotency keys carry over.
            self.sessions = {}
            self.context = "{}"
            self.digests = []
            self._applied = 0
        with suppress(Exception):  # a digest need not work before the first command
            digest, hashes = await self._runtime.run_aside(self.capture()[1])
            self.digests = [(1, digest)]
            self.hashes = {digest: hashes} if hashes else {}

    async def begin(self, first: Entry | None) -> None:
        """Save the first state as the effect of the `first` entry. Without one, the leader will send the state."""
        if first is None:
            self.digests = []
        else:
            await self.apply([first])
            await self._runtime.run_aside(self._store, self.dump())
            self.saved_index = self.save_point_index = first.index

    async def apply(self, entries: list[Entry]) -> None:
        clock = self._runtime.clock
        yield_at = clock() + SLICE_NS
        for entry in entries:
            if entry.kind is EntryKind.CONFIGURATION:
                configuration, context = decode_configuration(entry.data)
                self.sessions = {
                    member: self.sessions.get(member, ProposerSession()) for member in configuration.members()
                }
                self.context = self.context if configuration.voters_outgoing else context.decode()
            elif entry.kind is EntryKind.COMMAND and entry.data != SAVE_POINT and (session := self._session(entry)):
                is_own = session is self.sessions.get(self._outbox.node_id) and session.number == self._outbox.session
                for sequence, key, command in records(entry.data, BATCH.size):
                    if sequence >= session.floor and sequence not in session.outcomes:
                        session.outcomes[sequence], error = self._run_keyed(key, command) if key else self._run(command)
                        if error is not None and _is_of_the_machine(error):
                            self._begin_doubt(entry.index, error)
                        if is_own and not self.doubt:
                            self._outbox.resolve(sequence, session.outcomes[sequence] if error is None else error)
                    if clock() > yield_at:
                        # A snapshot taken during this pause includes only some of the entry's commands. The session
                        # records which ones, so they are not applied twice.
                        await asyncio.sleep(0)
                        yield_at = clock() + SLICE_NS
            self._applied = entry.index
            if entry.term != self._term:
                self._term = entry.term
                self._resolve_calls()
            if entry.data == SAVE_POINT:
                await self._save_point()
        self.changed.set()

    def _begin_doubt(self, index: Index, error: Exception) -> None:
        self.failed_index = index
        if not self.doubt:
            self._had_digests = not self.save_problem
            self.doubt = f"`apply` has raised {type(error).__name__} at entry {index}"
            logger.error("%s; this member serves nothing until a majority has its state", self.doubt, exc_info=error)

    def end_doubt(self, save_point: Index) -> None:
        self.expects_comparison = True
        if self.doubt and save_point > self.failed_index:
            self.doubt = ""
            self._resolve_calls()

    def _resolve_calls(self) -> None:
        """Give the local callers every outcome that the state holds for them, unless the state is in doubt."""
        self.changed.set()
        if self.doubt:
            return
        session = self.sessions.get(self._outbox.node_id)
        if session is not None and session.number == self._outbox.session:
            for sequence, outcome in session.outcomes.items():
                self._outbox.resolve(sequence, outcome)
        self._outbox.refuse_bound(self._term)

    def _session(self, entry: Entry) -> ProposerSession | None:
        """Return the session of a batch, or None if its sender is not a member or has restarted since."""
        if not entry.data.startswith(COMMANDS):
            raise UnknownFormat(f"entry {entry.index} was written by a later version of raft")
        _, node_id, number, floor = BATCH.unpack_from(entry.data)
        session = self.sessions.get(node_id)
        if session is None or number < session.number:
            return None
        if number > session.number:
            session = self.sessions[node_id] = ProposerSession(number, floor)
        if floor > session.floor:
            session.floor = floor
            session.outcomes = {sequence: one for sequence, one in session.outcomes.items() if sequence >= floor}
        return session

    def _run(self, command: bytes) -> tuple[bytes, Exception | None]:
        """Apply a command. Return its encoded outcome, and the exception if it has raised one."""
        try:
            result = self.apply_command(decode(command))
            try:
                if changes_keys(result, data := encode(result)) and not self._has_warned_of_keys:
                    self._has_warned_of_keys = True
                    logger.warning("JSON turns a key in a result of apply into a string; use str(key) or pairs")
                return data, None
            except (TypeError, ValueError) as error:
                raise TypeError(f"the command was applied, but its result is not bytes or JSON: {error}") from None
        except Exception as error:  # every member raises the same error, so stopping here would stop them all
            return encode_error(error), error
        except (SystemExit, asyncio.CancelledError) as error:
            return encode_error(RuntimeError(f"the command raised {error!r}")), None

    def _run_keyed(self, key: bytes, command: bytes) -> tuple[bytes, Exception | None]:
        if key in self._keyed:
            [(crc, _, outcome)] = records(self._keyed[key])
            if crc != zlib.crc32(command):
                error = ValueError(f"the idempotency key {key.decode()!r} was used for another command")
                return encode_error(error), None
            return outcome + self._details.get(key, b""), None
        outcome, raised = self._run(command)
        brief = outcome.partition(b"\n")[0] if outcome.startswith(b"e") else outcome
        if details := outcome[len(brief) :]:
            self._details[key] = details
            self._details_bytes += len(details)
        self._keyed[key] = record(zlib.crc32(command), key, brief)
        self._keyed_bytes += len(self._keyed[key])
        while len(self._keyed) > KEYS_MAX or (self._keyed_bytes > KEYED_BYTES_MAX and len(self._keyed) > 1):
            oldest, forgotten = self._keyed.popitem(last=False)
            self._keyed_bytes -= len(forgotten)
            self._details_bytes -= len(self._details.pop(oldest, b""))
        while self._details_bytes > KEYED_BYTES_MAX:
            self._details_bytes -= len(self._details.popitem(last=False)[1])
        return outcome, raised

    # Save points and snapshots

    async def _save_point(self) -> None:
        """Hash and save the state. Every member does so at the same index, so the digests must be equal."""
        self.save_point_index = self._applied
        if self.doubt:
            self.compared_at = self._runtime.clock()
        if self.digesting is not None:
            await self.digesting
        try:
            dump, compute, is_slow = self.capture()
        except Exception as error:  # nothing is lost, since the log is kept
            logger.exception("the state cannot be saved, so the log grows")
            self._fail_save_point(self._applied, error)
            return
        is_slow = is_slow and not self.doubt
        if not is_slow:
            await self._add_digest(self._applied, compute)
        await self._await_comparison()
        state = self._with_sessions(dump)
        if not self.doubt:
            await self._runtime.run_aside(self._store, state)
            self.saved_index = self._applied
        if self.dump_bytes > STATE_BYTES_MAX:
            logger.error("the state exceeds %d MiB, so no member can catch up by a snapshot", STATE_BYTES_MAX // MIB)
        if is_slow:
            self.digesting = asyncio.create_task(self._add_digest(self._applied, compute))

    async def _await_comparison(self) -> None:
        """Apply nothing while the digests are compared, or a series of failures would prolong a doubt without end."""
        try:
            async with asyncio.timeout(COMPARISON_SECONDS):
                while self.doubt and self.expects_comparison and not self.divergence:
                    self.changed.clear()
                    await self.changed.wait()
        except TimeoutError:
            self.expects_comparison = False

    def _fail_save_point(self, index: Index, error: Exception) -> None:
        self.save_error = error
        self.save_problem = f"`dump` or `digest` has failed: {error!r}"
        if not self._had_digests:  # the program yields no digest, so waiting for one would never end
            self.end_doubt(index)

    def capture(self) -> tuple[bytes, Callable[[], tuple[str, Hashes]], bool]:
        """Return the dump, a function that hashes the present state, and whether that function runs the user's code."""
        dump, parts = self._attributes.dump()
        digest = self._state.digest()
        if callable(digest):
            return dump, lambda: (hashed(encode(digest())), {}), True
        data, parts = (dump, parts) if digest is None else (encode(digest), None)
        return dump, lambda: (hashed(data), {} if parts is None else self._attributes.hashes(parts)), False

    async def _add_digest(self, index: int, compute: Callable[[], tuple[str, Hashes]]) -> None:
        try:
            digest, hashes = await self._runtime.run_aside(compute)
        except Exception as error:
            logger.exception("the digest has failed, so the members cannot compare their states")
            self._fail_save_point(index, error)
            return
        self.save_problem = ""
        self.digests = sorted((dict(self.digests) | {index: digest}).items())[-DIGESTS_MAX:]
        known = self.hashes | {digest: hashes}
        self.hashes = {one: known[one] for _, one in self.digests if known.get(one)}

    async def take_snapshot(self) -> SnapshotReader:
        if self.divergence:
            raise Diverged(self.divergence)
        return MemorySnapshot(*await self.latest_sound_state())

    async def latest_sound_state(self) -> tuple[Index, Term, bytes]:
        """Serialize the state, or read the saved one if it is in doubt or its dump fails, as a save point logs."""
        if not self.doubt:
            with suppress(Exception):
                return self._applied, self._term, self.dump()
        saved = await self._runtime.run_aside(self._read)
        if saved is None:
            raise RaftError("the state is in doubt or cannot be dumped, and it has never been saved")
        index, term, _, state = saved
        return index, term, state

    def dump(self) -> bytes:
        return self._with_sessions(encode(self._state.dump()))

    def _with_sessions(self, dump: bytes) -> bytes:
        """Serialize the roster and digests, the state's `dump`, the idempotency keys, and the sessions."""
        parts = [record(0, b"", json.dumps([self.context, self.digests]).encode()), record(0, b"", dump)]
        parts.append(record(0, b"", b"".join(self._keyed.values())))
        for node_id, session in self.sessions.items():
            outcomes = b"".join([record(sequence, b"", outcome) for sequence, outcome in session.outcomes.items()])
            parts.append(record(node_id, b"%d %d" % (session.number, session.floor), outcomes))
        # Earlier releases take the last record for the session of a member that does not exist, and so ignore it.
        tables = json.dumps({"hashes": self.hashes, "layout": self._attributes.layout()}).encode()
        extras = [record(0, b"", tables), *[record(1, key, details) for key, details in self._details.items()]]
        parts.append(record(NO_NODE, EXTRAS, b"".join(extras)))
        self.dump_bytes = sum(map(len, parts))
        return b"".join(parts)

    def restore(self, state: bytes) -> None:
        (_, _, tables), (_, _, dump), (_, _, keyed), *sessions = records(state)
        self.context, self.digests = json.loads(tables)
        self._keyed = OrderedDict({key: record(crc, key, outcome) for crc, key, outcome in records(keyed)})
        self._keyed_bytes = len(keyed)
        (_, _, extras), *details = records(sessions.pop()[2] if sessions and sessions[-1][1] == EXTRAS else NO_EXTRAS)
        self._details = OrderedDict({key: one for _, key, one in details})
        self._details_bytes = sum(map(len, self._details.values()))
        found: dict[str, Any] = json.loads(extras)
        self.hashes = found.get("hashes", {})
        self.doubt = ""
        self._attributes.restore(decode(dump), found.get("layout"))
        self.sessions = {}
        for node_id, numbers, outcomes in sessions:
            number, floor = map(int, numbers.split())
            self.sessions[node_id] = ProposerSession(
                number, floor, {sequence: one for sequence, _, one in records(outcomes)}
            )
        self._resolve_calls()

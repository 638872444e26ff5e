"""Proposes the commands of local callers in batches, and retries them until their results are known.

A log entry is the single byte SAVE_POINT, or a BATCH header followed by records. Each record has a sequence number, an
idempotency key and a command. machine.py uses the session and sequence number to detect duplicates (thesis 6.3).

A command that is bound to a term is never forwarded, and is appended only while this member leads in that term. If it
is committed, it therefore precedes the entries of all later terms.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from struct import Struct
from typing import Final, final

from raft.config import MIB
from raft.errors import NotLeader, RaftError, TooManyProposals
from raft.proposals import ProposalQueue
from raft.types import NodeId, Term

SAVE_POINT: Final = b"\x00"
COMMANDS: Final = b"\x01"
BATCH: Final = Struct("<cQQQ")  # COMMANDS, node ID, session, the lowest sequence number that a caller still waits for
_RECORD: Final = Struct("<QHI")  # a number, and the lengths of the key and of the data that follow

KEY_BYTES_MAX: Final = 256
COMMAND_BYTES_MAX: Final = 8 * MIB
WAITING_MAX: Final = 100_000
WAITING_BYTES_MAX: Final = 64 * MIB


def record(number: int, key: bytes, data: bytes) -> bytes:
    return _RECORD.pack(number, len(key), len(data)) + key + data


def records(data: bytes, offset: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
    while offset < len(data):
        number, key_size, size = _RECORD.unpack_from(data, offset)
        start = offset + _RECORD.size + key_size
        offset = start + size
        yield number, data[start - key_size : start], data[start:offset]


@dataclass(slots=True)
class PendingCommand:
    sequence: int
    data: bytes
    outcome: asyncio.Future[bytes | Exception | None]  # the encoded outcome, an exception, or None at the deadline
    term: Term | None  # the term to which the command is bound
    is_sent: bool = False


@final
class CommandOutbox(ProposalQueue):
    def __init__(self, node_id: NodeId, session: int) -> None:
        super().__init__()
        self.node_id = node_id
        self.session = session
        self.waiting: OrderedDict[int, PendingCommand] = OrderedDict()  # by sequence number
        self.leads: Callable[[Term], bool] = lambda term: False  # whether this member is the leader of a term now
        self._batch: list[int] = []  # the sequence numbers in the last entry of the latest `take`
        self._waiting_bytes = 0
        self._unsent: deque[int] = deque()
        self._sequence = 0
        self._oldest = 0  # the oldest waiting sequence number at the last call of `resend_overdue`

    def add(self, command: bytes, key: bytes, term: Term | None = None) -> PendingCommand:
        """Queue a command. The caller must `remove` it afterwards. Raises ValueError, TooManyProposals."""
        if len(command) - 1 > COMMAND_BYTES_MAX or len(key) > KEY_BYTES_MAX:  # one byte gives the command's type
            raise ValueError(f"a command may have {COMMAND_BYTES_MAX} bytes, and an idempotency key {KEY_BYTES_MAX}")
        if len(self.waiting) >= WAITING_MAX or self._waiting_bytes >= WAITING_BYTES_MAX:
            raise TooManyProposals(f"{len(self.waiting)} commands of {self._waiting_bytes} bytes are already waiting")
        self._sequence += 1
        data = record(self._sequence, key, command)
        outcome = asyncio.get_running_loop().create_future()
        call = self.waiting[self._sequence] = PendingCommand(self._sequence, data, outcome, term)
        self._waiting_bytes += len(data)
        self._unsent.append(call.sequence)
        return call

    def remove(self, call: PendingCommand) -> None:
        del self.waiting[call.sequence]
        self._waiting_bytes -= len(call.data)

    def resolve(self, sequence: int, outcome: bytes | Exception | None) -> None:
        call = self.waiting.get(sequence)
        if call is not None and not call.outcome.done():
            call.outcome.set_result(outcome)

    def refuse_bound(self, applied_term: Term) -> None:
        """Fail the bound commands that can no longer be applied, once an entry of `applied_term` has been."""
        for call in self.waiting.values():
            if call.term is not None and (call.term < applied_term if call.is_sent else not self.leads(call.term)):
                self.resolve(call.sequence, NotLeader(f"term {call.term} has ended, and the command was not applied"))

    def resend(self) -> None:
        self._unsent = deque(self.waiting)

    def resend_overdue(self) -> None:
        """Resend all commands if the oldest was already waiting at the previous call, since it may have been lost."""
        oldest = next(iter(self.waiting), 0)
        if oldest == self._oldest:
            self.resend()
        self._oldest = oldest

    @property
    def has_more(self) -> bool:
        return bool(self._unsent) or super().has_more

    def take(self, bytes_max: int, leading: bool) -> list[bytes]:
        entries = super().take(bytes_max, leading)
        self._batch = []
        if len(self):  # the queue is backed up, and adding resent commands would only make it longer
            return entries
        batch = []
        size = 0
        while self._unsent and size < bytes_max:
            call = self.waiting.get(self._unsent.popleft())
            if call and (call.term is None or self.leads(call.term)):
                call.is_sent = True
                self._batch.append(call.sequence)
                batch.append(call.data)
                size += len(call.data)
        if batch:
            entries.append(BATCH.pack(COMMANDS, self.node_id, self.session, next(iter(self.waiting))) + b"".join(batch))
        return entries

    def returned(self, data: list[bytes], error: RaftError) -> None:
        # The queue would forward our batch to the next leader, with its bound commands, so `take` must build it anew.
        super().returned(data[:-1] if self._batch else data, error)
        self._unsent.extendleft(reversed(self._batch))

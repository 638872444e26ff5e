"""Matches the operations of a replay with the records of earlier attempts, and tells whether the replay goes astray.

An operation's *identity* is a digest of its name and arguments. Its *key* is that digest and a number, which tells
equal operations apart. An operation claims the record that its own branch has made with the same call. Records of
workers that knew no branches are claimed in the order of their numbers.

A step without a record is *early* if it is called before the replay has come to all records. Either new code has added
it, or it takes the place of a recorded step and would repeat its effect. The difference is whether the replay still
claims the records that come next. The entry of an early step is marked as *inserted*.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.branches import Branch
from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.journal import EFFECTS, Journal, Kind
from kvstore.tasks.workflows.sites import Site


@dataclass(eq=False, slots=True)
class Operation:
    """One call of a step, a child, a wait, a value or a timer."""

    kind: str
    name: str
    identity: str
    branch: Branch
    call: int  # tells it from equal operations, whatever the order in which the branches run
    site: Site
    is_handling: bool = False  # it was called while an exception was being handled
    handled: str = ""  # that exception, if it is known
    key: str = ""
    wait_ms: int = 0  # of an `asyncio.sleep`
    source: bytes = b""  # a digest of the line of an `asyncio.sleep`
    record: int = 0  # the number of its first entry, if an earlier attempt has written that
    is_checked: bool = False  # the run's cancellation has let it begin
    is_matched: bool = False  # its key is final
    is_inserted: bool = False  # new code has run it before steps that were recorded earlier
    # If it has no record: the replay's position at the call, and the first record delivered after its own entry.
    after: int = 0
    before: float = inf

    @property
    def has_effect(self) -> bool:
        return self.kind in ("step", "child")


@final
class Replay:
    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.unclaimed: OrderedDict[str, JournalEntry] = OrderedDict()  # by key: the first entry of each record
        self.position = 0  # the newest record that the replay has passed
        self.delivered = journal.continued.number  # the newest entry that the replay has acted on
        self.is_unchecked = False  # a record or an addition has come since the last `verdict`
        self.guess: Callable[[Operation], str | None] = lambda _: None  # see `dry.Guesses`
        self.harmless: set[str] = set()  # the identities of the added steps that a dry run has found to replace none
        self.effects: dict[str, JournalEntry] = {}  # the unclaimed records of steps and children
        self._names: dict[str, int] = defaultdict(int)  # those of `effects`
        self._patches: dict[str, JournalEntry] = {}  # the unclaimed records of patches that were True
        self._additions: list[Operation] = []  # steps and children without a record, before unclaimed records
        self._open: list[Operation] = []  # the additions that have an entry, and no `before` yet
        self._taken = set(journal.discarded)  # the keys that are in use
        self._counts: dict[str, int] = defaultdict(int)
        self.expect_more()

    def expect_more(self) -> None:
        """Take over the records that the journal has loaded."""
        for entry in self._journal.expected:
            if entry.key not in self._taken:
                self.unclaimed[entry.key], self.is_unchecked = entry, True
                if entry.kind in EFFECTS:
                    self.effects[entry.key] = entry
                    self._names[entry.name] += _is_binding(entry)
                elif entry.kind == Kind.PATCH and entry.data == b"true":
                    self._patches[entry.key] = entry
        self._journal.expected.clear()

    def identity(self, *values: object) -> str:
        return digest(self._journal.continued.number, *values)

    def free_key(self, identity: str, branch: Branch | None = None) -> str:
        """Return the next key for this identity that is neither in use, nor recorded for another call."""
        while True:
            self._counts[identity] += 1
            key = f"{identity}.{self._counts[identity]}"
            owner = self._journal.owners.get(key)
            if key not in self._taken and (owner is None or self._is_successor(branch, owner, key)):
                return key

    def _is_successor(self, branch: Branch | None, owner: int, key: str) -> bool:
        """Whether new code has put the branch in the place of one whose record is not expected, and so not adopted."""
        if branch is None or key in self.unclaimed:
            return False
        first = self._journal.first.get(key, inf)
        resume = next((one.number for one in self._journal.resumes if one.number > first), inf)
        return self._journal.branches.get(branch.id, inf) >= resume and owner not in branch.branches.live_ids

    def begin(self, operation: Operation) -> None:
        """Give an operation its key."""
        key = self.guess(operation) or self._journal.keys.get(operation.call)
        if key is None or key in self._taken:
            key = self.free_key(operation.identity, operation.branch)
        self.claim(operation, key)
        operation.after = self.position

    def note_call(self, operation: Operation) -> None:
        """Note that a step or a child is about to be wanted."""
        is_early = self.is_early or (operation.is_handling and _last(self.unclaimed) > operation.after)
        if (
            not operation.record
            and (is_early or self._names[operation.name])
            and operation.identity not in self.harmless
        ):
            self._additions.append(operation)
            self.is_unchecked = True

    def claim(self, operation: Operation, key: str) -> None:
        if operation.key:  # the next equal operation needs this key, under which it may have run before a crash
            self._taken.discard(operation.key)
            identity, _, count = operation.key.rpartition(".")
            self._counts[identity] = min(self._counts[identity], int(count) - 1)
        self._taken.add(key)
        first = self._journal.first.get(key, 0)
        operation.key, operation.is_matched = key, bool(first)
        operation.record = first if first <= self._journal.loaded else 0
        if self._forget(key) and operation.kind != "timer":
            operation.branch.position = first

    def _forget(self, key: str) -> bool:
        if (entry := self.effects.pop(key, None)) is not None:
            self._names[entry.name] -= _is_binding(entry)
        self._patches.pop(key, None)
        return self.unclaimed.pop(key, None) is not None

    def retire_patch(self, name: str) -> None:
        for key in [key for key, entry in self._patches.items() if entry.name == name]:
            self._forget(key)

    def note_delivery(self, operation: Operation, entry: JournalEntry) -> None:
        operation.is_matched = True
        operation.is_inserted |= entry.is_inserted
        if not operation.is_inserted:
            self.delivered = max(self.delivered, entry.number)
            if operation.has_effect and entry.number > self._journal.loaded:
                operation.branch.position = max(operation.branch.position, entry.number)
            self.position = max(self.position, operation.record or (entry.number if operation.has_effect else 0))
        if operation.record and not operation.is_inserted:
            while self._open:
                self._open.pop().before = operation.record
        elif self.unclaimed:
            self._open.append(operation)

    @property
    def is_early(self) -> bool:
        """Whether earlier attempts have recorded a step or a child that the replay has not come to."""
        return _last(self.effects) > self.position

    @property
    def is_exhausted(self) -> bool:
        return _last(self.unclaimed) <= self.position

    @property
    def added(self) -> set[str]:
        """The identities of the steps and children without a record that were called before unclaimed records."""
        return {one.identity for one in self._additions if not one.record}

    def is_behind(self, branch: Branch, limit: float = inf) -> bool:
        """Whether earlier attempts have come further than this branch, before they wrote the entry `limit`."""
        last = next((one.number for one in reversed(self.unclaimed.values()) if one.number < limit), 0)
        return last > branch.position

    def verdict(self, *, is_complete: bool) -> Failure | None:
        """Return why the attempt must not go on, or None.

        is_complete: the replay will claim no further records. Otherwise, only the records that are next count.
        """
        if not self.unclaimed:
            return None
        following = next((one.number for one in self.unclaimed.values() if one.number > self.position), inf)
        for patch in self._patches.values():
            if is_complete or patch.number <= following:
                return Failure(
                    f"this worker's code does not know the patch {patch.name!r}", is_released=True, is_throttled=True
                )
        for operation in self._additions:
            expected = self.unclaimed if operation.is_handling and is_complete else self.effects
            for entry in () if operation.record else expected.values():
                # During a deploy, the older code does not come to the steps that the newer code has inserted.
                is_ahead = entry.number > operation.after
                is_displaced = is_complete and is_ahead and not entry.is_inserted and entry.number < operation.before
                is_same = entry.name == operation.name and entry.kind in EFFECTS
                is_repeated = is_same and (is_ahead or _is_binding(entry))
                if is_displaced or is_repeated:
                    return astray(operation, entry)
        return None


def _is_binding(entry: JournalEntry) -> bool:
    """Whether a replay that skips the record must not call its step. Older workers have left such records."""
    return bool(entry.call) and not entry.is_inserted


def _last(records: dict[str, JournalEntry]) -> int:
    return next(reversed(records.values())).number if records else 0


def describe(entry: JournalEntry) -> str:
    kind = "step" if entry.kind == Kind.RETRY else Kind.Kind.Name(entry.kind).lower()
    return f"the {kind} {entry.name}".rstrip()


def astray(operation: Operation, entry: JournalEntry) -> Failure:
    how = " with other arguments" if entry.name == operation.name else ""
    why = f" to handle {operation.handled:.200}" if operation.handled else ""
    problem = (
        f"the replay went astray at {operation.site.line}: it calls the {operation.kind} {operation.name}{why}, "
        f"but entry {entry.number} of the journal is {describe(entry)}{how}. "
        "Make the function deterministic, or guard the change with patched(), and then resume the run"
    )
    return Failure(problem, is_final=True)

"""Finds the journal records of the calls that new code has moved to another *branch*, an asyncio task of the run.

A replayed call *claims* its *record*, the first entry that an earlier attempt wrote for it. It looks for that record
in its own branch, which fails after a change like this:

    old code                        new code
    await step(a); await step(b)    await gather(step(a), step(b))

So when the replay comes to an unclaimed record, a waiting call with the same *identity* (kind, name and arguments)
*adopts* it. Timers need more care, because all sleeps of asyncio share one identity, and so do all its timeouts.

An *unnamed sleep* has no `name` argument, and is recognised by its duration. The replay's `cursor` is the number of
the newest delivered entry, and its `last_record` is that of the first entry of the newest replayed call.
"""

from collections import defaultdict
from math import inf
from typing import NamedTuple, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.deliveries import RequestSet, discard
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import identity_of
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.lenient.branches import LenientBranches
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.records import has_branch_id
from kvstore.tasks.workflows.lenient.replay import LenientReplay


class Match(NamedTuple):
    request: EntryRequest
    record: JournalEntry


@final
class Adoption:
    """The requests of the waiting calls that have found no record."""

    def __init__(self, journal: Journal, replay: LenientReplay, branches: LenientBranches) -> None:
        self._journal = journal
        self._replay = replay
        self._branches = branches
        self._requests: dict[str, RequestSet] = defaultdict(dict)  # by identity

    def add(self, request: EntryRequest) -> None:
        operation = operation_of(request)
        if not operation.has_entry and self._replay.unclaimed:
            self._requests[operation.identity][request] = None  # the dictionary serves as an ordered set

    def remove(self, request: EntryRequest) -> None:
        discard(self._requests, operation_of(request).identity, request)

    @property
    def has_requests(self) -> bool:
        return bool(self._requests)

    def candidates(self) -> list[EntryRequest]:
        """Return the requests that might still adopt a record."""
        return [request for requests in self._requests.values() for request in requests if _is_unstarted(request)]

    @property
    def limit(self) -> float:
        """The highest entry number that may be adopted now.

        The records after a CANCELLING entry belong to the cleanup of a cancelled run. They are out of reach until
        the replay has come to that entry, and has raised `Cancelled` too.
        """
        cancelling_at = self._journal.index.cancelling_at
        is_cancellation_ahead = cancelling_at != 0 and not self._branches.is_cancelled
        return cancelling_at if is_cancellation_ahead else inf

    def has_match_ahead(self, operation: LenientOperation) -> bool:
        """Whether the replay has yet to come to a record that the operation might adopt."""
        for key, record in self._replay.unclaimed.items():
            has_same_identity = key.startswith(operation.identity)  # a key has the form IDENTITY.SUFFIX
            if not has_same_identity or record.number <= self._replay.position.cursor:
                continue
            if _is_for_later_sleep(record, operation):
                continue
            if operation.kind != "timer":
                return True
            # A timer on the same line may adopt the record once that is next, even with another duration.
            if operation.wait_ms == record.wait_ms or operation.matches_timer_record(record):
                return True
        return False

    def first_match(self, up_to: float) -> Match | None:
        """Return the oldest unclaimed record, up to this entry number, that a waiting call can adopt."""
        up_to = min(up_to, self.limit)
        next_record = self._next_record()
        for record in self._replay.unclaimed.values():
            if record.number > up_to:
                break
            request = self._find_adopter(record, is_next=record is next_record)
            if request is not None:
                return Match(request, record)
        return None

    def _next_record(self) -> JournalEntry | None:
        """Return the unclaimed record that directly follows the last replayed call."""
        last_replayed = self._replay.position.last_record
        for record in self._replay.unclaimed.values():
            if record.number == last_replayed:
                return None
            if record.number > last_replayed:
                return record
        return None

    def _find_adopter(self, record: JournalEntry, *, is_next: bool) -> EntryRequest | None:
        """Return the best request for the record.

        A timer that only has the same line of code, like `asyncio.sleep(random())`, is a *weak* match. It can adopt
        only the very next record.
        """
        exact = []
        weak = []
        for request in filter(_is_unstarted, self._requests.get(identity_of(record), ())):
            operation = operation_of(request)
            if _is_exact_match(record, operation):
                exact.append(request)
            elif is_next and operation.matches_timer_record(record):
                weak.append(request)
        return self._best_of(exact, weak, record.branch)

    def _best_of(self, exact: list[EntryRequest], weak: list[EntryRequest], owner_id: int) -> EntryRequest | None:
        """Prefer a request from the branch that wrote the record, and then an exact match."""
        for request in (*exact, *weak):
            if operation_of(request).branch.id == owner_id:
                return request
        if exact:
            return exact[0]
        may_owner_still_claim = owner_id in self._branches.live_ids
        if weak and not may_owner_still_claim:
            return weak[0]
        return None


def _is_exact_match(record: JournalEntry, operation: LenientOperation) -> bool:
    """Whether a record with the operation's identity fits it. A timer must be a sleep of the same duration."""
    if _is_for_later_sleep(record, operation):
        return False
    if operation.kind != "timer":
        return True
    return operation.is_unnamed_sleep and operation.wait_ms == record.wait_ms


def _is_for_later_sleep(record: JournalEntry, operation: LenientOperation) -> bool:
    """Whether a record with the operation's identity belongs to a later sleep of the same branch, as in a loop.

    A sleep claims its record directly if both are in one branch. So a record left over there is another sleep's.
    """
    if not operation.is_unnamed_sleep or not has_branch_id(record):
        return False
    return record.branch == operation.branch.id


def _is_unstarted(request: EntryRequest) -> bool:
    return request.task is None and not request.done()

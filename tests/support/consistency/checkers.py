"""Consistency checkers: pure functions from a client History and the Truth to a list of violations.

The Truth is the changes of each revision, as kvstore.v1.History reports them after the run. The first two checkers
examine the same operations under opposite assumptions:

    check_revisions     Trusts the revisions in the response headers as the order. Each write must be the revision that
                        it reports, and each read the state at its revision. The order must agree with real time, and
                        no write may be duplicated or appear without a request.
    check_linearizable  Ignores the headers, and searches for an order that explains all responses for each key. This
                        is Lowe's just-in-time linearization: it steps from return to return with a set of
                        configurations, each a state plus the pending operations that have taken effect.
    check_watches       Each stream must deliver exactly the Truth from its start on, with each revision in one piece.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from kvstore.pb import kv_pb2
from tests.support.consistency.history import HIGH, LOW, History, KeyState, Operation, Outcome, WatchSession

CONFIGURATIONS_MAX = 200_000


class Undecided(Exception):
    """Raised when the search for a linearization becomes too large. This must never count as a pass."""


class Truth:
    """The states of all keys at all revisions, replayed from the changes."""

    def __init__(self, events: Iterable[kv_pb2.Event]) -> None:
        """`events` are the changes of all keys since the first revision, oldest first."""
        self.complaints: list[str] = []
        self.compact_revision = 0  # the compact revision at the end of the run, if the caller sets it
        self.events: dict[int, list[kv_pb2.Event]] = defaultdict(list)
        self.wrote: dict[int, dict[bytes, bytes | None]] = defaultdict(dict)
        self._states: dict[bytes, tuple[list[int], list[KeyState | None]]] = {}
        # For each key, the raw KeyValue of each of its states in `_states`.
        self._kvs: dict[bytes, list[kv_pb2.KeyValue | None]] = defaultdict(list)
        for event in events:
            self._add(event)
        self.last = max(self.wrote, default=1)
        missing = [revision for revision in range(2, self.last) if revision not in self.wrote]
        if missing:
            self.complaints.append(f"revisions without a change: {missing[:5]}")

    def _add(self, event: kv_pb2.Event) -> None:
        key = event.kv.key
        revision = event.kv.mod_revision
        deleted = event.type == kv_pb2.Event.DELETE
        revisions, states = self._states.setdefault(key, ([], []))
        before = states[-1] if states else None
        if revisions and revision <= revisions[-1]:
            self.complaints.append(f"{key!r} changes at {revision} after {revisions[-1]}")
        state = None
        if not deleted:
            created, version = (before.create_revision, before.version) if before else (revision, 0)
            state = KeyState(event.kv.value, created, revision, version + 1)
            if state != KeyState.of(event.kv):
                self.complaints.append(f"{key!r} at {revision} is {KeyState.of(event.kv)}, replayed {state}")
        elif before is None:
            self.complaints.append(f"{key!r} is deleted at {revision}, where it is not")
        revisions.append(revision)
        states.append(state)
        self._kvs[key].append(None if deleted else event.kv)
        self.events[revision].append(event)
        self.wrote[revision][key] = None if deleted else event.kv.value

    def at(self, key: bytes, revision: int) -> KeyState | None:
        revisions, states = self._states.get(key, ([], []))
        number = bisect_right(revisions, revision)
        return states[number - 1] if number else None

    @property
    def last_revision(self) -> int:
        return self.last

    def events_of(self, revision: int) -> list[kv_pb2.Event]:
        return self.events.get(revision, [])

    def key_at(self, key: bytes, revision: int) -> kv_pb2.KeyValue | None:
        number = bisect_right(self.revisions_of(key), revision)
        return self._kvs[key][number - 1] if number else None

    def revisions_of(self, key: bytes) -> list[int]:
        """Return the revisions that changed the key."""
        return self._states.get(key, ([], []))[0]

    def present(self, low: bytes, high: bytes, revision: int) -> set[bytes]:
        return {key for key in self._states if low <= key < high and self.at(key, revision) is not None}


# The checker that trusts revisions


def check_revisions(history: History, truth: Truth) -> list[str]:
    complaints = list(truth.complaints)
    done = [one for one in history.operations if one.outcome is Outcome.OK]
    answers = _Answers(done)
    for operation in done:
        complaints += _content(operation, truth)
        newest = 0 if operation.stale else answers.newest_before(operation.invoked)
        # An operation must report at least the highest revision that was returned before it began. A write must report
        # a higher revision.
        if operation.revision < newest or (operation.wrote and operation.revision == newest):
            complaints.append(f"revision {newest} was answered before this began: {operation}")
    return complaints + _acknowledged_once(done) + _origins(history.operations, truth, answers)


class _Answers:
    """Looks up the highest revision that any client had received before a given time."""

    def __init__(self, done: list[Operation]) -> None:
        self._times: list[float] = []
        self._revisions: list[int] = []
        for operation in sorted(done, key=lambda one: one.returned):
            self._times.append(operation.returned)
            self._revisions.append(max(operation.revision, self._revisions[-1] if self._revisions else 0))

    def newest_before(self, time: float) -> int:
        number = bisect_left(self._times, time)
        return self._revisions[number - 1] if number else 0


def _content(operation: Operation, truth: Truth) -> list[str]:
    """Check an operation against the truth.

    A write must match the changes of its revision, and must have seen the state before that revision. A read must have
    seen the state at its revision.
    """
    revision = operation.revision
    if revision > truth.last:
        return [f"from a revision that is not there: {operation}"]
    if operation.wrote and truth.wrote.get(revision) != operation.wrote:
        return [f"acknowledged, but revision {revision} is {truth.wrote.get(revision)}: {operation}"]
    before = revision - 1 if operation.wrote else revision
    complaints = [
        f"saw {key!r} as {state}, at {before} it was {truth.at(key, before)}: {operation}"
        for key, state in operation.saw.items()
        if state != truth.at(key, before)
    ]
    if operation.whole is not None:
        there = truth.present(*operation.whole, before)
        if there != {key for key, state in operation.saw.items() if state is not None}:
            complaints.append(f"a range of other keys than {there}: {operation}")
    return complaints


def _acknowledged_once(done: list[Operation]) -> list[str]:
    given = Counter(one.revision for one in done if one.wrote)
    return [f"revision {revision} was given to {count} writes" for revision, count in given.items() if count > 1]


def _origins(operations: list[Operation], truth: Truth, answers: _Answers) -> list[str]:
    """Check the revisions that no client saw acknowledged.

    Each must come from a write with an unknown outcome, and no such write may be applied twice.
    """
    complaints = []
    acknowledged = {one.revision for one in operations if one.outcome is Outcome.OK and one.wrote}
    by_value = {value: one for one in operations for value in one.wrote.values() if value is not None}
    maybe_deleted = Counter(
        key for one in operations if one.outcome is Outcome.UNKNOWN and one.kind == "delete" for key in one.wrote
    )
    used: set[int] = set()
    for revision, wrote in truth.wrote.items():
        if revision in acknowledged:
            continue  # _content checks acknowledged writes
        key, value = next(iter(wrote.items()))
        if not LOW <= key < HIGH:
            continue  # not a key of the workload
        if value is None:
            maybe_deleted[key] -= 1
            if maybe_deleted[key] < 0:
                complaints.append(f"nobody can have deleted {key!r} at {revision}")
            continue
        origin = by_value.get(value)
        if origin is None or origin.outcome is not Outcome.UNKNOWN or origin.wrote != wrote:
            complaints.append(f"revision {revision} is {wrote}, which cannot come from {origin}")
            continue
        if id(origin) in used:
            complaints.append(f"done twice, again at {revision}: {origin}")
        used.add(id(origin))
        if revision <= answers.newest_before(origin.invoked):
            complaints.append(f"done at {revision}, before it began: {origin}")
        if any(_value(state) != _value(truth.at(seen, revision - 1)) for seen, state in origin.saw.items()):
            complaints.append(f"done at {revision} although the comparison fails: {origin}")
    return complaints


def _value(state: KeyState | None) -> bytes | None:
    return None if state is None else state.value


# The checker that searches for a linearization


@dataclass(frozen=True, slots=True, eq=False)
class _Step:
    """The effect of one operation on one key. It has only values, no revisions."""

    invoked: float
    # None if the outcome is unknown: the step may take effect any time after `invoked`, or never.
    returned: float | None
    compares: bool  # if True, the step takes effect only if the key's value is `saw`
    saw: bytes | None
    writes: bool
    wrote: bytes | None
    operation: Operation

    def fits(self, state: bytes | None) -> bool:
        return not self.compares or state == self.saw

    def after(self, state: bytes | None) -> bytes | None:
        return self.wrote if self.writes else state


def check_linearizable(history: History) -> list[str]:
    """Check each key separately. An operation on several keys counts as one on each key. Raises Undecided."""
    complaints = []
    for key, steps in sorted(_steps(history.operations).items()):
        stuck = _search(steps)
        if stuck is not None:
            complaints.append(f"{key!r}: no order of operations explains {stuck}")
    return complaints


def _steps(operations: list[Operation]) -> dict[bytes, list[_Step]]:
    """Return the steps of each key, in order of invocation.

    A write with an unknown outcome is omitted if no operation saw its value, since it cannot explain any response.
    """
    seen = {state.value for one in operations for state in one.saw.values() if state is not None}
    steps: dict[bytes, list[_Step]] = defaultdict(list)
    for one in sorted(operations, key=lambda one: one.invoked):
        if one.stale or one.outcome is Outcome.FAILED:
            continue
        unknown = one.outcome is Outcome.UNKNOWN
        for key in one.saw.keys() | one.wrote.keys():
            wrote = one.wrote.get(key)
            if unknown and wrote is not None and wrote not in seen:
                continue
            returned = None if unknown else one.returned
            saw = _value(one.saw.get(key))
            steps[key].append(_Step(one.invoked, returned, key in one.saw, saw, key in one.wrote, wrote, one))
    return steps


_Configuration = tuple[bytes | None, frozenset[_Step]]  # a key's value, and the pending steps that have taken effect


def _search(steps: list[_Step]) -> Operation | None:
    """Search for a linearization. Return None if one exists, or else the first operation that no order can explain."""
    calls = [(step.invoked, 0, step) for step in steps]
    returns = [(step.returned, 1, step) for step in steps if step.returned is not None]
    pending: list[_Step] = []
    configurations: set[_Configuration] = {(None, frozenset())}
    for _, is_return, step in sorted(calls + returns, key=lambda event: event[:2]):
        if not is_return:
            pending.append(step)
            continue
        reached = _until(step, pending, configurations)
        configurations = {(state, effective - {step}) for state, effective in reached}
        pending.remove(step)
        if not configurations:
            return step.operation
    return None


def _until(target: _Step, pending: list[_Step], configurations: set[_Configuration]) -> set[_Configuration]:
    """Return all configurations that are reachable from the given ones and in which `target` has taken effect."""
    reached: set[_Configuration] = set()
    known = set(configurations)
    waiting = list(configurations)
    while waiting:
        state, effective = waiting.pop()
        if target in effective:
            reached.add((state, effective))
            continue
        for step in _candidates(pending, effective):
            if step.fits(state):
                after = (step.after(state), effective | {step})
                if after not in known:
                    known.add(after)
                    waiting.append(after)
        if len(known) > CONFIGURATIONS_MAX:
            raise Undecided(f"more than {CONFIGURATIONS_MAX} configurations at {target.operation}")
    return reached


def _candidates(pending: list[_Step], effective: frozenset[_Step]) -> Iterable[_Step]:
    """Yield the pending steps that may take effect next.

    Of several deletes with an unknown outcome, only the earliest is yielded. It can take effect at any time at which a
    later delete can.
    """
    deleting = False
    for step in pending:
        if step in effective:
            continue
        if step.returned is None and step.wrote is None:
            if deleting:
                continue
            deleting = True
        yield step


# Watches


def check_watches(history: History, truth: Truth) -> list[str]:
    return [
        complaint for session in history.watches for complaint in _check_watch(session, truth, history.compact_revision)
    ]


def _check_watch(session: WatchSession, truth: Truth, compacted: int) -> list[str]:
    """Check that a watch delivered exactly the true events from its start revision on, never splitting a revision.

    A response without events is a progress notification: all events up to its revision must have been delivered.
    """
    who = f"a watch on {session.member} from {session.start_revision}"
    complaints = []
    told = session.start_revision - 1
    for response in session.responses:
        if not response.events:
            if missed := _expected(session, truth, told + 1, response.revision):
                complaints.append(f"{who}: progress {response.revision} after {told}, {len(missed)} events not told")
            told = max(told, response.revision)
            continue
        first = response.events[0].kv.mod_revision
        last = response.events[-1].kv.mod_revision
        if first <= told:
            complaints.append(f"{who}: {first} after {told}")
        if response.revision < last:
            complaints.append(f"{who}: a header of {response.revision} over an event of {last}")
        expected = _expected(session, truth, told + 1, last)
        if not _same(response.events, expected, truth, compacted):
            complaints.append(f"{who}: {_brief(response.events)} after {told}, the truth is {_brief(expected)}")
        told = max(told, last)
    if session.compact_revision and not told + 1 < session.compact_revision <= compacted:
        complaints.append(f"{who}: ended at {told} by compaction {session.compact_revision}, asked for: {compacted}")
    return complaints


def _same(told: list[kv_pb2.Event], expected: list[kv_pb2.Event], truth: Truth, compacted: int) -> bool:
    """Return whether the delivered events are the expected ones. A prev_kv may be missing only if it was compacted."""
    return len(told) == len(expected) and all(
        one == _with_previous(other, truth)
        or (not one.HasField("prev_kv") and one == other and other.kv.mod_revision <= compacted)
        for one, other in zip(told, expected, strict=True)
    )


def _expected(session: WatchSession, truth: Truth, first: int, last: int) -> list[kv_pb2.Event]:
    return [
        kv_pb2.Event(type=event.type, kv=event.kv)  # drops the TTL fields, which only the history has
        for revision in range(first, last + 1)
        for event in truth.events.get(revision, ())
        if session.low <= event.kv.key < session.high
    ]


def _with_previous(event: kv_pb2.Event, truth: Truth) -> kv_pb2.Event:
    state = truth.at(event.kv.key, event.kv.mod_revision - 1)
    copy = kv_pb2.Event()
    copy.CopyFrom(event)
    copy.ClearField("prev_kv")
    if state is not None:
        copy.prev_kv.CopyFrom(
            kv_pb2.KeyValue(
                key=event.kv.key,
                value=state.value,
                create_revision=state.create_revision,
                mod_revision=state.mod_revision,
                version=state.version,
            )
        )
    return copy


def _brief(events: list[kv_pb2.Event]) -> str:
    return " ".join(f"{event.kv.mod_revision}:{event.kv.key.decode()}" for event in events[:20])

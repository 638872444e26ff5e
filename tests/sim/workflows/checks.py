"""The records of a simulation of workflows, and the checks.

While the simulation runs:
- No attempt appends an entry after a later attempt of its run has been assigned.
- No sleep, timeout or backoff ends early, measured by the true time.
- A step has the same idempotency key in each call, and no attempt ends with an unexpected error.

At the end:
- Each run has the result that its script demands, which includes each acknowledged signal once and in order.
- Each step has written to the store exactly once.
- A cancelled run has compensated once, for exactly the steps that have written. Its children have finished.
"""

import json
from collections import Counter, defaultdict
from typing import Final, final

from kvstore.mvcc.store import MvccStore
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.state.tasks.reads import list_tasks, read_status
from kvstore.tasks.attempt.outcome import STOPPED, Outcome, Success
from raft.testing.loop import MILLISECOND, SECOND
from tests.sim.member.world import World
from tests.sim.workflows.scripts import Script

COUNTERS: Final = "count/"  # followed by the label of a step
UNDONE: Final = "undone/"  # followed by a run's id: the labels of the steps that the run has compensated
SHARED: Final = "shared"  # the labels of the steps that have raced for this key
ROUNDING: Final = 2 * MILLISECOND  # a journal has its times in milliseconds

MARKS: Final = {
    "leader_killed": "the leader was killed",
    "snapshot_installed": "a member got the journals in a snapshot",
    "stale_checkpoint": "an attempt sent a checkpoint after it had been replaced",
    "repeated_checkpoint": "a checkpoint was sent again after it had been applied",
    "step_called_again": "a step's function was called more than once",
    "step_conflicted": "a step lost the race for a key",
    "woken_while_suspending": "an entry arrived between a run's last read and its suspension",
    "wait_timed_out": "a signal came later than the timeout",
    "continued": "a run continued as new",
    "resumed": "a failed run was resumed",
    "compensated": "a cancelled run ran its compensation",
    "child_cancelled": "a cancellation reached a child",
}


@final
class Records:
    def __init__(self, world: World) -> None:
        self.world = world
        self.repaired: set[str] = set()  # the runs whose broken steps no longer fail
        self._open: dict[str, None] = {}  # the tasks that are known to exist, and not known to have finished
        self._tokens: dict[str, list[int]] = defaultdict(list)  # by task: the fencing tokens that workers have received
        self._writers: dict[str, dict[int, int]] = defaultdict(dict)  # by run and entry: the token that appended it
        self._timers: dict[str, int] = {}  # by label: the true time at which a run first came to the timer
        self._idempotency_keys: dict[str, str] = {}  # by the step's label

    def mark(self, name: str) -> None:
        assert name in MARKS, f"no such mark: {name}"
        self.world.marks[name] += 1

    # While the simulation runs

    def started(self, id_: str) -> None:
        self._open[id_] = None

    def assigned(self, worker: str, attempt: pb.TaskAttempt) -> bool:
        """Record an attempt. Returns False if it is known, because a new stream repeats the worker's attempts."""
        id_ = attempt.task.id
        if attempt.token in self._tokens[id_]:
            return False
        self._tokens[id_].append(attempt.token)
        self.world.note("attempt", f"{id_} token {attempt.token}", member=worker)
        return True

    def is_replaced(self, id_: str, token: int) -> bool:
        return token < max(self._tokens[id_])

    def checkpointed(
        self, request: pb.TaskCompleteRequest, response: pb.TaskCompleteResponse, *, was_replaced: bool
    ) -> None:
        """`was_replaced` says whether a later attempt had been assigned when the request was sent."""
        id_ = request.id
        token = request.token
        entry = request.checkpoint.entry
        if response.repeated:
            self.mark("repeated_checkpoint")
        elif not response.completed:
            self.mark("step_conflicted")
        if not response.number:
            return
        kind = pb.JournalEntry.Kind.Name(entry.kind).lower()
        self.world.note("checkpoint", f"{id_} token {token}: entry {response.number}, {kind} {entry.key[:8]}")
        writers = self._writers[id_]
        writers[response.number] = token
        in_order = [writers[number] for number in sorted(writers)]
        if was_replaced or in_order != sorted(in_order):
            self.world.complain(f"a replaced attempt has written to {id_}: entry {response.number} has token {token}")

    def attempt_ended(self, worker: str, attempt: pb.TaskAttempt, outcome: Outcome) -> None:
        if isinstance(outcome, Success):
            how = "returns"
        elif outcome.suspension is not None:
            how = f"suspends after entry {outcome.suspension.seen}: {outcome.suspension.reason}"
        elif outcome == STOPPED or outcome.is_cancelled or "NonRetryable: broken" in outcome.error:
            how = "stops"
        else:
            how = "fails"
            self.world.complain(f"an attempt of {attempt.task.id} has failed:\n{outcome.error}")
        self.world.note("attempt", f"{attempt.task.id} token {attempt.token} {how}", member=worker)

    def step_called(self, label: str, idempotency_key: str) -> None:
        if label in self._idempotency_keys:
            self.mark("step_called_again")
        if self._idempotency_keys.setdefault(label, idempotency_key) != idempotency_key:
            self.world.complain(f"the step {label} has had two idempotency keys")

    def timer_set(self, label: str) -> None:
        self._timers.setdefault(label, self.world.loop.now)

    def timer_fired(self, label: str, seconds: float) -> None:
        passed = self.world.loop.now - self._timers[label]
        if passed + ROUNDING < seconds * SECOND:
            self.world.complain(f"the timer {label} of {seconds} s has fired after {passed / SECOND:.3f} s")

    # The state of the member that has applied the most

    def _store(self) -> MvccStore | None:
        stores = [member.server.store for member in self.world.members if member.server and member.serves]
        return max(stores, key=lambda store: store.applied_index, default=None)

    def _status(self, id_: str) -> pb.TaskStatus:
        store = self._store()
        return (store and read_status(store, id_)) or pb.TaskStatus()

    def _value(self, key: str) -> str:
        store = self._store()
        assert store is not None
        return KeyValue.FromString(store.get_latest(key.encode()) or b"").value.decode()

    def _children(self) -> list[pb.TaskStatus]:
        store = self._store()
        return [] if store is None else list_tasks(store, "", 100_000, "child")

    def state(self, id_: str) -> int:
        return self._status(id_).state

    def unfinished(self) -> list[str]:
        """Describe the runs that have not finished, or else the children that have not."""
        found = {id_: self._status(id_) for id_ in self._open}
        self._open = {id_: None for id_, status in found.items() if status.state not in (pb.DONE, pb.CANCELLED)}
        found = found if self._open else {status.task.id: status for status in self._children()}
        return [
            f"{id_} is {pb.TaskState.Name(status.state).lower()} ({status.progress or status.error})"
            for id_, status in found.items()
            if status.state not in (pb.DONE, pb.CANCELLED)
        ]

    # At the end

    def check_outcomes(self, scripts: list[Script]) -> None:
        raced: Counter[str] = Counter()
        for script in scripts:
            written = +Counter({label: int(self._value(COUNTERS + label) or 0) for label in script.writes()})
            if twice := [label for label, times in written.items() if times > 1]:
                self.world.complain(f"steps have written more than once: {twice}")
            elif script.is_cancelled:
                self._check_cancelled(script, written)
            else:
                self._check_completed(script, written)
            shared = [f"{script.id}/{at}" for at, operation in enumerate(script.operations) if operation == "shared"]
            raced.update([label for label in shared if written[label]])
        if (found := Counter(self._value(SHARED).split())) != raced:
            self.world.complain(f"the shared key lacks {list(raced - found)}, and has {list(found - raced)} too many")
        for child in self._children():
            if child.state == pb.CANCELLED:
                self.mark("child_cancelled")

    def _check_completed(self, script: Script, written: Counter[str]) -> None:
        status = self._status(script.id)
        if status.state != pb.DONE or json.loads(status.result) != script.result():
            self.world.complain(f"{script.id} has the result {status.result!r}, not {script.result()}")
        elif missing := list(script.writes() - written):
            self.world.complain(f"steps have not written: {missing}")
        else:
            self.world.runs += 1

    def _check_cancelled(self, script: Script, written: Counter[str]) -> None:
        id_ = script.id
        times = int(self._value(f"{COUNTERS}{id_}/compensated") or 0)
        # A child may have written although the cancellation came before its result.
        steps = {label for label in written if not label.endswith("/child")}
        undone = {label for label in self._value(UNDONE + id_).split() if not label.endswith("/child")}
        if self.state(id_) != pb.CANCELLED:
            self.world.complain(f"{id_} was cancelled, but is {self._status(id_)}")
        elif times > 1 or steps != undone:
            self.world.complain(f"{id_} has compensated {times} times, for {sorted(undone)} of {sorted(steps)}")
        elif times:
            self.mark("compensated")

"""A run of a strict workflow.

When the turn of the CANCEL entry comes, the function's task is cancelled, and asyncio does the rest. Before each
delivery, the replay is compared with the journal (differences.py). Actions start only when nothing is left to deliver,
so a replay that differs has no effect.

For that comparison, each entry has a *stamp* with a *fingerprint*, a hash of the run's state. *Lenient* code, a version
of the workflow without `strict=True`, writes no fingerprints, so its part of the past is *unverified*. Infinity as an
entry's number means no entry.
"""

from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any, Final, final

from kvstore.pb.tasks_pb2 import JournalEntry, Suspension
from kvstore.tasks.workflows.branches import is_handling_error
from kvstore.tasks.workflows.deliveries import ALL_EVENTS, EntryRequest
from kvstore.tasks.workflows.entries import NOTE, STRICT_STAMP, Kind
from kvstore.tasks.workflows.errors import UNDECIDED, RunStopped
from kvstore.tasks.workflows.replay import Operation
from kvstore.tasks.workflows.run import SPIN_SECONDS, Run, Starter, Verdict
from kvstore.tasks.workflows.strict.deliveries import StrictDeliveries
from kvstore.tasks.workflows.strict.differences import Differences
from kvstore.tasks.workflows.strict.replay import NO_FINGERPRINT, Stamp, StrictReplay

STRAGGLER_SECONDS: Final = 10.0  # how long a replay waits for a branch that polls, or that awaits a foreign thread


@final
class StrictRun(Run):
    replay: StrictReplay
    deliveries: StrictDeliveries

    def _set_up(self) -> None:
        """Create the parts of this mode. The constructor of `Run` calls this."""
        self.replay = StrictReplay(self.journal)
        self.deliveries = StrictDeliveries(self.journal, self.replay)
        self._differences = Differences(self.journal, self.replay, self.deliveries, self.loop.branches)
        self._stamp = Stamp()  # the run's state at the last moment at which nothing was left to deliver
        self._starting_children: list[EntryRequest] = []
        self._is_cancelling_children = False
        # Whether the replay has waited for exactly one recorded call at each point of the unverified past.
        self._is_past_sequential = True

    def _expect_more(self) -> None:
        self._stamp = Stamp()  # another worker may have advanced the run since the last stamp was taken
        super()._expect_more()

    def release(self) -> None:
        super().release()
        del self._differences

    @classmethod
    async def check(cls, start: Starter) -> Verdict:
        run = await start()
        assert isinstance(run, StrictRun)
        try:
            await run._deliver_all()
        except RunStopped as stopped:
            if stopped.failure is not UNDECIDED:
                return Verdict.of(stopped.failure)
            if run.replay.is_in_past or run.replay.unverified_until:
                return Verdict("undecided", "the function does I/O outside a step")
        finally:
            await run.close()
        if run.replay.unverified_until and not run._do_records_prove_past():
            reason = "it would go on, but its past has no fingerprint; that is safe if no call has changed"
            return Verdict("undecided", reason)
        return Verdict("ok")

    # Comparing the replay with the journal

    def entry(self, operation: Operation, kind: "JournalEntry.Kind.ValueType", **fields: Any) -> JournalEntry:
        entry = super().entry(operation, kind, **fields)
        stamp = self._stamp._replace(
            called_after=operation.called_after, is_handling_error=int(operation.is_handling_error)
        )
        entry.numbers.extend([STRICT_STAMP, *stamp])
        return entry

    async def patched(self, name: str, *, retired: bool) -> bool:
        """Return the recorded answer. Without one, a patch is False in the run's past, and else is recorded as True.

        A retired patch is always True. This never blocks, so that adding or removing the call cannot change the order
        of the branches.
        """
        operation = self.operation("patch", name, name)
        if operation.has_record:
            record = self.journal.undelivered[operation.key].popleft()
            return record.data != b"false" or retired
        if self.replay.is_in_past:
            return retired

        operation.is_handling_error = is_handling_error()
        answer = b'"retired"' if retired else b"true"  # during a deploy, workers with older code need the record
        self.loop.on_host(partial(self._write_patch, self.entry(operation, Kind.PATCH, data=answer)))
        return True

    async def _write_patch(self, entry: JournalEntry) -> None:
        if self.is_closed or self.journal.store.is_dry:
            return
        try:
            await self.journal.write(entry)
        except Exception as error:
            self.stop(error)

    async def _deliver_next(self) -> bool:
        number = self._next_number()
        if self._differences.compare_before(number) is not None:
            number = await self._await_stragglers()
        if self.replay.is_in_unverified_past and not self._waits_for_one_record():
            self._is_past_sequential = False

        if number == inf:  # all branches are blocked, so this is the state that the next entries record
            fingerprint = self.deliveries.fingerprint if self.is_repeatable else NO_FINGERPRINT
            self._stamp = Stamp(self.journal.last_number, fingerprint)
            return False
        if number == self._pending_cancel_number:
            self._cancel()
        else:
            self._deliver()
        return True

    def _next_number(self) -> float:
        # Once the function has ended, its remaining branches must not consume signals.
        events_blocked_from = ALL_EVENTS if self.root.done() else inf
        return min(self.deliveries.select_next(events_blocked_from), self._pending_cancel_number)

    async def _await_stragglers(self) -> float:
        """Give branches that poll or await a thread time to catch up with the journal.

        Returns the next entry's number once the replay agrees with the journal. Raises `RunStopped` if it does not.
        """
        deadline = self.loop.host.time() + STRAGGLER_SECONDS
        while True:
            number = self._next_number()
            failure = self._differences.compare_before(number)
            if failure is None:
                return number
            if not self._may_wake_without_entry or self.loop.host.time() > deadline:
                raise RunStopped(failure)
            await self._wait_for_change(SPIN_SECONDS)
            await self._run_branches()

    def _waits_for_one_record(self) -> bool:
        if len(self.deliveries.requests) != 1 or self.root.done():
            return False
        [request] = self.deliveries.requests
        return request.operation.has_record or request.operation.key in self.journal.retried_keys

    def _do_records_prove_past(self) -> bool:
        """Whether the records alone prove that the replay has repeated the past.

        They do not show which call has received an early signal, a child's result or a cancellation.
        """
        events = [entry for entry in self.journal.entries if entry.kind in (Kind.CHILD, Kind.CANCEL)]
        events += self.journal.unread_signals()
        past_until = max(self.replay.unverified_until, self.journal.suspended_at)
        return self._is_past_sequential and all(entry.number > past_until for entry in events)

    async def advance(self) -> Suspension | None:
        """Before a suspension, stamp the progress that has led to no entry, such as the end of one of two branches."""
        while True:
            suspension = await super().advance()
            if suspension is None:
                return None
            if not self._has_unstamped_progress():
                break
            numbers = [STRICT_STAMP, *self._stamp]
            await self.journal.write(JournalEntry(kind=Kind.VALUE, key=NOTE, name="checkpoint", numbers=numbers))

        if self._is_handing_over and self.replay.follows_lenient_code:
            # The steps that this worker leaves unstarted have no record. With a newer `seen`, the next worker would
            # mistake them for calls that new code has added.
            suspension.seen = self.journal.suspended_at
        return suspension

    def _has_unstamped_progress(self) -> bool:
        """Whether an operation has ended since the newest fingerprint in the journal was taken."""
        last_end = self.deliveries.last_end_number
        if not last_end or self._stamp.fingerprint == NO_FINGERPRINT:
            return False
        if self._is_handing_over:
            return False

        for entry in reversed(self.journal.entries):
            if entry.number <= last_end:
                break
            if Stamp.of(entry).seen >= last_end:
                return False
        return True

    # Cancellation, which works as in asyncio

    @property
    def _pending_cancel_number(self) -> float:
        """The number of the CANCEL entry that has yet to be delivered, or infinity."""
        requests = self.journal.cancel_requests
        if not requests:
            return inf
        if self.is_cancelled or self.root.done():
            return inf
        return requests[0]

    def _cancel(self) -> None:
        self.is_cancelled = True
        self.replay.last_delivered = max(self.replay.last_delivered, self.journal.cancel_requests[0])
        self.is_root_cancelled = self.root.cancel()

    @property
    def open_cancel_requests(self) -> list[int]:
        return [] if self.is_root_cancelled else self.journal.cancel_requests

    @property
    def _must_cancel_children(self) -> bool:
        return self.is_cancelled and not self.journal.cancelling_at

    @property
    def is_finished(self) -> bool:
        return super().is_finished and not self._must_cancel_children

    def _start_actions(self) -> None:
        """Start the ready actions. After a cancellation, first cancel the children, once none is still starting."""
        self._starting_children = [
            request for request in self._starting_children if request.task in self._actions.running_steps
        ]
        may_cancel_children = not self._starting_children and not self._is_cancelling_children
        if self._must_cancel_children and may_cancel_children:
            self._is_cancelling_children = True
            self._actions.start(self.cancel_children, self._actions.running_writes, copy_context())
        self._actions.start_ready(self._admit_action)

    def _admit_action(self, request: EntryRequest) -> bool:
        """Return whether an action may start. A child that may is added to `_starting_children`."""
        if not self._may_start(request):
            return False
        # A child that the compensation starts must not be among those that are cancelled.
        if request.is_effect and self._must_cancel_children:
            return False
        if request.operation.kind == "child":
            self._starting_children.append(request)
        return True

"""A run of a *strict* workflow: one whose replay must repeat exactly what the run did before, or else fails.

A worker continues a run by *replaying* it: it calls the workflow's function from the start, and *delivers* the numbered
entries of the run's journal to the calls that wait for them. In the default mode, *lenient*, new code may add or remove
calls in the run's past. With `strict=True`, such a change must be guarded with `patched()`.

To detect a change, each new entry gets a *stamp* with a *fingerprint*, which is a hash of the run's state. Before each
delivery, the replay is compared with the journal (differences.py). Steps and other *actions* start only when nothing
is left to deliver, so a replay that differs has no effect. A *branch* is one of the run's asyncio tasks.
"""

from functools import partial
from typing import Any, Final, final

from kvstore.pb.tasks_pb2 import JournalEntry, Suspension
from kvstore.tasks.workflows.context import is_handling_error
from kvstore.tasks.workflows.deliveries import FIRST_EVENT
from kvstore.tasks.workflows.entries import NOTE, PATCH_APPLIED, PATCH_RETIRED, PATCH_SKIPPED, STRICT_STAMP, Kind
from kvstore.tasks.workflows.entry_request import EntryRequest
from kvstore.tasks.workflows.errors import UNDECIDED, RunStopped
from kvstore.tasks.workflows.replay import Operation
from kvstore.tasks.workflows.run import SPIN_SECONDS, Run, Starter, Verdict
from kvstore.tasks.workflows.strict.children import ChildCanceller
from kvstore.tasks.workflows.strict.deliveries import StrictDeliveries
from kvstore.tasks.workflows.strict.differences import Differences
from kvstore.tasks.workflows.strict.replay import END_OF_JOURNAL, NO_FINGERPRINT, Stamp, StrictReplay
from kvstore.tasks.workflows.strict.unverified import UnverifiedPast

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
        self._unverified_past = UnverifiedPast(self.journal, self.deliveries)
        self._child_canceller = ChildCanceller(self._actions, self.cancel_children)

    def _expect_more(self) -> None:
        """Prepare to replay the entries that were loaded at the start of an attempt."""
        self._stamp = Stamp()  # another worker may have advanced the run since the last stamp was taken
        super()._expect_more()

    def release(self) -> None:
        super().release()
        del self._differences, self._unverified_past, self._child_canceller

    @classmethod
    async def check(cls, start: Starter) -> Verdict:
        """Replay a run without any effect, and return whether the current code can continue it.

        The verdict is "astray" if the replay differs from the journal, and "ok" if it provably repeats the run's past.
        It is "undecided" if the replay cannot reach the end of that past, or if the journal holds too little to tell.
        """
        run = await start()
        assert isinstance(run, StrictRun)
        try:
            await run._deliver_all()
        except RunStopped as stopped:
            was_stopped_by_io = stopped.failure is UNDECIDED
            if not was_stopped_by_io:
                return Verdict.of(stopped.failure)
            # The I/O does not matter if the whole past was verified before it.
            if run.replay.is_in_past or run.replay.has_unverified_past:
                return Verdict("undecided", "the function does I/O outside a step")
        finally:
            await run.close()
        return run._verdict_without_difference()

    def _verdict_without_difference(self) -> Verdict:
        """Judge a replay that has shown no difference. Where fingerprints are missing, one may have gone unnoticed."""
        replay = self.replay
        if not replay.has_unverified_past or self._unverified_past.is_provably_repeated(replay.last_unverified_number):
            return Verdict("ok")
        reason = "it would go on, but its past has no fingerprint; that is safe if no call has changed"
        return Verdict("undecided", reason)

    def entry(self, operation: Operation, kind: "JournalEntry.Kind.ValueType", **fields: Any) -> JournalEntry:
        """Make an entry of an operation, and stamp it with the run's state."""
        entry = super().entry(operation, kind, **fields)
        stamp = self._stamp._replace(
            called_after=operation.called_after, is_handling_error=int(operation.is_handling_error)
        )
        entry.numbers.extend([STRICT_STAMP, *stamp])
        return entry

    # Patches

    async def patched(self, name: str, *, retired: bool) -> bool:
        """Return whether the run takes the new code path of `if await patched(name): ... else: ...`.

        1. If the journal has an answer for this call, that answer holds.
        2. Otherwise, if the run has passed this point before, it did so with the old code. The answer is False.
        3. Otherwise the run is here for the first time. The answer is True, and is recorded for later replays.

        With `retired`, the old code path has been deleted, so the answer is True in all three cases.
        This never blocks, so that adding or removing the call cannot change the order of the branches.
        """
        operation = self.operation("patch", name, name)
        if operation.has_record:
            record = self.journal.undelivered[operation.key].popleft()
            return retired or record.data != PATCH_SKIPPED
        if self.replay.is_in_past:
            return retired

        operation.is_handling_error = is_handling_error()
        # Even a retired patch is recorded: during a deploy, a worker that still has both paths may replay the run.
        answer = PATCH_RETIRED if retired else PATCH_APPLIED
        self.loop.on_host(partial(self._write_patch, self.entry(operation, Kind.PATCH, data=answer)))
        return True

    async def _write_patch(self, entry: JournalEntry) -> None:
        if self.is_closed or self.journal.store.is_dry:
            return
        try:
            await self.journal.write(entry)
        except Exception as error:
            self.stop(error)

    # Delivering entries

    async def _deliver_next(self) -> bool:
        """Compare the replay with the journal, and deliver the next entry. Returns False if there is none."""
        number = self._next_number()
        if self._differences.compare_before(number) is not None:
            number = await self._await_stragglers()
        if self.replay.is_in_unverified_past:
            self._unverified_past.note_blocked_replay(has_function_ended=self.root.done())

        if number == END_OF_JOURNAL:
            # The next entries record this state, unless it depends on timing, which a replay could not repeat.
            fingerprint = self.deliveries.fingerprint if self.is_repeatable else NO_FINGERPRINT
            self._stamp = Stamp(self.journal.last_number, fingerprint)
            return False
        if number == self._pending_cancel_number:
            self._deliver_cancellation()
        else:
            self._deliver()
        return True

    def _next_number(self) -> float:
        """Return the number of the next entry to deliver, or END_OF_JOURNAL, which is above all numbers."""
        # Once the function has ended, its remaining branches must not consume signals.
        events_blocked_from = FIRST_EVENT if self.root.done() else END_OF_JOURNAL
        delivery = self.deliveries.select_next(events_blocked_from)
        requested_number = END_OF_JOURNAL if delivery is None else delivery.rank
        cancel_number = self._pending_cancel_number
        if cancel_number is None:
            return requested_number
        return min(requested_number, cancel_number)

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

    # Suspending

    async def advance(self) -> Suspension | None:
        """Run the function until it has finished (None), or must wait without a worker (a `Suspension`).

        Some progress leads to no new entry, as when one of two branches ends. Before the run is suspended, such
        progress gets an entry that holds only a stamp, so that later replays are compared with it too.
        """
        while True:
            suspension = await super().advance()
            if suspension is None:
                return None
            if not self._has_unstamped_progress():
                break
            numbers = [STRICT_STAMP, *self._stamp]
            await self.journal.write(JournalEntry(kind=Kind.VALUE, key=NOTE, name="checkpoint", numbers=numbers))

        if self._is_handing_over and self.replay.follows_lenient_code:
            # This worker is stopping, and hands steps that it has not started over to another worker. `seen` is the
            # number of the last entry that the run has acted on. If it advanced, the next worker would find those steps
            # in the run's past with neither an entry nor a fingerprint, and take them for calls that new code has
            # added. So it keeps its value from the previous suspension.
            suspension.seen = self.journal.past.suspended_at
        return suspension

    def _has_unstamped_progress(self) -> bool:
        """Whether an operation has ended since the newest fingerprint in the journal was taken."""
        last_end = self.deliveries.last_end_number
        if not last_end or self._stamp.fingerprint == NO_FINGERPRINT:
            return False
        if self._is_handing_over:  # the run is not waiting: another worker continues it at once
            return False

        for entry in reversed(self.journal.entries):
            if entry.number <= last_end:
                break
            if Stamp.of(entry).taken_after >= last_end:
                return False
        return True

    # Cancellation has three stages:
    #
    # 1. Requested: the journal has a CANCEL entry, which waits for its turn like any other entry.
    # 2. Delivered (`is_cancelled`): the function's asyncio task, `root`, is cancelled, so it gets a `CancelledError`.
    # 3. Propagated: the run's children are cancelled, and a CANCELLING entry records that. Only then may the function
    #    start further steps and children to clean up. A child that started earlier would be cancelled with the others.

    @property
    def _pending_cancel_number(self) -> int | None:
        """The number of the CANCEL entry that has yet to be delivered, if there is one."""
        if self.is_cancelled or self.root.done():
            return None
        cancel_numbers = self.journal.index.cancel_requests
        return cancel_numbers[0] if cancel_numbers else None

    def _deliver_cancellation(self) -> None:
        self.is_cancelled = True
        self.replay.last_delivered = max(self.replay.last_delivered, self.journal.index.cancel_requests[0])
        self.is_root_cancelled = self.root.cancel()

    @property
    def open_cancel_requests(self) -> list[int]:
        """The CANCEL entries that still count after `continue_as_new`, because they never reached the function."""
        return [] if self.is_root_cancelled else self.journal.index.cancel_requests

    @property
    def _must_cancel_children(self) -> bool:
        """Whether the cancellation is delivered, but not yet propagated."""
        has_cancelling_entry = self.journal.index.cancelling_at != 0
        return self.is_cancelled and not has_cancelling_entry

    @property
    def is_finished(self) -> bool:
        return super().is_finished and not self._must_cancel_children

    def _start_actions(self) -> None:
        if self._must_cancel_children:
            self._child_canceller.start_if_ready()
        started_requests = self._actions.start_ready(self._may_start)
        self._child_canceller.track_submissions(started_requests)

    def _may_start(self, request: EntryRequest) -> bool:
        if not super()._may_start(request):
            return False
        must_await_propagation = request.is_effect and self._must_cancel_children
        return not must_await_propagation

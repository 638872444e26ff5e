"""A run of a workflow with `strict=True`, whose replay must repeat exactly what the run did before.

A worker continues a run by *replaying* it: it calls the workflow's function from the start, and answers each
*operation* (a call of a step, a child, a sleep or a wait) from the run's journal. To detect changed code, each new
entry gets a *stamp* with a hash of the run's state, which scheduler.py compares in later replays. A deliberate change
must be guarded with `patched()`.

The scheduler *delivers* the entries: it hands them to the waiting operations, one at a time.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.engine.replay import Operation
from kvstore.tasks.workflows.identity import Arguments
from kvstore.tasks.workflows.journal.entries import PATCH_APPLIED, PATCH_RETIRED, PATCH_SKIPPED, Kind
from kvstore.tasks.workflows.loop.context import is_handling_error
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.strict.arguments import value_hashes
from kvstore.tasks.workflows.strict.branches import StrictBranches
from kvstore.tasks.workflows.strict.children import ChildCanceller
from kvstore.tasks.workflows.strict.deliveries import StrictDeliveries
from kvstore.tasks.workflows.strict.moved_errors import with_current_modules
from kvstore.tasks.workflows.strict.replay import StrictReplay
from kvstore.tasks.workflows.strict.stamps import Stamp
from kvstore.tasks.workflows.strict.unverified import UnverifiedPast


@final
class StrictRun(Run):
    """Extends the hooks of `Run` with stamps and patches."""

    replay: StrictReplay
    deliveries: StrictDeliveries
    _branches_type = StrictBranches

    def _set_up(self) -> None:
        """Create the parts of this mode. The constructor of `Run` calls this."""
        self.replay = StrictReplay(self.journal)
        self.deliveries = StrictDeliveries(self.journal, self.replay)
        self.stamp = Stamp()  # the run's state at the last moment at which nothing was left to deliver
        self.unverified_past = UnverifiedPast(self.journal, self.deliveries)  # for entries that have no stamp
        self.child_canceller = ChildCanceller(self.actions)
        cast(StrictBranches, self.loop.branches).recorded_ids = self.journal.index.first_number_by_branch

    def _load_records(self) -> None:
        """Prepare to replay the entries that were loaded at the start of an attempt."""
        self.stamp = Stamp()  # another worker may have advanced the run since the last stamp was taken
        super()._load_records()

    def _delete_parts(self) -> None:
        """Break the reference cycles of a finished run, so that it is freed without the garbage collector."""
        super()._delete_parts()
        del self.unverified_past, self.child_canceller

    @property
    def open_cancel_requests(self) -> list[int]:
        """The CANCEL entries that still count after `continue_as_new`, because they never reached the function."""
        has_function_seen_cancel = self.is_root_cancelled
        return [] if has_function_seen_cancel else self.journal.index.cancel_requests

    def stop(self, reason: Failure | BaseException) -> BaseException:
        if isinstance(reason, Failure) and reason.is_final and self.replay.is_in_past:
            reason = replace(reason, is_astray=True)  # other code has come further
        return super().stop(reason)

    def begin_call(self, kind: str, name: str, identity: Sequence[object], arguments: Arguments, /) -> Operation:
        """Begin a step or a child, which finds its record even if the default of a field has changed."""
        digest = self.replay.identity(kind, *identity)
        hashes = value_hashes(kind, name, arguments)
        operation = self._begin(kind, name, self.replay.recorded_identity(digest, hashes[0]))
        operation.arguments = arguments
        operation.value_hashes = hashes
        return operation

    def recorded_error(self, entry: JournalEntry) -> Exception:
        renamed = JournalEntry(name=entry.name, error=entry.error, data=with_current_modules(entry.data))
        return super().recorded_error(renamed)

    def make_entry(self, operation: Operation, kind: "JournalEntry.Kind.ValueType", **fields: Any) -> JournalEntry:
        """Make an entry of an operation, and stamp it with the run's state."""
        entry = super().make_entry(operation, kind, **fields)
        # If the run fails and is resumed, these two tell whether the call must be repeated. `called_after` is the
        # number of the newest entry that had been delivered at the call.
        stamp = self.stamp._replace(
            called_after=operation.called_after, is_handling_error=int(operation.is_handling_error)
        )
        entry.numbers.extend(stamp.numbers())
        entry.numbers.extend(operation.value_hashes)
        return entry

    async def patched(self, name: str, *, retired: bool) -> bool:
        """Return whether the run takes the new code path of `if await patched(name): ... else: ...`.

        1. If the journal has an answer for this call, that answer holds.
        2. Otherwise, if the run has passed this point before, it did so with the old code. The answer is False.
        3. Otherwise the run is here for the first time. The answer is True, and is recorded for later replays.

        With `retired`, the old code path has been deleted, so the answer is True in all three cases.
        This never blocks, so that adding or removing the call cannot change the order of the run's asyncio tasks.
        """
        operation = self.begin_operation("patch", name, identity=[name])
        if operation.has_record:
            record = self.journal.undelivered[operation.key].popleft()
            return retired or record.data != PATCH_SKIPPED
        if self.replay.is_in_past:
            return retired

        operation.is_handling_error = is_handling_error()  # for the stamp; other operations set it as they wait
        # Even a retired patch is recorded: during a deploy, a worker that still has both paths may replay the run.
        answer = PATCH_RETIRED if retired else PATCH_APPLIED
        entry = self.make_entry(operation, Kind.PATCH, data=answer)
        self.loop.on_host(partial(self._write_patch, entry))  # the worker's loop writes it before the next delivery
        return True

    async def _write_patch(self, entry: JournalEntry) -> None:
        if self.is_closed or self.journal.store.is_dry:  # a dry run only tests the code, and writes nothing
            return
        try:
            await self.journal.write(entry)
        except Exception as error:
            self.stop(error)

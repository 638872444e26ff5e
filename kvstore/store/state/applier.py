"""Applier: the replicated state machine. It applies committed entries, and reports events and results.

The outcome depends only on the state and the entry, never on a clock, a setting, a cache or the progress of background
work. Nor does it depend on how entries are combined into write groups, each of which is committed as one WriteBatch. A
write group ends when it is large enough or when there are no more entries.

An error that is the same on every member is a result like any other. Any other error (an unknown type of request, a
missing row) is raised and must stop the member, because skipping the entry would make its state diverge.

    Applier          entries --> write groups --> commit --> notifications
    BatchApplier     the requests of one entry, without duplicates
    RequestApplier   one request, with its permissions, alarms and idempotency key

`fail_async(NAME)` is a failpoint: it does nothing unless a test has enabled it.
"""

from collections.abc import Callable
from typing import Final, Protocol, final

from kvstore.auth.changes import TokenChange
from kvstore.common.failpoints import fail_async
from kvstore.store.state.apply.batch_applier import BatchApplier
from kvstore.store.state.apply.request_applier import RequestApplier
from kvstore.store.state.cluster.member_changes import apply_configuration
from kvstore.store.state.command import UnknownRequest
from kvstore.store.state.mvcc.events import RevisionEvents
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.leases import LeaseChange
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.operations import Result
from kvstore.store.state.queues import Queues
from kvstore.store.state.receipts import Receipts
from kvstore.store.state.txn.txn import AppliedResult

__all__ = ["Applier", "ApplySinks", "AppliedResult", "LogEntry", "Result"]


COMMAND: Final = 0  # the kind of entry that carries a RequestBatch
CONFIGURATION: Final = 2  # the kind of entry that carries a Raft configuration, with a MemberChange as its context
# A write group is committed as soon as an entry brings it to this size. Such a write takes 2 to 3 ms.
GROUP_BYTES: Final = 256 << 10


class LogEntry(Protocol):
    """The part of a raft.Entry that apply uses."""

    index: int
    term: int
    data: bytes

    @property
    def kind(self) -> int: ...


# A function that decodes a configuration entry to (is it a joint configuration, its context). The caller supplies it,
# because this layer must not import Raft.
ReadConfiguration = Callable[[bytes], tuple[bool, bytes]]


def _no_configurations(data: bytes) -> tuple[bool, bytes]:
    raise UnknownRequest("cannot apply a configuration entry: no configuration reader is set")


class ApplySinks(Protocol):
    """Callbacks that run after each commit, in the order below (`results` may run earlier). They must not raise."""

    @property
    def watched(self) -> bool:
        """Whether anyone is watching. If not, no events are built."""

    def members(self) -> None:
        """Rows of the cluster have changed: members, alarms or versions."""

    def events(self, batch: list[RevisionEvents]) -> None:
        """Receives the events of new revisions, except those applied while `watched` was false."""

    def results(self, results: list[tuple[int, Result]]) -> None:
        """Receives the results of the requests that this member has received since its start, by sequence number.

        This may be called just before the changes of keys and tasks are committed, so it must not read them.
        """

    def applied(self, index: int, term: int) -> None:
        """All entries up to this one are in the store."""


@final
class Applier:
    def __init__(
        self,
        store: MvccStore,
        queues: Queues,
        member_id: int,
        boot: int,
        sinks: ApplySinks,
        read_configuration: ReadConfiguration = _no_configurations,
        lease_sink: Callable[[list[LeaseChange]], None] | None = None,
        token_sink: Callable[[list[TokenChange]], None] | None = None,
    ) -> None:
        """`lease_sink` and `token_sink` receive the changes of leases and tokens before `sinks` is called.

        `token_sink` is also called when only users or roles have changed.
        `boot` counts this member's starts, and so tells its requests from those of an earlier process.
        """
        self._store = store
        self._sinks = sinks
        self._read_configuration = read_configuration
        self._lease_sink = lease_sink
        self._token_sink = token_sink
        self.queues = queues
        self.receipts = Receipts(store)
        self.current_index = 0  # the entry that is being applied, or was applied last
        self._batches = BatchApplier(RequestApplier(store, queues, self.receipts), member_id, boot)

    @property
    def applied_index(self) -> int:
        return self._store.applied_index

    async def apply(self, entries: list[LogEntry]) -> None:
        """Apply entries in order. Every entry must come after `applied_index`."""
        group = WriteGroup(self._store, emit_events=self._sinks.watched)
        results = []
        for entry in entries:
            assert entry.index > self._store.applied_index, f"entry {entry.index} is applied already"
            self.current_index = entry.index
            if entry.kind == COMMAND:
                await fail_async("applyBeforeBatch")
                results += await self._batches.apply(group, entry.index, entry.term, entry.data)
            elif entry.kind == CONFIGURATION:
                joint, context = self._read_configuration(entry.data)
                await fail_async("memberBeforeApply")
                apply_configuration(group, entry.data, context, joint)

            bytes_left = GROUP_BYTES - group.size_bytes - self.receipts.rows.changed_bytes
            if bytes_left <= 0 or self.queues.must_commit(bytes_left):
                await self._commit(group, entry, results)
                group = WriteGroup(self._store, emit_events=self._sinks.watched)
                results = []

        if entries and entries[-1].index > self._store.applied_index:  # the last group is not committed yet
            await self._commit(group, entries[-1], results)

    async def _commit(self, group: WriteGroup, entry: LogEntry, results: list[tuple[int, Result]]) -> None:
        """Write the group, whose last entry is `entry`, to the store, and notify the sinks."""
        has_new_revisions = group.current_revision > self._store.current_revision

        # Tasks and receipts collect their own changes. Attach them to the group, so that all is one atomic write.
        has_assignments = self.queues.flush(group)
        group.write_receipts = self.receipts.rows.write  # a callback, which the commit runs
        await fail_async("applyBeforeCommit")
        await group.settle()  # waits until RocksDB can take the write without blocking

        # Delivering an assigned task reads its message and its consumer's permissions, which this commit may change.
        deliveries_must_wait = has_assignments and (has_new_revisions or group.auth.table.enabled)
        if group.has_data_only and not deliveries_must_wait:  # data is keys and tasks, but not leases, users or members
            # Send assignments and responses before the commit, which takes as long as all the preceding work. That is
            # safe: the entry is durable on a quorum, and no read can run on this member before the commit below.
            if has_assignments:
                self.queues.announce_assignments()
            if results:
                self._sinks.results(results)
                results = []  # none are left to send after the commit

        group.commit(entry.index, entry.term)
        await fail_async("applyAfterCommit")
        self._report_changes(group, has_new_revisions)
        if results:
            self._sinks.results(results)
        self._sinks.applied(entry.index, entry.term)

    def _report_changes(self, group: WriteGroup, has_new_revisions: bool) -> None:
        has_auth_changes = bool(group.auth.tokens or group.auth.rows)
        if has_auth_changes and self._token_sink is not None:
            # Report auth changes first, so that nothing is delivered to a user who has lost access.
            self._token_sink(group.auth.tokens)
        self.queues.committed()
        if group.leases.changes and self._lease_sink is not None:
            self._lease_sink(group.leases.changes)
        if group.has_cluster_rows:
            self._sinks.members()
        if has_new_revisions:
            self._sinks.events(group.events)

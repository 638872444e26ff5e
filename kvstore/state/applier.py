"""Applier: the replicated state machine. It applies committed entries, and reports events and results.

The outcome depends only on the state and the entry, never on a clock, a setting, a cache or the progress of background
work. Nor does it depend on how entries are combined into write groups, each of which is committed as one WriteBatch. A
write group ends when it is large enough or when there are no more entries.

An error that is the same on every member is a result like any other. Any other error (an unknown type of request, a
missing row) is raised and must stop the member, because skipping the entry would make its state diverge.

Results are built only for requests that this member has received since its start, because no other caller waits on this
member. The exception is a request with an idempotency key: its result is replicated state, stored as a receipt.

`_apply_request` is the general path, which can apply any request. Before it, the applier offers the whole entry and
then each request to the shortcuts (shortcuts.py). A request with an idempotency key passes through `_apply_once`, which
looks for its receipt first and stores one afterwards.

Terms that apply uses throughout:

    (member, boot, sequence)   identifies a request: the member that received it, the run of that member's process,
                               and the request's number within that run
    origins                    for each revision of an entry, which request created it; the history shows them
    responds                   whether the body of the response must be built
    budget                     a time slice; when it is spent, apply pauses so that the event loop can serve others
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, final

from kvstore import errors
from kvstore.auth.changes import TokenChange
from kvstore.auth.table import Identity
from kvstore.common.failpoints import fail_async
from kvstore.common.transactions import AnyTxn, all_ops
from kvstore.errors import KvError
from kvstore.mvcc.deletes import revoke
from kvstore.mvcc.events import RevisionEvents
from kvstore.mvcc.leases import LeaseChange
from kvstore.mvcc.schema import LEVEL_TASK_INDEX, LEVEL_WRITES
from kvstore.mvcc.store import READ_AHEAD, MvccStore
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import Request
from kvstore.state import auth, shortcuts
from kvstore.state.checks import single_key
from kvstore.state.cluster import alarms, members
from kvstore.state.command import UnknownRequest, parse_batch
from kvstore.state.draining import is_exempt_from_nospace
from kvstore.state.leases import leases_to_revoke
from kvstore.state.newer_fields import ALL_FIELDS_LEVEL, without_newer_fields
from kvstore.state.operations import Result, apply_operation, txn_in
from kvstore.state.origins import encode_origin, encode_record
from kvstore.state.plain_puts import time_of
from kvstore.state.queue_commands import Tasks
from kvstore.state.receipts import Receipts
from kvstore.state.response_size import are_small, reads_of
from kvstore.state.tasks.admission.permissions import refuse_command
from kvstore.state.tasks.commands import attempts
from kvstore.state.txn import AppliedResult

__all__ = ["Applier", "ApplySinks", "AppliedResult", "LogEntry", "Result"]


COMMAND: Final = 0  # the kind of entry that carries a RequestBatch
CONFIGURATION: Final = 2  # the kind of entry that carries a Raft configuration, with a MemberChange as its context
# A write group is committed as soon as an entry brings it to this size. Such a write takes 2 to 3 ms.
GROUP_BYTES: Final = 256 << 10

_WARMED_KEYS_MAX: Final = 4096  # maximum number of keys prefetched at once (about 10 ms of cache lookups)
_NO_MEMBER: Final = -1  # no member has this id
# The task commands that select an existing task or schedule by its id or name.
_COMMANDS_BY_NAME: Final = ("cancel", "retry", "set_schedule", "delete_schedule")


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

    def applied(self, index: int, term: int) -> None: ...


@final
class Applier:
    def __init__(
        self,
        store: MvccStore,
        member_id: int,
        boot: int,
        sinks: ApplySinks,
        read_configuration: ReadConfiguration = _no_configurations,
        lease_sink: Callable[[list[LeaseChange]], None] | None = None,
        token_sink: Callable[[list[TokenChange]], None] | None = None,
    ) -> None:
        """`lease_sink` and `token_sink` receive the changes of leases and tokens before `sinks` is called.

        `token_sink` is also called when only users or roles have changed.
        """
        self._store = store
        self._own = (member_id, boot)
        self._sinks = sinks
        self._read_configuration = read_configuration
        self._lease_sink = lease_sink
        self._token_sink = token_sink
        self.tasks = Tasks(store)
        self.receipts = Receipts(store)
        self.current_index = 0  # the entry that is being applied, or was applied last
        self._read_alarms()
        store.on_swap.append(self._read_alarms)

    def _read_alarms(self) -> None:
        self._alarms = alarms.raised(self._store)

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
                results += await self._apply_command(group, entry)
            elif entry.kind == CONFIGURATION:
                joint, context = self._read_configuration(entry.data)
                await fail_async("memberBeforeApply")
                members.apply_configuration(group, entry.data, context, joint)

            size = group.size_bytes + self.tasks.changed_bytes + self.receipts.rows.changed_bytes
            # A `mark` command ends the group too, because the tasks are hashed as of exactly that entry.
            if size >= GROUP_BYTES or self.tasks.mark:
                await self._commit(group, entry, results)
                group = WriteGroup(self._store, emit_events=self._sinks.watched)
                results = []
        if entries and entries[-1].index > self._store.applied_index:
            await self._commit(group, entries[-1], results)

    async def _commit(self, group: WriteGroup, entry: LogEntry, results: list[tuple[int, Result]]) -> None:
        """Write the group, whose last entry is `entry`, to the store, and notify the sinks."""
        has_changes = group.current_revision > self._store.current_revision
        group.tasks = self.tasks.flush()
        group.write_receipts = self.receipts.rows.write
        group.has_subscriptions = bool(self.tasks.ledger.subscriptions)
        await fail_async("applyBeforeCommit")
        await group.settle()

        # A delivery reads the message and the consumer's permissions from the store. If this commit may change either,
        # assignments must wait for it.
        affects_deliveries = has_changes or group.auth.table.enabled
        must_wait = affects_deliveries and len(self.tasks.ledger.assigned) > 0
        if group.has_data_only and not must_wait:
            # Send assignments and responses before the commit, which takes as long as all the preceding work. That is
            # safe: the entry is durable on a quorum, and no read can run on this member before the commit below.
            self.tasks.announce()
            if results:
                self._sinks.results(results)
                results = []

        group.commit(entry.index, entry.term)
        await fail_async("applyAfterCommit")

        has_auth_changes = bool(group.auth.tokens or group.auth.rows)
        if has_auth_changes and self._token_sink is not None:
            # Report auth changes first, so that nothing is delivered to a user who has lost access.
            self._token_sink(group.auth.tokens)
        self.tasks.committed()
        if group.leases.changes and self._lease_sink is not None:
            self._lease_sink(group.leases.changes)
        sinks = self._sinks
        if group.has_cluster_rows:
            sinks.members()
        if has_changes:
            sinks.events(group.events)
        if results:
            sinks.results(results)
        sinks.applied(entry.index, entry.term)

    async def _apply_command(self, group: WriteGroup, entry: LogEntry) -> list[tuple[int, Result]]:
        """Apply an entry of requests. Returns (sequence number, result) for those that this member has received."""
        origins: list[bytes] = []
        results: list[tuple[int, Result]] | None = None
        # A run is a series of simple puts from one member. The list is empty if the entry needs the general path.
        runs = [] if self._alarms else shortcuts.runs_to_apply(group, entry.data)
        if runs:
            self._begin_entry(group, time_of(entry.data))
            general = partial(self._apply_request, group, entry.term, origins)
            results = await shortcuts.try_runs(group, runs, self._own, self.receipts, general, origins)
        if results is None:
            results = await self._apply_batch(group, entry, origins)
        if origins:
            group.put_record(encode_record(entry.index, entry.term, group.entry_time, origins))
        return results

    def _begin_entry(self, group: WriteGroup, time: int) -> None:
        group.begin_entry(time)
        self.receipts.begin_entry(group.entry_time)
        self.tasks.begin_entry(group)

    async def _apply_batch(self, group: WriteGroup, entry: LogEntry, origins: list[bytes]) -> list[tuple[int, Result]]:
        """Apply the requests of an entry one by one, except those that have been applied before."""
        has_all_fields = group.feature_level >= ALL_FIELDS_LEVEL
        data = entry.data if has_all_fields else without_newer_fields(entry.data, group.feature_level)
        batch = parse_batch(data)
        self._begin_entry(group, batch.time)

        results: list[tuple[int, Result]] = []
        budget = group.budget()
        own_member, own_boot = self._own
        previous_member = _NO_MEMBER
        newest_applied = (0, 0)  # the (boot, sequence) of the newest applied request of `previous_member`
        requests = batch.requests[:]
        for position, request in enumerate(requests):
            if position % READ_AHEAD == 0:
                await self._prefetch(group, requests[position : position + READ_AHEAD])

            member = request.member
            boot = request.boot
            sequence = request.sequence
            identity = (boot, sequence)
            # Save the newest applied request of the previous member, and load that of this member.
            if member != previous_member:
                if previous_member != _NO_MEMBER:
                    group.see(previous_member, newest_applied)
                previous_member = member
                newest_applied = group.seen(member)
            is_ours = member == own_member and boot == own_boot
            if identity <= newest_applied:
                # The request was forwarded twice, or a later request from the same member was applied first. Skip the
                # request, and report its outcome as unknown.
                if is_ours:
                    results.append((sequence, errors.TIMEOUT))
                continue

            newest_applied = identity
            group.user = request.user
            result: Result | None
            if request.idempotency_tag and group.feature_level >= LEVEL_WRITES:
                result = await self._apply_once(group, entry.term, origins, request, position, is_ours)
            else:
                result = self._try_shortcut(group, origins, request, position, is_ours)
                if result is None:
                    result = await self._apply_request(group, entry.term, origins, request, position, is_ours)
            if is_ours:
                results.append((sequence, result))
            if budget.spent():
                await budget.pause()
        if previous_member != _NO_MEMBER:
            group.see(previous_member, newest_applied)
        return results

    async def _prefetch(self, group: WriteGroup, requests: list[Request]) -> None:
        if self._store.engine.cold.is_active():
            await self._store.engine.cold.warm_for_apply(_named_keys(requests))
        if len(requests) > 1:
            _read_ahead(group, requests)

    def _try_shortcut(
        self, group: WriteGroup, origins: list[bytes], request: Request, position: int, responds: bool
    ) -> Result | None:
        """Apply a request by a shortcut. Returns None, with nothing changed, if the request needs the general path."""
        if self._alarms:
            return None
        revision = group.current_revision
        result = shortcuts.try_request(group, self.tasks, request, responds)
        if group.current_revision > revision:
            origins.append(encode_origin(group.revision_varint, position, request))
        return result

    async def _apply_once(
        self, group: WriteGroup, term: int, origins: list[bytes], request: Request, position: int, is_ours: bool
    ) -> Result:
        """Apply a request with an idempotency key, or return the outcome stored in its receipt if it is a repeat."""
        receipts = self.receipts
        tag = request.idempotency_tag
        user = request.user
        stored_result = receipts.recall(tag, user)
        if stored_result is not None:
            if group.auth.table.enabled:
                denied = await self._refuse_repeat(group, request)
                if denied is not None:
                    return denied
            return stored_result

        is_plain_put = request.HasField("put") and not request.put.prev_kv
        reads = [] if is_plain_put else reads_of(txn_in(request))
        is_small = True
        if reads:
            is_small = await are_small(group, reads, receipts.response_bytes_max(tag))
        responds = is_ours or is_small  # every member builds a small response, to store it in the receipt

        group.begin_keyed_request(is_metered=not is_small)
        result = self._try_shortcut(group, origins, request, position, responds)
        if result is None:
            result = await self._apply_request(group, term, origins, request, position, responds)
        group.is_metered = True

        if isinstance(result, AppliedResult) and is_small:
            # A request that sets a password has an empty response, so its receipt holds the hash instead.
            body = result.body or _password_hash(request)
            receipts.remember(tag, user, result.revision, body, has_values=bool(reads), succeeded=group.txn_succeeded)
        elif isinstance(result, AppliedResult) or result.message.startswith(errors.APPLIED):
            # The request was applied, but its response is too large to store.
            receipts.remember(tag, user, group.current_revision, None, has_values=True, succeeded=group.txn_succeeded)
        else:
            receipts.remember_refusal(tag, user, result)
        return result

    async def _refuse_repeat(self, group: WriteGroup, request: Request) -> KvError | None:
        """Check permissions again for a repeated request, since its stored response may hold values."""
        refused = await auth.refuse(group, request, txn_in(request), self.tasks.ledger)
        if refused is not None or not request.HasField("task"):
            return refused

        who = Identity(request.user, request.auth_revision)
        # The responses to these commands hold no values, so the queue's permissions are not checked again. That check
        # could wrongly fail, because the id or name may belong to another team's task or schedule by now.
        if request.task.WhichOneof("command") in _COMMANDS_BY_NAME and self.tasks.lifecycle.level >= LEVEL_TASK_INDEX:
            return group.auth.table.refuse_stale(who)
        return refuse_command(group.auth.table, who, request.task, self.tasks.lifecycle.rows, self.tasks.ledger)

    async def _apply_request(
        self, group: WriteGroup, term: int, origins: list[bytes], request: Request, position: int, responds: bool
    ) -> Result:
        """The general path: apply any request with all checks, and make its changes one revision."""
        txn = txn_in(request)
        if group.auth.table.enabled:
            denied = await auth.refuse(group, request, txn, self.tasks.ledger)
            if denied is not None:
                return denied
        if self._alarms:
            refused = self._refuse_for_alarms(group, request, txn)
            if refused is not None:
                return refused

        if request.HasField("lease_revoke"):
            return await self._revoke(group, request, term, position, origins)
        result = await apply_operation(group, self.tasks, request, txn, term, responds)
        if group.end_request():
            origins.append(encode_origin(group.revision_varint, position, request))

        if request.HasField("alarm"):
            self._alarms = alarms.raised(group)
        elif request.HasField("feature_level"):
            self.tasks.ledger.remove_unused()
        elif request.history.HasField("erase") and isinstance(result, AppliedResult):
            # The stored responses may contain erased values.
            self.receipts.rows.drop_responses()
        return result

    def _refuse_for_alarms(self, group: WriteGroup, request: Request, txn: AnyTxn | None) -> KvError | None:
        """Return the error with which an active alarm refuses the request, or None.

        A full store still accepts the requests that consumers need to drain their backlog, and repeated completions.
        """
        refused = alarms.refusal(self._alarms, request, txn)
        if refused is None or refused != errors.NO_SPACE:
            return refused
        if is_exempt_from_nospace(group, request, txn):
            return None
        is_completion = group.feature_level >= LEVEL_WRITES and request.task.HasField("complete")
        if is_completion and attempts.is_completed(self.tasks.lifecycle.rows, request.task.complete):
            return None
        return refused

    async def _revoke(
        self, group: WriteGroup, request: Request, term: int, position: int, origins: list[bytes]
    ) -> Result:
        """Revoke leases. This is the only request that may create several revisions: one for each lease's keys."""
        leases = leases_to_revoke(group, request, term)
        if isinstance(leases, KvError):
            return leases
        for lease in leases:
            await revoke(group, lease)
            await attempts.end_lost_attempts(self.tasks.lifecycle, group, lease)
            if group.end_request():
                origins.append(encode_origin(group.revision_varint, position, request))
        return AppliedResult(group.current_revision, b"")


def _read_ahead(group: WriteGroup, requests: list[Request]) -> None:
    """Prefetch the key of each put, or the first compared key of each txn, depending on the first request's type."""
    if requests[0].HasField("put"):
        group.read_ahead([request.put.key for request in requests])
    elif requests[0].HasField("txn"):
        compared = [request.txn.compare for request in requests]
        group.read_ahead([compares[0].key for compares in compared if compares])


def _named_keys(requests: list[Request]) -> list[bytes]:
    """Return the keys that these requests may read or change, and the first key of each range."""
    keys: list[bytes] = []
    for txn in map(txn_in, requests):
        if txn is not None and len(keys) < _WARMED_KEYS_MAX:
            keys += [compare.key for compare in txn.compare]
            for op in all_ops(txn):
                key = op.request_put.key or op.request_range.key or op.request_delete_range.key
                keys.append(key or single_key(op))
    return [key for key in keys if key][:_WARMED_KEYS_MAX]


def _password_hash(request: Request) -> bytes:
    """Return the password hash to store with an idempotency key, so that a retry's password can be verified."""
    return (request.auth_user_add.hashedPassword or request.auth_user_change_password.hashedPassword).encode()

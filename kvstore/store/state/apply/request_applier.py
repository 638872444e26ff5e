"""Applies one request of a log entry, in one of three ways.

    apply          the general path, which can apply any request: permissions, then alarms, then the operation
    try_shortcut   a faster way to the same result, for the most common requests (shortcuts.py)
    apply_once     for a request with an idempotency key: returns the result that is stored in the key's *receipt*,
                   or else takes one of the ways above and stores a receipt

`needs_response` says whether the body of the response must be built. Usually only the member that has received the
request needs it.
"""

from typing import final

from kvstore import errors
from kvstore.auth.table import Identity
from kvstore.common.transactions import AnyTxn
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Request
from kvstore.store.state import auth
from kvstore.store.state.apply import shortcuts
from kvstore.store.state.apply.response_size import are_small, reads_of
from kvstore.store.state.cluster import alarms, epochs
from kvstore.store.state.draining import only_progress
from kvstore.store.state.leases import leases_to_revoke
from kvstore.store.state.mvcc.deletes import revoke
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.operations import Result, apply_operation, txn_in
from kvstore.store.state.origins import encode_origin
from kvstore.store.state.queues import Queues
from kvstore.store.state.receipts import Receipts
from kvstore.store.state.txn.txn import AppliedResult


@final
class EntryContext:
    """The log entry that is being applied, and how far that has come."""

    def __init__(self, group: WriteGroup, index: int, term: int) -> None:
        self.group = group  # collects the changes
        self.index = index
        self.term = term
        self.position = 0  # of the current request within the entry
        self.member = 0  # the member that has received the current request
        self.origins: list[bytes] = []  # for the history: which request has created each of the entry's revisions
        self.results: list[tuple[int, Result]] = []  # (sequence number, result) for the clients of this member

    def add_origin(self, request: Request) -> None:
        """Note that the current request has created the newest revision."""
        group = self.group
        origin = encode_origin(group.revision_varint, self.position, self.member, group.user, request.request_id)
        self.origins.append(origin)


@final
class RequestApplier:
    def __init__(self, store: MvccStore, queues: Queues, receipts: Receipts) -> None:
        self._store = store
        self.queues = queues
        self.receipts = receipts
        self.active_alarms = alarms.raised(store)
        store.on_swap.append(self._reload_alarms)

    def _reload_alarms(self) -> None:
        self.active_alarms = alarms.raised(self._store)

    async def apply(self, entry: EntryContext, request: Request, needs_response: bool) -> Result:
        """The general path: apply any request with all checks, and make its changes one revision."""
        group = entry.group
        txn = txn_in(request)
        if group.auth.table.enabled:
            denied = await auth.permission_error(group, request, txn, self.queues)
            if denied is not None:
                return denied
        if self.active_alarms:
            refused = self._alarm_error(group, request, txn)
            if refused is not None:
                return refused

        if request.HasField("lease_revoke"):
            return await self._revoke(entry, request)
        result = await apply_operation(group, self.queues, request, txn, entry.term, needs_response)
        has_new_revision = group.end_request()
        if has_new_revision:
            entry.add_origin(request)

        if request.HasField("alarm"):
            self.active_alarms = alarms.raised(group)
        elif request.HasField("feature_level"):
            self.queues.level_requested()
            await epochs.begin_epoch(group, self.queues, request.feature_level, entry.index, entry.term)
        elif request.history.HasField("erase") and isinstance(result, AppliedResult):
            # The stored responses may contain erased values.
            self.receipts.rows.drop_responses()
        return result

    def _alarm_error(self, group: WriteGroup, request: Request, txn: AnyTxn | None) -> KvError | None:
        """Return the error with which an active alarm refuses the request, or None.

        A full store still accepts the requests that consumers need to drain their backlog, and repeated completions.
        The member that receives such a request still refuses it once the store has reached twice the quota.
        """
        refused = alarms.refusal(self.active_alarms, request, txn)
        if refused is None or refused != errors.NO_SPACE:
            return refused
        if request.HasField("task"):
            is_exempt = self.queues.is_exempt_from_nospace(group, request.task)
        else:
            is_exempt = only_progress(group.store.quotas, group.feature_level, txn)
        return None if is_exempt else refused

    async def _revoke(self, entry: EntryContext, request: Request) -> Result:
        """Revoke leases. This is the only request that may create several revisions: one for each lease's keys."""
        group = entry.group
        leases = leases_to_revoke(group, request, entry.term)
        if isinstance(leases, KvError):
            return leases
        for lease in leases:
            await revoke(group, lease)
            await self.queues.lease_revoked(group, lease)
            has_new_revision = group.end_request()
            if has_new_revision:
                entry.add_origin(request)
        return AppliedResult(group.current_revision, b"")

    def try_shortcut(self, entry: EntryContext, request: Request, needs_response: bool) -> Result | None:
        """Apply a request by a shortcut. Returns None, with nothing changed, if the request needs the general path."""
        if self.active_alarms:
            return None
        group = entry.group
        revision = group.current_revision
        result = shortcuts.try_request(group, self.queues, request, needs_response)
        if group.current_revision > revision:
            entry.add_origin(request)
        return result

    async def apply_once(self, entry: EntryContext, request: Request, is_ours: bool) -> Result:
        """Apply a request with an idempotency key, or return the outcome stored in its receipt if it is a repeat.

        `is_ours` says whether the client waits on this member.
        """
        group = entry.group
        receipts = self.receipts
        tag = request.idempotency_tag
        recalled = receipts.recall(tag, request.user)
        if not isinstance(recalled, bytes):
            if group.auth.table.enabled:
                denied = await self._permission_error_of_repeat(group, request)
                if denied is not None:
                    return denied
            return recalled
        name = recalled

        # Except for txns, the requests that have a shortcut read no values, so their responses need no measuring.
        is_txn = request.HasField("txn")
        result = None if is_txn else self.try_shortcut(entry, request, needs_response=True)
        if isinstance(result, AppliedResult):
            receipts.remember(name, tag, result.revision, result.body, has_values=False, succeeded=None)
            return result

        # Decide in advance whether the response will fit into a receipt. Only the values that it reads can be large.
        is_plain_put = request.HasField("put") and not request.put.prev_kv
        reads = [] if is_plain_put else reads_of(txn_in(request))
        is_storable = True
        if reads:
            is_storable = await are_small(group, reads, receipts.response_bytes_max(name))

        # Every member builds a storable response, for the receipt. All must succeed alike, so that response is not
        # metered against the member's own memory limit.
        needs_response = is_ours or is_storable
        group.begin_keyed_request(is_metered=not is_storable)
        if is_txn:
            result = self.try_shortcut(entry, request, needs_response)
        if result is None:
            result = await self.apply(entry, request, needs_response)
        group.is_metered = True  # restores the default for the next request

        if isinstance(result, AppliedResult) and is_storable:
            # A request that sets a password has an empty response, so its receipt holds the hash instead.
            body = result.body or _password_hash(request)
            receipts.remember(name, tag, result.revision, body, has_values=bool(reads), succeeded=group.txn_succeeded)
        else:
            self._remember_without_response(group, name, tag, result)
        return result

    def _remember_without_response(self, group: WriteGroup, name: bytes, tag: bytes, result: Result) -> None:
        """Store the receipt of a request that was refused, or whose response is too large to store."""
        if isinstance(result, KvError) and not _was_applied_despite(result):
            self.receipts.remember_refusal(name, tag, result)
        else:
            # Without a body, a repeat only learns that the request was applied. `has_values` has no effect then.
            self.receipts.remember(
                name, tag, group.current_revision, body=None, has_values=True, succeeded=group.txn_succeeded
            )

    async def _permission_error_of_repeat(self, group: WriteGroup, request: Request) -> KvError | None:
        """Check permissions again for a repeated request, since its stored response may hold values."""
        refused = await auth.permission_error(group, request, txn_in(request), self.queues)
        if refused is not None or not request.HasField("task"):
            return refused
        return self.queues.refuse_repeat(group.auth.table, Identity(request.user, request.auth_revision), request.task)


def _was_applied_despite(error: KvError) -> bool:
    """Whether the error says that the request has taken effect, and that only its response is missing."""
    return error.message.startswith(errors.APPLIED)


def _password_hash(request: Request) -> bytes:
    """Return the password hash to store with an idempotency key, so that a retry's password can be verified."""
    return (request.auth_user_add.hashedPassword or request.auth_user_change_password.hashedPassword).encode()

"""Applies the batch of requests in one log entry, and skips those that have been applied before.

A request is identified by three numbers:

    member     the member that has received it from the client
    boot       increases with each start of that member
    sequence   increases with each request since that start

The store has the (boot, sequence) of each member's newest applied request. If that is (2, 7), then (2, 8) and (3, 1)
are applied, but (2, 7) and (2, 5) are skipped: they were forwarded twice, or overtaken by a later request.
"""

from typing import Final, final

from kvstore import errors
from kvstore.common.transactions import all_ops
from kvstore.mvcc.group.write_group import WriteGroup
from kvstore.mvcc.schema import LEVEL_WRITES
from kvstore.mvcc.store import READ_AHEAD
from kvstore.pb.command_pb2 import Request
from kvstore.state.apply.request_applier import EntryContext, RequestApplier
from kvstore.state.apply.run_applier import RunApplier, runs_to_apply
from kvstore.state.apply.run_parser import time_of
from kvstore.state.checks import single_key
from kvstore.state.command import decode_batch_unchecked
from kvstore.state.newer_fields import ALL_FIELDS_LEVEL, without_newer_fields
from kvstore.state.operations import Result, txn_in
from kvstore.state.origins import encode_record

_WARMED_KEYS_MAX: Final = 4096  # maximum number of keys prefetched at once (about 10 ms of cache lookups)


@final
class BatchApplier:
    def __init__(self, requests: RequestApplier, member_id: int, boot: int) -> None:
        self._requests = requests
        self._member_id = member_id
        self._boot = boot
        self._runs = RunApplier(requests, member_id, boot)

    async def apply(self, group: WriteGroup, index: int, term: int, data: bytes) -> list[tuple[int, Result]]:
        """Apply an entry. Returns (sequence number, result) for each request whose client waits on this member."""
        entry = EntryContext(group, term)
        is_applied = False
        # There is a faster path for an entry that consists of *runs*: consecutive plain puts from one member and user.
        runs = [] if self._requests.active_alarms else runs_to_apply(group, data)
        if runs:
            self._begin_entry(group, time_of(data))
            is_applied = await self._runs.try_apply(entry, runs)
        if not is_applied:
            if group.feature_level < ALL_FIELDS_LEVEL:
                data = without_newer_fields(data, group.feature_level)
            batch = decode_batch_unchecked(data)
            self._begin_entry(group, batch.time)  # harmless if the faster path has begun the entry and then declined
            await self._apply_one_by_one(entry, batch.requests[:])

        # If the entry has created revisions, the history records which request is the origin of each.
        if entry.origins:
            group.put_record(encode_record(index, term, group.entry_time, entry.origins))
        return entry.results

    def _begin_entry(self, group: WriteGroup, time: int) -> None:
        group.begin_entry(time)
        self._requests.receipts.begin_entry(group.entry_time)
        self._requests.tasks.begin_entry(group)

    async def _apply_one_by_one(self, entry: EntryContext, requests: list[Request]) -> None:
        group = entry.group
        time_budget = group.budget()  # how long to work before yielding to the event loop
        newest_applied: dict[int, tuple[int, int]] = {}  # (boot, sequence) by member
        for position, request in enumerate(requests):
            if position % READ_AHEAD == 0:
                await _prefetch(group, requests[position : position + READ_AHEAD])

            member = request.member
            boot = request.boot
            sequence = request.sequence
            is_ours = member == self._member_id and boot == self._boot  # its client waits on this member
            if member not in newest_applied:
                newest_applied[member] = group.seen(member)  # as of the previous entry
            request_number = (boot, sequence)
            if request_number <= newest_applied[member]:
                if is_ours:
                    entry.results.append((sequence, errors.TIMEOUT))  # tells the client that the outcome is unknown
                continue
            newest_applied[member] = request_number

            entry.position = position
            group.user = request.user
            result: Result | None
            # The client has sent an idempotency key.
            if request.idempotency_tag and group.feature_level >= LEVEL_WRITES:
                result = await self._requests.apply_once(entry, request, is_ours)
            else:
                result = self._requests.try_shortcut(entry, request, is_ours)
                if result is None:
                    result = await self._requests.apply(entry, request, is_ours)
            if is_ours:
                entry.results.append((sequence, result))
            if time_budget.spent():
                await time_budget.pause()

        for member, request_number in newest_applied.items():
            group.see(member, request_number)  # stores it for the next entry


async def _prefetch(group: WriteGroup, requests: list[Request]) -> None:
    """Save time in two ways: threads *warm* RocksDB's cache from the disk, and *reading ahead* batches the lookups."""
    cold_reads = group.store.engine.cold
    if cold_reads.is_active():  # recent reads had to wait for the disk
        await cold_reads.warm_for_apply(_named_keys(requests))
    if len(requests) > 1:
        _read_ahead(group, requests)


def _read_ahead(group: WriteGroup, requests: list[Request]) -> None:
    """Read the key of each put, or the first compared key of each txn, depending on the first request's type."""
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
                # An operation has one type, and the keys of all other types read as empty.
                key = op.request_put.key or op.request_range.key or op.request_delete_range.key
                keys.append(key or single_key(op))
    return [key for key in keys if key][:_WARMED_KEYS_MAX]  # the last txn may have overshot the limit

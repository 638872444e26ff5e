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
from kvstore.common import levels
from kvstore.common.transactions import all_ops
from kvstore.pb.command_pb2 import Request
from kvstore.store.state.apply.request_applier import EntryContext, RequestApplier
from kvstore.store.state.checks import single_key
from kvstore.store.state.command import decode_batch_unchecked
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import READ_AHEAD
from kvstore.store.state.newer_fields import ALL_FIELDS_LEVEL, without_newer_fields
from kvstore.store.state.operations import Result, txn_in
from kvstore.store.state.origins import encode_record

_WARMED_KEYS_MAX: Final = 4096  # maximum number of keys prefetched at once (about 10 ms of cache lookups)


@final
class BatchApplier:
    def __init__(self, requests: RequestApplier, member_id: int, boot: int) -> None:
        self._requests = requests
        self._member_id = member_id
        self._boot = boot

    async def apply(self, group: WriteGroup, index: int, term: int, data: bytes) -> list[tuple[int, Result]]:
        """Apply an entry. Returns (sequence number, result) for each request whose client waits on this member."""
        if group.feature_level < ALL_FIELDS_LEVEL:
            data = without_newer_fields(data, group.feature_level)
        batch = decode_batch_unchecked(data)
        group.begin_entry(batch.time)
        self._requests.receipts.begin_entry(group.entry_time)
        self._requests.queues.begin_entry(group)

        entry = EntryContext(group, index, term)
        await self._apply_requests(entry, batch.requests[:])

        # If the entry has created revisions, the history records which request is the origin of each.
        if entry.origins:
            group.put_record(encode_record(index, term, group.entry_time, entry.origins))
        return entry.results

    async def _apply_requests(self, entry: EntryContext, requests: list[Request]) -> None:
        group = entry.group
        time_budget = group.budget()  # how long to work before yielding to the event loop
        for position, request in enumerate(requests):
            if position % READ_AHEAD == 0:
                await _prefetch(group, requests[position : position + READ_AHEAD])

            member = request.member
            boot = request.boot
            sequence = request.sequence
            is_ours = member == self._member_id and boot == self._boot  # its client waits on this member
            request_number = (boot, sequence)
            if request_number <= group.seen(member):
                if is_ours:
                    entry.results.append((sequence, errors.TIMEOUT))  # tells the client that the outcome is unknown
                continue
            group.see(member, request_number)

            entry.position = position
            entry.member = member
            group.user = request.user
            result: Result | None
            # The client has sent an idempotency key.
            if request.idempotency_tag and group.feature_level >= levels.WRITES:
                result = await self._requests.apply_once(entry, request, is_ours)
            else:
                result = self._requests.try_shortcut(entry, request, is_ours)
                if result is None:
                    result = await self._requests.apply(entry, request, is_ours)
            if is_ours:
                entry.results.append((sequence, result))
            if time_budget.spent():
                await time_budget.pause()


async def _prefetch(group: WriteGroup, requests: list[Request]) -> None:
    """Save time in two ways: threads *warm* RocksDB's cache from the disk, and *reading ahead* batches the lookups."""
    cold_reads = group.store.engine.cold
    if cold_reads.is_active():  # recent reads had to wait for the disk
        await cold_reads.warm_for_apply(_named_keys(requests))
    if len(requests) > 1:
        keys = [request.put.key or _first_compared_key(request) for request in requests]
        group.read_ahead([key for key in keys if key])


def _first_compared_key(request: Request) -> bytes:
    compares = request.txn.compare
    return compares[0].key if compares else b""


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

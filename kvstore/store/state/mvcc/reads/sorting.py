"""Sorts the KeyValues of a range in runs, and merges the runs, so that no step holds the event loop for long."""

from collections.abc import Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.state.mvcc.slices import Budget

_RUN_KEYS: Final = 2048  # keys that are sorted in one step, which takes about 2 ms
_MERGED_KEYS: Final = 256  # keys that are merged in one step
# A KeyValue of this size is slow to parse, so the time budget is checked after each such KeyValue.
_LARGE_BYTES: Final = 16 << 10
_SORT_FIELDS: Final = {
    RangeRequest.KEY: "key",
    RangeRequest.VERSION: "version",
    RangeRequest.CREATE: "create_revision",
    RangeRequest.MOD: "mod_revision",
    RangeRequest.VALUE: "value",
}

_Item = tuple[Any, bytes]  # the value to sort by, and the encoded KeyValue
_sort_value = itemgetter(0)


def needs_sort(request: RangeRequest) -> bool:
    """Whether the request's order differs from the ascending key order in which keys are read."""
    return request.sort_order == RangeRequest.DESCEND or request.sort_target != RangeRequest.KEY


async def sorted_kvs(kvs: list[bytes], request: RangeRequest, budget: Budget) -> list[bytes]:
    """Return the KeyValues in the request's order. Ties stay in key order.

    If the request has a limit, the result has at most one KeyValue beyond it, which shows that there are more.
    """
    field = _SORT_FIELDS[request.sort_target]
    descending = request.sort_order == RangeRequest.DESCEND
    runs: list[list[_Item]] = []
    for start in range(0, len(kvs), _RUN_KEYS):
        run = await _sorted_run(kvs[start : start + _RUN_KEYS], field, descending, budget)
        runs.append(run)
        await budget.pause_if_spent()

    count = len(kvs)
    if request.limit > 0:
        count = min(count, request.limit + 1)
    return await _merge_runs(runs, count, descending, budget)


async def _sorted_run(kvs: list[bytes], field: str, descending: bool, budget: Budget) -> list[_Item]:
    run: list[_Item] = []
    for kv in kvs:
        value = getattr(KeyValue.FromString(kv), field)
        run.append((value, kv))
        if len(kv) >= _LARGE_BYTES:
            await budget.pause_if_spent()
    run.sort(key=_sort_value, reverse=descending)
    return run


async def _merge_runs(runs: list[list[_Item]], count: int, descending: bool, budget: Budget) -> list[bytes]:
    """Return the first `count` KeyValues. The runs are emptied in steps, since freeing a million items takes long."""
    ordered = merge(*[_drain(run) for run in runs], key=_sort_value, reverse=descending)
    kvs: list[bytes] = []
    while len(kvs) < count:
        step = min(_MERGED_KEYS, count - len(kvs))
        kvs += [kv for _, kv in islice(ordered, step)]
        await budget.pause_if_spent()

    for run in runs:
        run.clear()
        await budget.pause_if_spent()
    return kvs


def _drain(run: list[_Item]) -> Iterator[_Item]:
    """Yield the items in order, and remove each from the list."""
    run.reverse()
    while run:
        yield run.pop()

"""Bulk and chunked encodings for big reads and deletes produce the same bytes as the simple encodings."""

import asyncio
from itertools import count
from pathlib import Path

import pytest

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import delete_event, delete_events, key_value, leases_of, range_response
from kvstore.store.state.mvcc.group.history_batch import event_row_list, version_row_list
from kvstore.store.state.mvcc.reads.range import response_parts
from kvstore.store.state.mvcc.reads.range_result import RangeResult
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import MvccStore
from raft.varint import varint


@pytest.mark.parametrize("keys", [[], [b"a", b"b"], [b"a", b"\0", b"a\0b", *[b"k" * size for size in range(1, 300)]]])
def test_bulk_deletion_encodes_the_same_rows_as_single_deletions(keys: list[bytes]) -> None:
    assert delete_events(keys, varint(300)) == [delete_event(key, varint(300)) for key in keys]
    assert version_row_list(keys, 300, 7) == [schema.version_key(key, 300, sub) for sub, key in enumerate(keys, 7)]
    assert event_row_list(300, 7, len(keys)) == [schema.event_row(300, sub) for sub, _ in enumerate(keys, 7)]


@pytest.mark.parametrize("first", [0, 255, 256, 65_500, 2**24 - 1])
def test_bulk_deletion_encodes_sub_revisions_across_byte_boundaries(first: int) -> None:
    subs = range(first, first + 600)
    assert version_row_list([b"k"] * 600, 9, first) == [schema.version_key(b"k", 9, sub) for sub in subs]
    assert event_row_list(9, first, 600) == [schema.event_row(9, sub) for sub in subs]


@pytest.mark.parametrize("value", [b"", b"v" * 20, b"\x30\x05"])
def test_lease_ids_of_any_encoded_length_are_extracted(value: bytes) -> None:
    leases = {1, 0x30, 2**63 - 1, -1, -(2**63)}
    assert leases_of([key_value(b"k", b"\x01", b"\x01", 1, value, lease) for lease in {0, *leases}]) == leases


@pytest.mark.parametrize("keys", [0, 1, 66, 1000])
async def test_a_response_is_encoded_in_small_parts(keys: int) -> None:
    kvs = [b"%01000d" % number for number in range(keys)]
    parts = await response_parts(b"header", RangeResult(list(kvs), 5000, True), Budget(count().__next__, 1))
    assert b"".join(parts) == range_response(b"header", kvs, 5000, True)
    assert max(map(len, parts)) < 100_000


async def test_concurrent_long_reads_share_one_slice_per_turn_of_the_event_loop(tmp_path: Path) -> None:
    store = MvccStore.open(tmp_path / "s")
    slices: list[int] = []

    async def read(number: int) -> None:
        with store.view() as view:
            budget = view.budget()
            for _ in range(3):
                await budget.pause()
                slices.append(number)

    reads = asyncio.gather(*map(read, range(4)))
    most = 0
    while not reads.done():
        before = len(slices)
        await asyncio.sleep(0)
        most = max(most, len(slices) - before)
    store.close()
    assert most == 1
    assert slices == [0, 1, 2, 3] * 3

"""The scan for background work, which may take long and must keep neither the event loop nor an iterator."""

from collections.abc import AsyncIterator, Callable
from typing import Final

from kvstore.store.state.mvcc.scans import Scan, ScanBack
from kvstore.store.state.mvcc.slices import Budget

ROWS: Final = 128


async def walk(
    open_scan: Callable[[bytes, bytes], Scan | ScanBack], low: bytes, high: bytes, budget: Budget, count: int = ROWS
) -> AsyncIterator[list[tuple[bytes, bytes]]]:
    """Yield the rows of [low, high) in lists of up to `count`. `open_scan` is a store's `scan` or `scan_back`.

    Each list is read from the store as it is at that moment, so the caller may await anything between two lists.
    """
    while low < high:
        scan = open_scan(low, high)
        rows = scan.rows(count)
        if not rows:
            return

        last_row, _ = rows[-1]
        if isinstance(scan, ScanBack):
            high = last_row
        else:
            low = last_row + b"\0"
        del scan  # an open iterator keeps RocksDB's files, also those of a store that a snapshot replaces
        yield rows
        await budget.pause_if_spent()

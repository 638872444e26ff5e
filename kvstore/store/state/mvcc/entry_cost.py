"""Limits the cost of applying one log entry's transactions, regardless of the size of the store.

The limits on compares and on ignore_value decide whether a request is applied, so all members must agree on them. They
are therefore constants, count only live keys, and take effect at levels.ISOLATION. The limit on responses only decides
whether the caller gets its response. Every request has a share of its own, which it uses before the entry's common
allowance, so an expensive request cannot make ordinary ones fail. See docs/reference/limits.md.

The limits apply to KV.Txn, Keys.Txn and Put, and to the transactions in Tasks.Submit, Complete and CompleteMany. An
entry holds up to 1,000 requests. There are three separate allowances:

- The keys that compares examine, and the values that ignore_lease, increments and TTL operations read.
- The keys that ranges examine, even with count_only. Sorted keys and old revisions count twice. The ranges and prev_kvs
  of a response must also fit into the member's memory budget.
- The values that ignore_value copies: 16 KiB for each request, and 64 MiB for the entry.

If a request may read a lot, the member measures it before proposing it. Its response can still exceed a limit, if the
keys grow after the measurement or other requests use the common allowance.
"""

from typing import Final, final

from kvstore.errors import not_applied
from kvstore.store.state.mvcc.reads.meter import Allowance

ENTRY_KEYS: Final = 1_000_000  # examining this many keys takes one to two seconds
ENTRY_BYTES: Final = 256 << 20
SEEK_KEYS: Final = 16  # starting a scan costs about as much as examining this many keys
SHARE_KEYS: Final = 1_000
SHARE_BYTES: Final = 2 << 20  # more than the largest value
# Limits the bytes that puts with ignore_value copy, since the copies stay in memory until the entry is committed.
ENTRY_COPIED_BYTES: Final = 64 << 20
SHARE_COPIED_BYTES: Final = 16 << 10

_READ_LIMIT: Final = f"more than {ENTRY_KEYS} keys or {ENTRY_BYTES >> 20} MiB, the limit for one log entry"
COMPARES_TOO_COSTLY: Final = not_applied(f"compares examine {_READ_LIMIT}")
RANGES_TOO_COSTLY: Final = not_applied(f"ranges examine {_READ_LIMIT}")
COPIES_TOO_COSTLY: Final = not_applied(
    f"puts with ignore_value copy more than {ENTRY_COPIED_BYTES >> 20} MiB, the limit for one log entry"
)


@final
class EntryCost:
    """The remaining cost budget of one log entry."""

    def __init__(self) -> None:
        # Each Allowance takes (keys, bytes) for the entry, (keys, bytes) for each request, and the error to raise.
        self.compares = Allowance((ENTRY_KEYS, ENTRY_BYTES), (SHARE_KEYS, SHARE_BYTES), COMPARES_TOO_COSTLY)
        self.ranges = Allowance((ENTRY_KEYS, ENTRY_BYTES), (SHARE_KEYS, SHARE_BYTES), RANGES_TOO_COSTLY)
        self.copies = Allowance((0, ENTRY_COPIED_BYTES), (0, SHARE_COPIED_BYTES), COPIES_TOO_COSTLY)

    def begin_request(self) -> None:
        self.compares.begin_request()
        self.ranges.begin_request()
        self.copies.begin_request()

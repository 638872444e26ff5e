"""The rows that remember the outcomes of writes with an idempotency key. state/receipts.py says what they mean.

    i                    -> for each generation: its number, the size of its receipts, and the size of its responses
    i s GENERATION START -> the receipts of the keys that begin with START, each as LENGTHS END RECEIPT
    i k GENERATION KEY   -> a receipt that came when its shared row was full
    i r GENERATION KEY   -> a response that is large or may hold values

With one row for each idempotency key, reading and writing that row would be most of the key's cost. So rows are shared.
A key is split into START and END, where START is as long as the timestamp that a timed key begins with. The keys of one
millisecond therefore share a row, and an entry needs only a few rows for all of its receipts.

A generation is a period of log time. It comes first in a row's key, so deleting a generation takes one range deletion
for each kind of row, however many keys it has. Nothing about a single key is held in memory.
"""

from struct import Struct
from typing import Final, final

from rocksdict import WriteBatch

from kvstore.mvcc import schema
from kvstore.mvcc.store import MvccStore

SHARED: Final = schema.RECEIPT + b"s"
RECEIPTS: Final = schema.RECEIPT + b"k"
RESPONSES: Final = schema.RECEIPT + b"r"
GENERATION_BYTES: Final = 4
# Size at which a shared row counts as full. It is low enough that RocksDB rarely moves such a row into a blob file.
FULL_BYTES: Final = 3000

# Where a receipt's name is split. The first part selects a shared row, and the rest selects the receipt in it.
_END_AT: Final = GENERATION_BYTES + 14
_LENGTHS: Final = Struct(">II")  # the lengths of END and of RECEIPT
_SIZES: Final = Struct(">4sQQ")


@final
class _Sizes:
    """The bytes that one generation's receipts and responses take."""

    def __init__(self, receipts: int, responses: int) -> None:
        self.receipts = receipts
        self.responses = responses


@final
class ReceiptRows:
    """The stored receipts, plus the current write group's changes. A `name` is a generation + an idempotency key."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        # Shared rows read so far, keyed by the first part of the name. A row that does not exist is cached as b"".
        self._shared: dict[bytes, bytes] = {}
        self._receipts: dict[bytes, bytes] = {}  # receipts that did not fit into their shared row, by row key
        self._responses: dict[bytes, bytes] = {}
        self._expired: list[bytes] = []  # the generations to delete at the commit
        self._drops_responses = False
        self._sizes: dict[bytes, _Sizes] = {}  # by generation
        self.changed_bytes = 0
        self._load()
        store.on_swap.append(self._load)

    def _load(self) -> None:
        self._shared = {}
        row = self._store.get(schema.RECEIPT) or b""
        self._sizes = {}
        for generation, receipts, responses in _SIZES.iter_unpack(row):
            self._sizes[generation] = _Sizes(receipts, responses)
        self._update_total()

    def _update_total(self) -> None:
        self._store.receipt_bytes = sum([sizes.receipts + sizes.responses for sizes in self._sizes.values()])

    def has_generation(self, generation: bytes) -> bool:
        return generation in self._sizes

    def response_bytes(self, generation: bytes) -> int:
        return self._sizes[generation].responses if generation in self._sizes else 0

    def receipt(self, name: bytes) -> bytes | None:
        start = name[:_END_AT]
        end = name[_END_AT:]
        shared = self._shared.get(start)
        if shared is None:
            shared = self._store.get(SHARED + start) or b""
            self._shared[start] = shared

        receipt = _find(shared, end) if end in shared else None
        if receipt is not None or len(shared) < FULL_BYTES:
            return receipt
        row = RECEIPTS + name
        return self._receipts.get(row) or self._store.get(row)

    def is_stored(self, name: bytes) -> bool:
        """Whether a receipt is committed. Unlike `receipt`, this may be called outside of apply."""
        shared = self._store.get(SHARED + name[:_END_AT]) or b""
        return _find(shared, name[_END_AT:]) is not None or self._store.get(RECEIPTS + name) is not None

    def has_any(self, names: list[bytes]) -> bool:
        """Whether any of these names has a receipt. This is much faster than calling `receipt` for each."""
        starts = {name[:_END_AT] for name in names}
        shared = self._shared
        unread = [start for start in starts if start not in shared]
        for at, row in enumerate(self._store.engine.rows([SHARED + start for start in unread])):
            shared[unread[at]] = row or b""

        used = {start for start in starts if shared[start]}
        if not used:
            return False
        return any(self.receipt(name) for name in names if name[:_END_AT] in used)

    def response(self, name: bytes) -> bytes | None:
        row = RESPONSES + name
        if row in self._responses:
            return self._responses[row]
        return None if self._drops_responses else self._store.get(row)

    def put_receipts(self, names: list[bytes], receipts: list[bytes]) -> None:
        """Store receipts. Each name must have been looked up in this write group."""
        shared = self._shared
        pack = _LENGTHS.pack
        generation = names[0][:GENERATION_BYTES]
        size = 0
        for at, name in enumerate(names):
            if not name.startswith(generation):
                self._grow(generation, receipt_bytes=size)
                generation = name[:GENERATION_BYTES]
                size = 0

            start = name[:_END_AT]
            end = name[_END_AT:]
            receipt = receipts[at]
            row = shared[start]
            if len(row) < FULL_BYTES:
                shared[start] = b"".join((row, pack(len(end), len(receipt)), end, receipt))
            else:
                self._receipts[RECEIPTS + name] = receipt
            size += len(name) + len(receipt)
        self._grow(generation, receipt_bytes=size)

    def put_response(self, name: bytes, response: bytes) -> None:
        row = RESPONSES + name
        self._responses[row] = response
        self._grow(name[:GENERATION_BYTES], response_bytes=len(row) + len(response))

    def _grow(self, generation: bytes, receipt_bytes: int = 0, response_bytes: int = 0) -> None:
        sizes = self._sizes.get(generation)
        if sizes is None:
            sizes = _Sizes(0, 0)
            self._sizes[generation] = sizes
        sizes.receipts += receipt_bytes
        sizes.responses += response_bytes
        self.changed_bytes += receipt_bytes + response_bytes

    def keep_only(self, generations: list[bytes]) -> None:
        for generation in list(self._sizes):
            if generation not in generations:
                del self._sizes[generation]
                self._expired.append(generation)

    def drop_responses(self) -> None:
        for sizes in self._sizes.values():
            if sizes.responses:
                sizes.responses = 0
                self._drops_responses = True
        self._responses = {}

    def write(self, batch: WriteBatch) -> None:
        """Move the changes into the batch that commits the write group."""
        shared = self._shared
        self._shared = {}
        if not (self.changed_bytes or self._expired or self._drops_responses):
            return

        if self._drops_responses:
            batch.delete_range(RESPONSES, schema.after(RESPONSES))
        put = batch.put
        for start, value in shared.items():
            if value:
                put(SHARED + start, value)
        for rows in (self._receipts, self._responses):
            for row, value in rows.items():
                put(row, value)

        # Delete expired generations last, since this write group may just have written rows in them.
        for generation in self._expired:
            for kind in (SHARED, RECEIPTS, RESPONSES):
                batch.delete_range(kind + generation, schema.after(kind + generation))

        encoded_sizes = b""
        for generation in sorted(self._sizes):
            sizes = self._sizes[generation]
            encoded_sizes += _SIZES.pack(generation, sizes.receipts, sizes.responses)
        put(schema.RECEIPT, encoded_sizes)

        self._receipts = {}
        self._responses = {}
        self._expired = []
        self._drops_responses = False
        self.changed_bytes = 0
        self._update_total()


def _find(shared: bytes, end: bytes) -> bytes | None:
    """Find a receipt in a shared row. `end` is the last part of the receipt's idempotency key."""
    at = 0
    while at < len(shared):
        end_bytes, receipt_bytes = _LENGTHS.unpack_from(shared, at)
        receipt_at = at + _LENGTHS.size + end_bytes
        at = receipt_at + receipt_bytes
        if shared[receipt_at - end_bytes : receipt_at] == end:
            return shared[receipt_at:at]
    return None

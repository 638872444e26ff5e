"""The rows that remember the outcomes of writes with an idempotency key. state/receipts.py says what they mean.

    i                  -> for each generation: its number, the size of its receipts, and the size of its responses
    i k GENERATION KEY -> a receipt
    i r GENERATION KEY -> a response that is large or may hold values

A generation is a period of log time. It comes first in a row's key, so forgetting is one range deletion for each kind
of row, however many keys there are, and nothing about a single key is held in memory.
"""

from struct import Struct
from typing import Final, final

from rocksdict import WriteBatch

from kvstore.mvcc import schema
from kvstore.mvcc.store import MvccStore

RECEIPTS: Final = schema.RECEIPT + b"k"
RESPONSES: Final = schema.RECEIPT + b"r"
GENERATION_BYTES: Final = 4

_KEY_AT: Final = len(RECEIPTS) + GENERATION_BYTES
_SIZES: Final = Struct(">4sQQ")


@final
class ReceiptRows:
    """The stored rows, overlaid with the changes of the current write group. A `name` is GENERATION KEY."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._receipts: dict[bytes, bytes] = {}  # by row
        self._responses: dict[bytes, bytes] = {}
        self._forgotten: list[bytes] = []  # generations
        self._drops_responses = False
        self._sizes: dict[bytes, list[int]] = {}  # by generation: of its receipts and of its responses
        self.changed_bytes = 0
        self._load()
        store.on_swap.append(self._load)

    def _load(self) -> None:
        row = self._store.get(schema.RECEIPT) or b""
        self._sizes = {generation: [receipts, responses] for generation, receipts, responses in _SIZES.iter_unpack(row)}
        self._count()

    def _count(self) -> None:
        self._store.receipt_bytes = sum([sizes[0] + sizes[1] for sizes in self._sizes.values()])

    def has_generation(self, generation: bytes) -> bool:
        return generation in self._sizes

    def response_bytes(self, generation: bytes) -> int:
        return self._sizes[generation][1] if generation in self._sizes else 0

    def receipt(self, name: bytes) -> bytes | None:
        row = RECEIPTS + name
        return self._receipts.get(row) or self._store.get(row)

    def has_any(self, rows: list[bytes]) -> bool:
        """Whether one of these rows of receipts exists. Reading them together is much faster."""
        if self._receipts and not self._receipts.keys().isdisjoint(rows):
            return True
        return any(self._store.engine.rows(rows))

    def response(self, name: bytes) -> bytes | None:
        row = RESPONSES + name
        if row in self._responses:
            return self._responses[row]
        return None if self._drops_responses else self._store.get(row)

    def put_receipt(self, row: bytes, receipt: bytes) -> None:
        self._receipts[row] = receipt
        self._grow(row, 0, len(row) + len(receipt))

    def put_receipts(self, rows: list[bytes], receipts: list[bytes]) -> None:
        if min(rows)[:_KEY_AT] == max(rows)[:_KEY_AT]:  # nearly always, all are of one generation
            self._receipts.update(zip(rows, receipts, strict=True))
            self._grow(rows[0], 0, sum(map(len, rows)) + sum(map(len, receipts)))
        else:
            for at, row in enumerate(rows):
                self.put_receipt(row, receipts[at])

    def put_response(self, name: bytes, response: bytes) -> None:
        row = RESPONSES + name
        self._responses[row] = response
        self._grow(row, 1, len(row) + len(response))

    def _grow(self, row: bytes, kind: int, size: int) -> None:
        generation = row[len(RECEIPTS) : _KEY_AT]
        sizes = self._sizes.get(generation)
        if sizes is None:
            sizes = self._sizes[generation] = [0, 0]
        sizes[kind] += size
        self.changed_bytes += size

    def keep_only(self, generations: list[bytes]) -> None:
        for generation in [one for one in self._sizes if one not in generations]:
            del self._sizes[generation]
            self._forgotten.append(generation)

    def drop_responses(self) -> None:
        for sizes in self._sizes.values():
            if sizes[1]:
                sizes[1] = 0
                self._drops_responses = True
        self._responses = {}

    def write(self, batch: WriteBatch) -> None:
        """Move the changes into the batch that commits the write group."""
        if not (self.changed_bytes or self._forgotten or self._drops_responses):
            return
        if self._drops_responses:
            batch.delete_range(RESPONSES, schema.after(RESPONSES))
        put = batch.put
        for rows in (self._receipts, self._responses):
            for row, value in rows.items():
                put(row, value)
        for generation in self._forgotten:  # after the puts, since one write group can span several generations
            for kind in (RECEIPTS, RESPONSES):
                batch.delete_range(kind + generation, schema.after(kind + generation))
        put(schema.RECEIPT, b"".join([_SIZES.pack(one, *sizes) for one, sizes in sorted(self._sizes.items())]))
        self._receipts, self._responses, self._forgotten = {}, {}, []
        self._drops_responses, self.changed_bytes = False, 0
        self._count()

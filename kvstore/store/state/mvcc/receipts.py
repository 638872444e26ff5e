"""The rows that remember the outcomes of writes with an idempotency key.

A *receipt* is the encoded outcome of one such write, with which a retry is answered. Its *name* is a generation (a
period of time) followed by the idempotency key. So range deletions can remove a generation, however many keys it has.

A row for each receipt would be expensive, so receipts share rows. Our clients begin their keys with a timestamp. The
generation and these first bytes are the name's *head*, and the rest is its *tail*. So one millisecond needs one row.

    SHARED + head      -> for each receipt with this head: both lengths, the tail, and the receipt
    OVERFLOW + name    -> a receipt whose shared row was full
    RESPONSES + name   -> a response that is large or may hold values
    SIZES_ROW          -> for each generation: its number, the size of its receipts, and the size of its responses
"""

from collections import defaultdict
from struct import Struct
from typing import Final, final

from rocksdict import WriteBatch

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import MvccStore

SIZES_ROW: Final = schema.RECEIPT
SHARED: Final = schema.RECEIPT + b"s"
OVERFLOW: Final = schema.RECEIPT + b"k"
RESPONSES: Final = schema.RECEIPT + b"r"
GENERATION_BYTES: Final = 4
# Size at which a shared row counts as full. It is low enough that RocksDB rarely moves such a row into a blob file.
FULL_BYTES: Final = 3000

_TIMESTAMP_BYTES: Final = 14
_HEAD_BYTES: Final = GENERATION_BYTES + _TIMESTAMP_BYTES
_LENGTHS: Final = Struct(">II")  # the lengths of a tail and of its receipt
_SIZES: Final = Struct(">4sQQ")  # a generation, the size of its receipts, and the size of its responses


@final
class _Sizes:
    """The bytes that one generation's receipts and responses take."""

    def __init__(self, receipts: int = 0, responses: int = 0) -> None:
        self.receipts = receipts
        self.responses = responses


@final
class ReceiptRows:
    """The stored receipts, plus the uncommitted changes, which `write` hands over."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        # Working copies of shared rows, by head. Lookups load them, `put_receipt` appends to them, and `write` stores
        # them. A row that does not exist yet is empty.
        self._shared_rows: dict[bytes, bytes] = {}
        self._overflow_receipts: dict[bytes, bytes] = {}  # receipts that did not fit into their shared row, by row key
        self._responses: dict[bytes, bytes] = {}
        self._expired_generations: list[bytes] = []  # the generations to delete at the commit
        self._drops_responses = False
        self._sizes: dict[bytes, _Sizes] = defaultdict(_Sizes)  # by generation
        self.changed_bytes = 0  # the size of the receipts and responses that are not committed yet
        self._load()
        store.on_swap.append(self._load)  # called when a snapshot replaces the state

    def _load(self) -> None:
        self._shared_rows = {}
        encoded_sizes = self._store.get(SIZES_ROW) or b""
        self._sizes.clear()
        for generation, receipts, responses in _SIZES.iter_unpack(encoded_sizes):
            self._sizes[generation] = _Sizes(receipts, responses)
        self._update_total()

    def _update_total(self) -> None:
        self._store.receipt_bytes = sum([sizes.receipts + sizes.responses for sizes in self._sizes.values()])

    def has_generation(self, generation: bytes) -> bool:
        return generation in self._sizes

    def response_bytes(self, generation: bytes) -> int:
        return self._sizes[generation].responses if generation in self._sizes else 0

    def receipt(self, name: bytes) -> bytes | None:
        """Return the receipt of a name, or None. This also loads its shared row, which `put_receipt` relies on."""
        head = name[:_HEAD_BYTES]
        tail = name[_HEAD_BYTES:]
        shared_row = self._shared_rows.get(head)
        if shared_row is None:
            shared_row = self._store.get(SHARED + head) or b""
            self._shared_rows[head] = shared_row

        # The substring test is fast, and rules out most names without parsing the row.
        receipt = _find_receipt(shared_row, tail) if tail in shared_row else None
        if receipt is not None or len(shared_row) < FULL_BYTES:
            return receipt
        # The shared row is full, so the receipt may have a row of its own, uncommitted or stored.
        row_key = OVERFLOW + name
        return self._overflow_receipts.get(row_key) or self._store.get(row_key)

    def is_stored(self, name: bytes) -> bool:
        """Whether a receipt is committed. Unlike `receipt`, this may be called outside of apply."""
        shared_row = self._store.get(SHARED + name[:_HEAD_BYTES]) or b""
        return _find_receipt(shared_row, name[_HEAD_BYTES:]) is not None or self._store.get(OVERFLOW + name) is not None

    def response(self, name: bytes) -> bytes | None:
        row_key = RESPONSES + name
        if row_key in self._responses:
            return self._responses[row_key]
        return None if self._drops_responses else self._store.get(row_key)

    def put_receipt(self, name: bytes, receipt: bytes) -> None:
        """Store a receipt. Its name must have been looked up since the last commit."""
        head = name[:_HEAD_BYTES]
        shared_row = self._shared_rows[head]
        if len(shared_row) < FULL_BYTES:
            tail = name[_HEAD_BYTES:]
            self._shared_rows[head] = b"".join((shared_row, _LENGTHS.pack(len(tail), len(receipt)), tail, receipt))
        else:
            self._overflow_receipts[OVERFLOW + name] = receipt

        size = len(name) + len(receipt)
        self._sizes[name[:GENERATION_BYTES]].receipts += size
        self.changed_bytes += size

    def put_response(self, name: bytes, response: bytes) -> None:
        row_key = RESPONSES + name
        self._responses[row_key] = response
        size = len(row_key) + len(response)
        self._sizes[name[:GENERATION_BYTES]].responses += size
        self.changed_bytes += size

    def keep_only(self, generations: list[bytes]) -> None:
        """Delete all other generations at the commit."""
        for generation in list(self._sizes):
            if generation not in generations:
                del self._sizes[generation]
                self._expired_generations.append(generation)

    def drop_responses(self) -> None:
        """Delete all stored responses at the commit. Their receipts stay."""
        for sizes in self._sizes.values():
            if sizes.responses:
                sizes.responses = 0
                self._drops_responses = True
        self._responses = {}

    def write(self, batch: WriteBatch) -> None:
        """Move the changes into the batch that commits them."""
        shared_rows = self._shared_rows
        self._shared_rows = {}
        if not (self.changed_bytes or self._expired_generations or self._drops_responses):
            return

        if self._drops_responses:
            batch.delete_range(RESPONSES, schema.after(RESPONSES))
        put = batch.put
        for head, value in shared_rows.items():
            if value:
                put(SHARED + head, value)
        for rows in (self._overflow_receipts, self._responses):
            for row_key, value in rows.items():
                put(row_key, value)

        # Delete expired generations last, since this batch may just have written rows in them.
        for generation in self._expired_generations:
            for kind in (SHARED, OVERFLOW, RESPONSES):
                batch.delete_range(kind + generation, schema.after(kind + generation))

        put(SIZES_ROW, self._encode_sizes())
        self._update_total()

        self._overflow_receipts = {}
        self._responses = {}
        self._expired_generations = []
        self._drops_responses = False
        self.changed_bytes = 0

    def _encode_sizes(self) -> bytes:
        encoded = b""
        for generation in sorted(self._sizes):
            sizes = self._sizes[generation]
            encoded += _SIZES.pack(generation, sizes.receipts, sizes.responses)
        return encoded


def _find_receipt(shared_row: bytes, tail: bytes) -> bytes | None:
    """Return the receipt in a shared row whose name has this tail, or None."""
    next_item_at = 0
    while next_item_at < len(shared_row):
        tail_bytes, receipt_bytes = _LENGTHS.unpack_from(shared_row, next_item_at)
        tail_at = next_item_at + _LENGTHS.size
        receipt_at = tail_at + tail_bytes
        next_item_at = receipt_at + receipt_bytes
        if shared_row[tail_at:receipt_at] == tail:
            return shared_row[receipt_at:next_item_at]
    return None

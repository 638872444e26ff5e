"""The rows that remember the outcomes of writes with an idempotency key.

A *receipt* is the encoded outcome of one such write (state/receipts.py), with which a retry is answered.

    i                    -> for each generation: its number, the size of its receipts, and the size of its responses
    i s GENERATION HEAD  -> the receipts of the keys that begin with HEAD, each as LENGTHS TAIL RECEIPT
    i k GENERATION KEY   -> a receipt that has its own row, because its shared row was full
    i r GENERATION KEY   -> a response that is large or may hold values

With one row for each idempotency key, reading and writing that row would be most of the key's cost. So rows are shared.
A key is split into HEAD and TAIL, where HEAD is as long as the timestamp that a timed key begins with. The keys of one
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
_HEAD_BYTES: Final = GENERATION_BYTES + 14  # the generation, and 14 bytes of the key
_LENGTHS: Final = Struct(">II")  # the lengths of TAIL and of RECEIPT
_SIZES: Final = Struct(">4sQQ")  # a generation, the size of its receipts, and the size of its responses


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
        self._shared_rows: dict[bytes, bytes] = {}
        self._overflow_receipts: dict[bytes, bytes] = {}  # receipts that did not fit into their shared row, by row key
        self._responses: dict[bytes, bytes] = {}
        self._expired_generations: list[bytes] = []  # the generations to delete at the commit
        self._drops_responses = False
        self._sizes: dict[bytes, _Sizes] = {}  # by generation
        self.changed_bytes = 0  # the size of the receipts and responses that are not committed yet
        self._load()
        store.on_swap.append(self._load)  # called when a snapshot replaces the state

    def _load(self) -> None:
        self._shared_rows = {}
        encoded_sizes = self._store.get(schema.RECEIPT) or b""
        self._sizes = {}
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
        """Return the receipt of a name, or None. This also caches its shared row, which `put_receipts` relies on."""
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
        row_key = RECEIPTS + name
        return self._overflow_receipts.get(row_key) or self._store.get(row_key)

    def is_stored(self, name: bytes) -> bool:
        """Whether a receipt is committed. Unlike `receipt`, this may be called outside of apply."""
        shared_row = self._store.get(SHARED + name[:_HEAD_BYTES]) or b""
        return _find_receipt(shared_row, name[_HEAD_BYTES:]) is not None or self._store.get(RECEIPTS + name) is not None

    def has_any(self, names: list[bytes]) -> bool:
        """Whether any of these names has a receipt. This is much faster than calling `receipt` for each."""
        heads = {name[:_HEAD_BYTES] for name in names}
        shared_rows = self._shared_rows
        unread_heads = [head for head in heads if head not in shared_rows]
        for position, shared_row in enumerate(
            self._store.engine.get_uncached([SHARED + head for head in unread_heads])
        ):
            shared_rows[unread_heads[position]] = shared_row or b""

        heads_with_rows = {head for head in heads if shared_rows[head]}
        if not heads_with_rows:
            return False
        return any(self.receipt(name) for name in names if name[:_HEAD_BYTES] in heads_with_rows)

    def response(self, name: bytes) -> bytes | None:
        row_key = RESPONSES + name
        if row_key in self._responses:
            return self._responses[row_key]
        return None if self._drops_responses else self._store.get(row_key)

    def put_receipts(self, names: list[bytes], receipts: list[bytes]) -> None:
        """Store receipts. Each name must have been looked up in this write group."""
        shared_rows = self._shared_rows
        pack = _LENGTHS.pack
        # Sizes are added up for each run of names of one generation.
        generation = names[0][:GENERATION_BYTES]
        size = 0
        for position, name in enumerate(names):
            if not name.startswith(generation):
                self._add_to_sizes(generation, receipt_bytes=size)
                generation = name[:GENERATION_BYTES]
                size = 0

            head = name[:_HEAD_BYTES]
            tail = name[_HEAD_BYTES:]
            receipt = receipts[position]
            shared_row = shared_rows[head]
            if len(shared_row) < FULL_BYTES:
                shared_rows[head] = b"".join((shared_row, pack(len(tail), len(receipt)), tail, receipt))
            else:
                self._overflow_receipts[RECEIPTS + name] = receipt
            size += len(name) + len(receipt)
        self._add_to_sizes(generation, receipt_bytes=size)

    def put_response(self, name: bytes, response: bytes) -> None:
        row_key = RESPONSES + name
        self._responses[row_key] = response
        self._add_to_sizes(name[:GENERATION_BYTES], response_bytes=len(row_key) + len(response))

    def _add_to_sizes(self, generation: bytes, receipt_bytes: int = 0, response_bytes: int = 0) -> None:
        sizes = self._sizes.get(generation)
        if sizes is None:
            sizes = _Sizes(receipts=0, responses=0)
            self._sizes[generation] = sizes
        sizes.receipts += receipt_bytes
        sizes.responses += response_bytes
        self.changed_bytes += receipt_bytes + response_bytes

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
        """Move the changes into the batch that commits the write group."""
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

        # Delete expired generations last, since this write group may just have written rows in them.
        for generation in self._expired_generations:
            for kind in (SHARED, RECEIPTS, RESPONSES):
                batch.delete_range(kind + generation, schema.after(kind + generation))

        encoded_sizes = b""
        for generation in sorted(self._sizes):
            sizes = self._sizes[generation]
            encoded_sizes += _SIZES.pack(generation, sizes.receipts, sizes.responses)
        put(schema.RECEIPT, encoded_sizes)

        self._overflow_receipts = {}
        self._responses = {}
        self._expired_generations = []
        self._drops_responses = False
        self.changed_bytes = 0
        self._update_total()


def _find_receipt(shared_row: bytes, tail: bytes) -> bytes | None:
    """Find a receipt in a shared row. `tail` is the last part of the receipt's idempotency key."""
    next_item_at = 0
    while next_item_at < len(shared_row):
        tail_bytes, receipt_bytes = _LENGTHS.unpack_from(shared_row, next_item_at)
        tail_at = next_item_at + _LENGTHS.size
        receipt_at = tail_at + tail_bytes
        next_item_at = receipt_at + receipt_bytes
        if shared_row[tail_at:receipt_at] == tail:
            return shared_row[receipt_at:next_item_at]
    return None

"""Exactly-once writes: apply remembers the outcome of a request that has an idempotency key (Raft thesis, 6.3).

The member that receives such a request adds an idempotency tag. Apply stores a receipt under the tag's key and user:

    tag        DIGEST GENERATION KEY        the digest is that of the client's request
    user tag   TAG [0x00 USER]              so that the keys of different users never clash
    name       GENERATION KEY [0x00 USER]   the name of the receipt's row
    receipt    DIGEST KIND REVISION REST

    KIND            REST
    INLINE          the response
    SEPARATE        whether the txn's compares held; the response has a row of its own, if it was kept
    a status code   the message of the error that refused the request

Log time is divided into generations of RETENTION_MS, and only the current one and its two neighbours are kept. A key
with a timestamp belongs to the generation of that time, and is refused outside of these three, so it can never be
applied twice. Any other key is *opaque*, and belongs to the generation in which it was first applied.

All of this is replicated state, so the constants and texts here can change only with a feature level.
"""

from struct import Struct
from typing import Final, final

from kvstore import errors
from kvstore.common.idempotency import KEY_OUT_OF_TIME, KEY_REUSED, RETENTION_MS
from kvstore.errors import Code, KvError
from kvstore.store.state.mvcc.receipts import GENERATION_BYTES, ReceiptRows
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.txn.txn import AppliedResult

DIGEST_BYTES: Final = 8
# Stands in for the generation in an idempotency tag if the idempotency key has no timestamp.
OPAQUE: Final = b"\xff" * GENERATION_BYTES
INLINE_BYTES_MAX: Final = 512  # a response up to this size is always stored for repeats
RESPONSES_BYTES_MAX: Final = 128 << 20  # maximum total size of separately stored responses per generation
# One response may take 1/RESPONSE_PARTS of the remaining space, so that large responses leave room for small ones.
RESPONSE_PARTS: Final = 64

# Where the parts of a tag begin.
_GENERATION_AT: Final = DIGEST_BYTES
_KEY_AT: Final = _GENERATION_AT + GENERATION_BYTES

_GENERATION_NS: Final = RETENTION_MS * 1_000_000
# DIGEST KIND REVISION. `pack` accepts a whole tag for the digest, since it keeps only the first DIGEST_BYTES.
_RECEIPT_HEAD: Final = Struct(f">{DIGEST_BYTES}sBQ")
# The two KINDs of an applied request. No error has either as its status code.
_INLINE: Final = 0
_SEPARATE: Final = 255
_NOT_KEPT: Final = KvError(Code.RESOURCE_EXHAUSTED, "kvstore: it was too large to keep for a repeat, or was erased")
# What an error says about the compares, by the REST of a SEPARATE receipt. REST is empty if there was no txn.
_COMPARES_TEXT: Final = {b"": "", b"\0": " (its compares failed)", b"\1": " (its compares succeeded)"}
# Refusals with these codes get no receipt, because the same request may succeed later.
_TRANSIENT_CODES: Final = frozenset(
    (Code.RESOURCE_EXHAUSTED, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.UNAVAILABLE, Code.DATA_LOSS)
)


def generation_of(time_ms: int) -> bytes:
    return (time_ms // RETENTION_MS).to_bytes(GENERATION_BYTES, "big")


@final
class Receipts:
    """Looks up and stores receipts. Apply calls `recall` before a request, and a `remember` method after a new one."""

    def __init__(self, store: MvccStore) -> None:
        self.rows = ReceiptRows(store)
        self._generation_number = -1  # the number of the current generation, or -1 before the first entry
        self._live_generations: list[bytes] = []  # the ids of the previous, current and next generation
        # Counts since this process started, for /metrics.
        self.repeats = 0
        self.reused = 0
        self.out_of_time = 0

    def begin_entry(self, time_ns: int) -> None:
        """Delete the receipts of generations that are too old at this log time."""
        number = time_ns // _GENERATION_NS
        if number != self._generation_number:
            self._generation_number = number
            start_times_ms = [max(0, number + step) * RETENTION_MS for step in (-1, 0, 1)]
            self._live_generations = [generation_of(start_ms) for start_ms in start_times_ms]
            self.rows.keep_only(self._live_generations)

    def _possible_names(self, tag: bytes, user: str) -> list[bytes]:
        """Return the row names under which the tag's receipt may be stored. A new receipt gets the first name.

        The list is empty if the timestamp in the idempotency key is too old or too far in the future.
        """
        generation = tag[_GENERATION_AT:_KEY_AT]
        user_tag = tag + b"\0" + user.encode() if user else tag  # an idempotency key has no zero bytes
        if generation != OPAQUE:
            return [user_tag[_GENERATION_AT:]] if generation in self._live_generations else []

        # An opaque key does not say when it was first applied.
        previous, current, _ = self._live_generations
        key = user_tag[_KEY_AT:]
        if self.rows.has_generation(previous):
            return [current + key, previous + key]
        return [current + key]

    def recall(self, tag: bytes, user: str) -> bytes | AppliedResult | KvError:
        """Look up a tag. Return the name for its receipt if its key is new, or else the stored result or an error."""
        names = self._possible_names(tag, user)
        if not names:
            self.out_of_time += 1
            return KEY_OUT_OF_TIME
        for name in names:
            receipt = self.rows.receipt(name)
            if receipt is None:
                continue
            is_same_request = receipt[:DIGEST_BYTES] == tag[:DIGEST_BYTES]
            if not is_same_request:
                self.reused += 1
                return KEY_REUSED
            self.repeats += 1
            return self._result_of(name, receipt)
        return names[0]

    def has_receipt(self, tag: bytes, user: str) -> bool:
        """Whether apply would take a request with this tag for a repeat."""
        if not self._live_generations:
            return False  # no entry has been applied since the start
        return any(map(self.rows.is_stored, self._possible_names(tag, user)))

    def _result_of(self, name: bytes, receipt: bytes) -> AppliedResult | KvError:
        _, kind, revision = _RECEIPT_HEAD.unpack_from(receipt)
        rest = receipt[_RECEIPT_HEAD.size :]
        if kind == _INLINE:
            return AppliedResult(revision, rest)
        if kind == _SEPARATE:
            response = self.rows.response(name)
            if response is None:
                return errors.applied_without_response(revision, _NOT_KEPT, _COMPARES_TEXT[rest])
            return AppliedResult(revision, response)
        return KvError(Code(kind), rest.decode())  # the request was refused

    def response_bytes_max(self, name: bytes) -> int:
        """Return the size of the largest response that would be kept under this name."""
        generation = name[:GENERATION_BYTES]
        used = self.rows.response_bytes(generation)
        return max(INLINE_BYTES_MAX, (RESPONSES_BYTES_MAX - used) // RESPONSE_PARTS)

    def remember_refusal(self, name: bytes, tag: bytes, error: KvError) -> None:
        """Store a refusal, so that a duplicate still in flight cannot succeed after the caller has seen the error."""
        if error.code not in _TRANSIENT_CODES and error != errors.AUTH_OLD_REVISION:
            self.rows.put_receipt(name, _RECEIPT_HEAD.pack(tag, int(error.code), 0) + error.message.encode())

    def remember(
        self, name: bytes, tag: bytes, revision: int, body: bytes | None, has_values: bool, succeeded: bool | None
    ) -> None:
        """Store the receipt of an applied request. `body` is None unless every member has built the response.

        A response with values gets a row of its own, so that an erasure can remove it and leave the receipt.
        `succeeded` is the result of the txn's compares, or None if the request has no txn.
        """
        if body is not None:
            fits_inline = not has_values and len(body) <= INLINE_BYTES_MAX
            if fits_inline:
                self.rows.put_receipt(name, _RECEIPT_HEAD.pack(tag, _INLINE, revision) + body)
                return
            fits_separately = len(body) <= self.response_bytes_max(name)
            if fits_separately:
                self.rows.put_response(name, body)

        # The receipt is the same whether or not the response has got a row, since an erasure may remove that anyway.
        compares = b"" if succeeded is None else bytes([succeeded])
        self.rows.put_receipt(name, _RECEIPT_HEAD.pack(tag, _SEPARATE, revision) + compares)

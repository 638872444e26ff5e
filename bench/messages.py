"""Encodes requests without protobuf, to save CPU, and checks their responses.

Keys are numbered in the order of their puts and never reused. So each put creates a key, and each get finds a key.
"""

import itertools
import random
from typing import Final

from bench.load import Operation
from raft.varint import varint

VALUE_BYTES: Final = 256
STRIDE: Final = 7919  # between the keys of two gets; a prime, so that all keys are visited and caches do not help
UNSURE: Final = 2000  # newest keys that are not read, since their puts may still be under way
POOL: Final = random.Random(1).randbytes(4 << 20)
STEP: Final = 257  # between two values in the pool, so that values of neighbouring keys do not overlap
PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
TXN = "/etcdserverpb.KV/Txn"


def field(number: int, value: bytes) -> bytes:
    """Encode a field of type bytes or message."""
    return varint(number << 3 | 2) + varint(len(value)) + value


class Keys:
    """The keys of a cluster, and operations on them."""

    def __init__(self, prefix: bytes = b"bench/") -> None:
        self.prefix = prefix
        self._written = itertools.count()
        self.count = 0  # puts that have been started
        self._read = itertools.count()

    def key(self, number: int) -> bytes:
        return self.prefix + b"%012d" % number

    def fresh(self) -> bytes:
        """A new key."""
        number = next(self._written)
        self.count = number + 1
        return self.key(number)

    def known(self) -> bytes:
        """An existing key."""
        return self.key(next(self._read) * STRIDE % max(1, self.count - UNSURE))

    def put(self, value_bytes: int = VALUE_BYTES) -> Operation:
        starts = len(POOL) - value_bytes
        first = self.key(0)  # all keys have the same length
        key_head = field(1, first)[: -len(first)]
        head = field(2, b"v" * value_bytes)[:-value_bytes]

        def message() -> bytes:
            key = self.fresh()
            start = self.count * STEP % starts
            return b"".join((key_head, key, head, POOL[start : start + value_bytes]))

        return Operation(PUT, message, writes=1)

    def get(self) -> Operation:
        head = field(1, self.key(0)).removesuffix(self.key(0))
        return Operation(RANGE, lambda: head + self.known(), right=_has_value)


def _has_value(response: bytes) -> bool:
    return len(response) > VALUE_BYTES

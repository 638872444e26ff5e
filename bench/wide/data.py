"""The keys that a store begins with. Each was put in generation "a", and then every tenth in generation "b"."""

import base64
import random
from typing import Final

PREFIX: Final = "/data/"
VALUE_BYTES: Final = 256
_NOISE: Final = base64.b64encode(random.Random(1).randbytes(3 << 20))  # text, which is what people read with kvctl


def key(number: int, prefix: str = PREFIX) -> bytes:
    return f"{prefix}{number:08}".encode()


def value(number: int, generation: str = "", size: int = VALUE_BYTES) -> bytes:
    """Return a key's value in a generation, by default its last. It begins with that generation and the number."""
    stamp = f"{generation or ('a' if number % 10 else 'b')}{number:08}".encode()
    start = number * 8209 % (len(_NOISE) - size)
    return stamp + _NOISE[start : start + size - len(stamp)]


def prefix_of(size: int) -> str:
    """Return the prefix of the first `size` keys. A size is a power of ten."""
    return PREFIX + "0" * (9 - len(str(size)))

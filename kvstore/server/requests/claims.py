"""Turns a call's idempotency key into the claim that goes into the log with its request (state/receipts.py)."""

import re
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from kvstore.common.idempotency import BAD_KEY, IDEMPOTENCY_KEY, KEY_LENGTH_MAX
from kvstore.rpc.server.base import Caller
from kvstore.state.receipts import DIGEST_BYTES, OPAQUE, generation_of

_TIMED: Final = re.compile(r"@[0-9a-f]{12}\.")
_TIME_LENGTH: Final = 14
_hasher: Final = blake2b(digest_size=DIGEST_BYTES).copy


def claim_of(caller: Caller, method: bytes, request: bytes) -> bytes:
    """Return the claim, or b"" if the call has no key. Raises KvError.

    method: tells apart requests of different methods that have the same bytes. None may be a prefix of another.
    request: as the client sent it, since what a member fills in differs between attempts. It must not hold a password.
    """
    key = caller.text(IDEMPOTENCY_KEY)
    if not key:
        return b""
    if len(key) > KEY_LENGTH_MAX or not (key.isascii() and key.isprintable()):
        raise BAD_KEY.fresh()
    digest = _hasher()
    digest.update(method + request)
    return digest.digest() + _generation(key[:_TIME_LENGTH]) + key.encode()


@lru_cache(maxsize=256)
def _generation(start: str) -> bytes:
    """Return the generation of the keys that begin like this. Under load, many keys have the same millisecond."""
    return generation_of(int(start[1:-1], 16)) if _TIMED.fullmatch(start) else OPAQUE

"""The requests that a mirror sends to its two clusters. They are retried for as long as a cluster is unavailable.

A copy may have another prefix than its original, as in config/a and backup/config/a. Here, `key` is always the key of
the original. A deadline is the Unix time at which a key expires.
"""

import asyncio
import hashlib
import re
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from kvstore.client import Client, errors, txn
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.types import ExpireResult, GetResult, TxnResult
from kvstore.common.reserved import MIRROR_KEYS
from kvstore.kvctl.copying import TTLS_UNSUPPORTED, Warnings, read_deadlines
from kvstore.kvctl.failures import Failure, explain
from kvstore.kvctl.formats import text_of

RETRY_SECONDS: Final = 1.0

Values: TypeAlias = dict[bytes, bytes | None]  # the new value of each key; None deletes the key


@dataclass(frozen=True, slots=True)
class Deadlines:
    """What the source has reported about the TTLs of some keys."""

    by_key: dict[bytes, float] = field(default_factory=dict)  # only the keys that have a TTL
    deleted_keys: set[bytes] = field(default_factory=set)


class Position(NamedTuple):
    """How far a mirror has come. The destination stores it, so that it is lost and restored with the copies."""

    revision: int  # the source's
    is_copying: bool = False  # the copy of the keys at that revision is incomplete, or --rev has skipped it

    def encode(self) -> bytes:
        return b"%d copying" % self.revision if self.is_copying else b"%d" % self.revision


async def read_source_deadlines(source: Client, keys: Sequence[bytes]) -> Deadlines:
    existing = await with_retries("source", lambda: read_deadlines(source, keys))
    return Deadlines(
        by_key={key: deadline for key, deadline in existing.items() if deadline is not None},
        deleted_keys={key for key in keys if key not in existing},
    )


@dataclass(slots=True)
class Destination:
    """The cluster that holds the copies."""

    client: Client
    source_prefix: bytes
    prefix: bytes
    ops_max: int  # the most operations in one transaction
    stores_ttls: bool  # false with --no-ttls, or once the cluster has refused a TTL
    ttl_seconds_min: float  # a shorter TTL is raised to this
    warn: Warnings
    position_key: bytes = b""  # empty if no position is stored

    def key_of_copy(self, key: bytes) -> bytes:
        return self.prefix + key.removeprefix(self.source_prefix)

    def key_of_original(self, copy_key: bytes) -> bytes:
        return self.source_prefix + copy_key.removeprefix(self.prefix)

    async def read_position(self, source_id: int) -> Position | None:
        """Return where an earlier run has stopped, or None if it has left no copies. Later writes store a position."""
        name = hashlib.sha256(repr((self.source_prefix, self.prefix)).encode()).hexdigest()[:16]
        key = MIRROR_KEYS + f"{source_id:x}-{name}".encode()
        # The put never runs, but needs the permission.
        reads = [txn.get(key), txn.get(self.prefix, prefix=True, count_only=True)]
        try:
            result = await with_retries("destination", lambda: self.client.txn(then=reads, otherwise=[txn.put(key)]))
        except errors.PermissionDenied:
            self.warn(
                "after a restart, this mirror will miss the deletes made meanwhile: in the destination, the user "
                f"needs readwrite on the copies and on {key.decode()}"
            )
            return None
        self.position_key = key
        stored, copies = result.responses
        assert isinstance(stored, GetResult)
        if stored.value is None or not copies:
            return None
        if match := re.fullmatch(rb"(\d{1,18})( copying)?", stored.value):
            return Position(int(match[1]), is_copying=bool(match[2]))
        raise self.cannot_resume(f"the stored position is invalid: {text_of(stored.value[:100])}")

    def cannot_resume(self, cause: str) -> Failure:
        first_step = f"delete the key {self.position_key.decode()} in the destination, " if self.position_key else ""
        return Failure(
            f"the mirror cannot go on: {cause}. To start anew, {first_step}remove stale copies with "
            "`kvctl apply --from-cluster`, and run the mirror without --rev"
        )

    async def write(self, values: Values, deadlines: Deadlines, position: Position | None = None) -> None:
        """Put and delete copies in one transaction. If the cluster does not support TTLs, do without them."""
        last = [txn.put(self.position_key, position.encode())] if position and self.position_key else []
        if values or last:
            await _write_with_retries(lambda: self._send_values(values, deadlines, last))

    async def _send_values(self, values: Values, deadlines: Deadlines, last: Sequence[txn.AnyRequest]) -> TxnResult:
        if self.stores_ttls:
            operations = [
                self._operation(key, value, self._ttl_of_copy(key, deadlines)) for key, value in values.items()
            ]
            try:
                return await self.client.txn(then=[*operations, *last])
            except errors.Unimplemented:  # the cluster is etcd
                self.warn(f"{TTLS_UNSUPPORTED} once the mirror stops")
                self.stores_ttls = False

        operations = [self._operation(key, value, ttl=None) for key, value in values.items()]
        return await self.client.txn(then=[*operations, *last])

    def _operation(self, key: bytes, value: bytes | None, ttl: float | None) -> txn.AnyRequest:
        if value is None:
            return txn.delete(self.key_of_copy(key))
        return txn.put(self.key_of_copy(key), value, ttl=ttl)

    async def renew(self, keys: list[bytes], deadlines: Deadlines) -> list[bytes]:
        """Give the copies the TTLs of their originals. Return the keys whose copies have already expired."""
        result = await _write_with_retries(lambda: self._send_renewals(keys, deadlines))
        expired_keys = []
        for key, response in zip(keys, result.responses, strict=True):
            if isinstance(response, ExpireResult) and not response.exists:
                expired_keys.append(key)
        return expired_keys

    async def _send_renewals(self, keys: list[bytes], deadlines: Deadlines) -> TxnResult:
        operations = [txn.expire(self.key_of_copy(key), self._ttl_of_copy(key, deadlines)) for key in keys]
        return await self.client.txn(then=operations)

    def _ttl_of_copy(self, key: bytes, deadlines: Deadlines) -> float | None:
        if key in deadlines.deleted_keys:
            # The original's TTL is unknown. Use a short one, in case the mirror stops before it replicates the delete.
            return self.ttl_seconds_min
        deadline = deadlines.by_key.get(key)
        if deadline is None:
            return None
        return max(deadline - time.time(), self.ttl_seconds_min)


async def _write_with_retries(call: Callable[[], Awaitable[TxnResult]]) -> TxnResult:
    try:
        return await with_retries("destination", keeping_keys(call))
    except errors.ClientError as error:
        raise explain(error, f"the destination refused a write: {error}") from None


async def with_retries[R](cluster: str, call: Callable[[], Awaitable[R]]) -> R:
    """Retry a call until the cluster responds. The first failure is reported on stderr."""
    reported = False
    while True:
        try:
            return await call()
        except (*OUTAGE_ERRORS, errors.Overloaded) as error:
            if isinstance(error, errors.NoSpace):
                raise
            if not reported:
                print(f"the {cluster} cluster is unavailable, retrying: {error}", file=sys.stderr)
                reported = True
        await asyncio.sleep(RETRY_SECONDS)

"""Values of any size that are written and read atomically.

    records/PATH/          the value, or the id and number of its parts
    parts/PATH/UPLOAD/N    the parts of a large value, which never change

Parts are written first, with a TTL. One transaction then writes the record, removes the TTL of its parts and deletes
all other parts of that path. Readers therefore never find an incomplete value, and the cluster itself deletes what a
crashed writer has left. A writer that is refused deletes its own parts, since they count towards the quotas.
"""

from collections.abc import Sequence
from contextlib import suppress
from math import ceil, isqrt
from time import monotonic
from typing import Final
from uuid import uuid4

from kvstore.client import Client, KeyValue, txn
from kvstore.client.errors import ClientError, DataLoss, DeadlineExceeded, RequestTooLarge, Unavailable
from kvstore.client.types import prefix_end
from kvstore.contrib.key_paths import Scan

PART_BYTES: Final = 512 * 1024  # larger log entries would delay other clients' writes
PART_BYTES_MIN: Final = 2048
UPLOAD_SECONDS: Final = 600.0

# The first byte of a record
_WHOLE: Final = b"="  # =VALUE
_SPLIT: Final = b">"  # >UPLOAD/ COUNT, where UPLOAD is a random id and COUNT the number of parts


class Records:
    """Stores values of any size under a prefix. Each path ends with a slash, and none is a prefix of another."""

    def __init__(self, client: Client, prefix: bytes) -> None:
        self._client = client
        self._records = prefix + b"records/"
        self._parts = prefix + b"parts/"

    async def read(self, path: bytes) -> tuple[bytes | None, int]:
        """Return a record's value and revision, or None and 0."""
        stored = await self._client.get(self._records + path)
        if not stored.kvs:
            return None, 0
        return await self._read_value(stored.kvs[0])

    async def read_all(self, prefix: bytes) -> dict[bytes, bytes]:
        """Return the values of the records whose paths have this prefix. They are read in the order of their paths."""
        values = {}
        async for record in Scan(self._client, self._records + prefix):
            value, _ = await self._read_value(record)
            if value is None:  # a concurrent delete is under way, so discard the partial result
                return {}
            values[record.key.removeprefix(self._records)] = value
        return values

    async def _read_value(self, record: KeyValue) -> tuple[bytes | None, int]:
        """Return a record's value and revision. If it is replaced while its parts are read, follow the new record."""
        if record.value.startswith(_WHOLE):
            return record.value.removeprefix(_WHOLE), record.mod_revision
        path = record.key.removeprefix(self._records)
        upload, count = record.value[len(_SPLIT) :].split()
        parts = [part.value async for part in Scan(self._client, self._parts + path + upload, expected=8)]
        if len(parts) == int(count):
            return b"".join(parts), record.mod_revision
        # Parts are missing, which is normal only if the record has been replaced or deleted meanwhile.
        current = await self._client.get(record.key)
        if current.value == record.value:
            raise DataLoss(
                f"{record.key!r} has only {len(parts)} of its {int(count)} parts; were keys deleted by hand?"
            )
        if not current.kvs:
            return None, 0
        return await self._read_value(current.kvs[0])

    async def write(
        self, path: bytes, value: bytes, *, revision: int | None = None, also: Sequence[txn.Request] = ()
    ) -> bool:
        """Try to write a record, and return whether it was written.

        The record is not written if another writer or a deletion has removed the uploaded parts meanwhile.

        revision: write only if the record still has this revision. 0 requires that there is no record.
        also: operations that take effect together with the write.
        """
        part_bytes = min(len(value), PART_BYTES)
        while True:
            try:
                return await self._write(path, value, part_bytes, revision, also)
            except RequestTooLarge:  # the members have a low --max-request-bytes, or the keys are very long
                part_bytes //= 2
                if part_bytes < PART_BYTES_MIN:
                    raise

    async def _write(
        self, path: bytes, value: bytes, part_bytes: int, revision: int | None, also: Sequence[txn.Request]
    ) -> bool:
        key = self._records + path
        all_parts = self._parts + path
        conditions = [] if revision is None else [txn.mod_revision(key).equals(revision)]
        if len(value) <= part_bytes:
            then: list[txn.AnyRequest] = [txn.put(key, _WHOLE + value), txn.delete(all_parts, prefix=True), *also]
            return (await self._client.txn(conditions, then)).succeeded

        upload = uuid4().hex.encode() + b"/"
        own_parts = all_parts + upload
        record = b"%b%b %d" % (_SPLIT, upload, ceil(len(value) / part_bytes))
        discard = [txn.delete(own_parts, prefix=True)]
        try:
            keys = await self._upload(own_parts, value, part_bytes)
            # It is enough to check the first part: it expires before the others, and a deletion removes all parts.
            conditions.append(txn.version(keys[0]).greater(0))
            then = [
                txn.put(key, record),
                # Delete the parts of all other uploads, which sort before or after this one.
                txn.delete(all_parts, own_parts),
                txn.delete(prefix_end(own_parts), prefix_end(all_parts)),
                _as_nested_txns([txn.expire(part, ttl=None) for part in keys]),
                *also,
            ]
            return (await self._client.txn(conditions, then, otherwise=discard)).succeeded
        except Unavailable:
            raise  # trying to delete the parts would only delay the error
        except ClientError:
            # Delete the uploaded parts, unless an earlier attempt has written the record that refers to them.
            with suppress(ClientError):
                await self._client.txn([txn.value(key).equals(record)], otherwise=discard)
            raise

    async def _upload(self, prefix: bytes, value: bytes, part_bytes: int) -> list[bytes]:
        keys = []
        deadline = monotonic() + UPLOAD_SECONDS
        for number, start in enumerate(range(0, len(value), part_bytes)):
            keys.append(b"%b%08d" % (prefix, number))
            await self._client.put(keys[-1], value[start : start + part_bytes], ttl=UPLOAD_SECONDS)
            if monotonic() > deadline:  # the first part has expired, and another attempt would be as slow
                raise DeadlineExceeded(f"could not upload {len(value)} bytes within {UPLOAD_SECONDS:g} seconds")
        return keys

    def deletion(self, prefix: bytes) -> list[txn.Request]:
        """Return the operations that delete the records whose paths have this prefix."""
        return [txn.delete(self._records + prefix, prefix=True), txn.delete(self._parts + prefix, prefix=True)]


def _as_nested_txns(operations: Sequence[txn.AnyRequest]) -> txn.AnyRequest:
    """Split n operations into about sqrt(n) nested transactions.

    --max-txn-ops counts only the operations along one path of nesting, so this keeps the transaction under that limit.
    """
    width = isqrt(len(operations))
    groups = [operations[start : start + width] for start in range(0, len(operations), width)]
    return txn.txn(then=[txn.txn(then=group) for group in groups])

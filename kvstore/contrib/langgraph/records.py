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
from typing import Final, NamedTuple
from uuid import uuid4

from kvstore.client import Client, KeyValue, txn
from kvstore.client.errors import ClientError, DataLoss, DeadlineExceeded, RequestTooLarge, Unavailable
from kvstore.client.types import prefix_end
from kvstore.contrib.key_paths import Scan
from kvstore.pb.rpc_pb2 import Compare

PART_BYTES: Final = 512 * 1024  # larger log entries would delay other clients' writes
PART_BYTES_MIN: Final = 2048
FIRST_PAGE_PARTS: Final = 8  # parts are large, so the first request of a read asks for only this many
UPLOAD_SECONDS: Final = 600.0

# The first byte of a record
_WHOLE: Final = b"="  # =VALUE
_SPLIT: Final = b">"  # >UPLOAD/ COUNT


class Stored(NamedTuple):
    value: bytes | None
    revision: int


MISSING: Final = Stored(value=None, revision=0)


class _SplitRecord(NamedTuple):
    """The record of a value that is stored in parts."""

    upload: bytes  # a random id and a slash
    part_count: int

    def encode(self) -> bytes:
        return b"%b%b %d" % (_SPLIT, self.upload, self.part_count)

    @staticmethod
    def decode(record: bytes) -> _SplitRecord:
        upload, part_count = record[len(_SPLIT) :].split()
        return _SplitRecord(upload, int(part_count))


class Records:
    """Stores values of any size under a prefix. Each path ends with a slash, and none is a prefix of another."""

    def __init__(self, client: Client, prefix: bytes) -> None:
        self._client = client
        self._records_prefix = prefix + b"records/"
        self._parts_prefix = prefix + b"parts/"

    async def read(self, path: bytes) -> Stored:
        """Return a record's value and revision, or `MISSING`."""
        stored = await self._client.get(self._records_prefix + path)
        if not stored.kvs:
            return MISSING
        return await self._read_value(stored.kvs[0])

    async def read_all(self, prefix: bytes) -> dict[bytes, bytes]:
        """Return the values of the records whose paths have this prefix. They are read in the order of their paths."""
        values = {}
        async for record in Scan(self._client, self._records_prefix + prefix):
            value, _ = await self._read_value(record)
            if value is None:  # a concurrent delete is under way, so discard the partial result
                return {}
            values[record.key.removeprefix(self._records_prefix)] = value
        return values

    async def _read_value(self, record: KeyValue) -> Stored:
        """Return a record's value and revision. If it is replaced while its parts are read, follow the new record."""
        if record.value.startswith(_WHOLE):
            return Stored(record.value.removeprefix(_WHOLE), record.mod_revision)

        path = record.key.removeprefix(self._records_prefix)
        split = _SplitRecord.decode(record.value)
        scan = Scan(self._client, self._parts_prefix + path + split.upload, expected=FIRST_PAGE_PARTS)
        parts = [part.value async for part in scan]
        if len(parts) == split.part_count:
            return Stored(b"".join(parts), record.mod_revision)

        # Parts are missing, which is normal only if the record has been replaced or deleted meanwhile.
        current = await self._client.get(record.key)
        if current.value == record.value:
            raise DataLoss(
                f"{record.key!r} has only {len(parts)} of its {split.part_count} parts; were keys deleted by hand?"
            )
        if not current.kvs:
            return MISSING
        return await self._read_value(current.kvs[0])

    async def write(
        self, path: bytes, value: bytes, *, revision: int | None = None, also: Sequence[txn.Request] = ()
    ) -> bool:
        """Try to write a record, and return whether it was written.

        The record is not written if another writer or a deletion has removed the uploaded parts meanwhile.

        revision: write only if the record still has this revision. 0 requires that there is no record.
        also: operations that take effect together with the write.
        """
        conditions = [] if revision is None else [txn.mod_revision(self._records_prefix + path).equals(revision)]
        part_bytes = min(len(value), PART_BYTES)
        while True:
            try:
                if len(value) <= part_bytes:
                    return await self._write_whole(path, value, conditions, also)
                return await self._write_in_parts(path, value, part_bytes, conditions, also)
            except RequestTooLarge:  # the members have a low --max-request-bytes, or the keys are very long
                part_bytes //= 2
                if part_bytes < PART_BYTES_MIN:
                    raise

    async def _write_whole(
        self, path: bytes, value: bytes, conditions: Sequence[Compare], also: Sequence[txn.Request]
    ) -> bool:
        put_record = txn.put(self._records_prefix + path, _WHOLE + value)
        delete_parts = txn.delete(self._parts_prefix + path, prefix=True)
        result = await self._client.txn(conditions, [put_record, delete_parts, *also])
        return result.succeeded

    async def _write_in_parts(
        self, path: bytes, value: bytes, part_bytes: int, conditions: Sequence[Compare], also: Sequence[txn.Request]
    ) -> bool:
        """Upload the parts, and then commit the record that refers to them."""
        key = self._records_prefix + path
        record = _SplitRecord(upload=uuid4().hex.encode() + b"/", part_count=ceil(len(value) / part_bytes))
        upload_prefix = self._parts_prefix + path + record.upload
        discard_upload = txn.delete(upload_prefix, prefix=True)

        try:
            part_keys = await self._upload(upload_prefix, value, part_bytes)
            # It is enough to check the first part: it expires before the others, and a deletion removes all parts.
            parts_exist = txn.version(part_keys[0]).greater(0)
            commit: list[txn.AnyRequest] = [
                txn.put(key, record.encode()),
                *_delete_all_except(self._parts_prefix + path, kept_prefix=upload_prefix),
                _remove_ttls(part_keys),
                *also,
            ]
            result = await self._client.txn([*conditions, parts_exist], commit, otherwise=[discard_upload])
        except Unavailable:
            raise  # trying to delete the parts would only delay the error
        except ClientError:
            await self._discard_unless_committed(key, record, discard_upload)
            raise
        return result.succeeded

    async def _discard_unless_committed(self, key: bytes, record: _SplitRecord, discard_upload: txn.Request) -> None:
        """Clean up after a refused write. The parts stay if an earlier try of the request has written the record."""
        is_committed = txn.value(key).equals(record.encode())
        with suppress(ClientError):
            await self._client.txn([is_committed], otherwise=[discard_upload])

    async def _upload(self, prefix: bytes, value: bytes, part_bytes: int) -> list[bytes]:
        """Write the parts of a value with a TTL, and return their keys."""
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
        return [
            txn.delete(self._records_prefix + prefix, prefix=True),
            txn.delete(self._parts_prefix + prefix, prefix=True),
        ]


def _delete_all_except(prefix: bytes, kept_prefix: bytes) -> list[txn.Request]:
    before = txn.delete(prefix, range_end=kept_prefix)
    after = txn.delete(prefix_end(kept_prefix), range_end=prefix_end(prefix))
    return [before, after]


def _remove_ttls(keys: Sequence[bytes]) -> txn.AnyRequest:
    """Return an operation that makes n keys permanent, in about sqrt(n) nested transactions.

    --max-txn-ops counts only the operations along one path of nesting, so 20 groups of 20 keys count as 40, not 400.
    """
    operations = [txn.expire(key, ttl=None) for key in keys]
    width = isqrt(len(operations))
    groups = [operations[start : start + width] for start in range(0, len(operations), width)]
    return txn.txn(then=[txn.txn(then=group) for group in groups])

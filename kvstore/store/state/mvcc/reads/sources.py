"""The sources from which a range reads its keys. past.py has the source for a past revision."""

from abc import ABC, abstractmethod
from typing import final

from kvstore.store.state.mvcc.encoding import key_of
from kvstore.store.state.mvcc.store import Reader


class Source(ABC):
    """Reads the KeyValues of a range in key order, in short steps. A step may be empty before `ended` is set."""

    ended = False
    reads_versions = False  # whether the next keys come from `versions` instead of `latest`
    wasted_rows = 0  # how many rows the last step read and skipped
    counted_bytes = 0  # the size of the values that the last `count` had to read

    @abstractmethod
    def kvs(self, limit: int) -> list[bytes]:
        """The next KeyValues, at most `limit`."""

    @abstractmethod
    def count(self, limit: int) -> int:
        """Skip about `limit` rows, and return this step's contribution to the number of keys skipped.

        Only the sum over all steps is exact, because the last step may correct the earlier ones.
        """


@final
class Latest(Source):
    """The live keys of a range."""

    def __init__(self, reader: Reader, low: bytes, high: bytes | None) -> None:
        self._scan = reader.scan_latest(low, high)

    def kvs(self, limit: int) -> list[bytes]:
        rows = self._scan.rows(limit)
        self.ended = self._scan.done
        return [kv for _, kv in rows]

    def count(self, limit: int) -> int:
        if self._scan.is_unfiltered:  # every stored row is a live key, so no value has to be read
            skipped = self._scan.count(limit)
        else:
            kvs = self.kvs(limit)
            skipped = len(kvs)
            self.counted_bytes = sum(map(len, kvs))
        self.ended = self._scan.done
        return skipped


@final
class Unexpired(Source):
    """Leaves out the keys that have expired but are not deleted yet."""

    def __init__(self, source: Source, reader: Reader) -> None:
        self._source = source
        self._reader = reader
        self._expired_until = reader.expired_until()

    def kvs(self, limit: int) -> list[bytes]:
        stored = self._source.kvs(limit)
        kvs = [kv for kv in stored if self._reader.deadline_of(key_of(kv), kv) > self._expired_until]
        self.ended = self._source.ended
        self.wasted_rows = self._source.wasted_rows + len(stored) - len(kvs)
        return kvs

    def count(self, limit: int) -> int:
        kvs = self.kvs(limit)
        self.counted_bytes = sum(map(len, kvs))
        return len(kvs)

"""Versions: a scan over the rows of `versions` that skips the versions that are not needed.

A key can have any number of old versions. The scan seeks past them, so its cost depends on the keys and changes that it
returns, not on the length of their history.

A row is the key's *prefix*, followed by the inverted revision and sub-revision of one change. So the rows of a key are
adjacent, and its newest change comes first.
"""

from typing import Final, cast, final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.scans import SEEK_COST
from kvstore.store.state.mvcc.store import Reader

_ROWS_MIN: Final = 8
_ROWS_MAX: Final = 256
_POSITION_AT: Final = -schema.POSITION_BYTES

Version = tuple[bytes, bytes]  # a row of `versions`, and PUT or TOMBSTONE


@final
class Versions:
    """The versions of the keys of [low, high), in key order and newest first.

    For each key it returns the versions in the revisions (oldest, newest], and the newest one at or before `oldest`.
    """

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, oldest: int, newest: int) -> None:
        _, end = schema.version_rows(low, high)
        self._scan = reader.scan(schema.version_from(low, newest), end)
        self._oldest = schema.position_from(oldest)
        self._newest = schema.position_from(newest)
        # The prefix of the last key for which all needed versions were found. That key's older versions are skipped.
        self._finished_prefix = b""
        # The prefix of the last key that may have a version after `newest`. The scan begins behind those of `low`.
        self._changed_prefix = schema.version_prefix(low)
        self.outdated: set[bytes] = set()  # the rows of the last step whose key may have changed after `newest`
        self._step_rows = _ROWS_MIN
        self.cost = 0  # the rows scanned so far, plus SEEK_COST for each step

    @property
    def done(self) -> bool:
        return self._scan.done

    def next(self) -> list[Version]:
        """Return the next versions, in one short step. An empty result does not mean `done`."""
        rows = self._scan.rows(self._step_rows)
        self.cost += SEEK_COST + len(rows)

        versions: list[Version] = []
        outdated = self.outdated = set()
        finished_prefix = self._finished_prefix
        changed_prefix = self._changed_prefix
        oldest = self._oldest
        newest = self._newest
        for version in rows:
            row = version[0]
            prefix = row[:_POSITION_AT]
            if prefix == finished_prefix:
                continue
            position = row[_POSITION_AT:]  # a lower one is newer
            if position < newest:
                changed_prefix = prefix
                continue
            if position >= oldest:
                finished_prefix = prefix
            if prefix == changed_prefix:
                outdated.add(row)
            versions.append(version)
        self._finished_prefix = finished_prefix
        self._changed_prefix = changed_prefix

        if rows:
            last_row, _ = rows[-1]
            self._skip_unneeded(last_row)
        # Take smaller steps where most rows are skipped.
        self._step_rows = min(_ROWS_MIN * max(len(versions), 1), _ROWS_MAX)
        return versions

    def _skip_unneeded(self, last_row: bytes) -> None:
        """Seek past the versions of the last row's key that are too old or too new."""
        prefix = last_row[:_POSITION_AT]
        if prefix == self._finished_prefix:
            self._scan.skip_to(schema.version_end(prefix))
        elif last_row[_POSITION_AT:] < self._newest:
            self._scan.skip_to(prefix + self._newest)


def puts_among(versions: list[Version]) -> list[bytes]:
    return [row for row, change_kind in versions if change_kind != schema.TOMBSTONE]


def first_events(reader: Reader, versions: list[bytes]) -> list[bytes]:
    """Return the events of as many of the first rows of `versions` as fit into one step."""
    events = reader.get_first(schema.event_rows_of(versions))
    assert None not in events, f"there is a version without its event: {versions[events.index(None)]!r}"
    return cast("list[bytes]", events)

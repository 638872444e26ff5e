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
_NO_PREFIX: Final = b"\xff"  # no row of `versions` begins with this


@final
class Version:
    """One row of `versions`. This is not a NamedTuple, because mypyc would not compile its constructor."""

    __slots__ = ("is_deletion", "prefix", "revision", "row", "sub")

    def __init__(self, row: bytes, prefix: bytes, revision: int, sub: int, is_deletion: bool) -> None:
        self.row = row
        self.prefix = prefix  # schema.version_prefix of its key
        self.revision = revision
        self.sub = sub
        self.is_deletion = is_deletion


@final
class Versions:
    """The versions of the keys of [low, high), in key order and newest first.

    For each key it returns the versions in the revisions (oldest, newest], and the newest one at or before `oldest`.
    """

    def __init__(self, reader: Reader, low: bytes, high: bytes | None, oldest: int, newest: int) -> None:
        _, end = schema.version_rows(low, high)
        self._scan = reader.scan(schema.version_from(low, newest), end)
        self._oldest = oldest
        self._newest = newest
        # The prefix of the last key for which all needed versions were found. That key's older versions are skipped.
        self._finished_prefix = _NO_PREFIX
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
        finished_prefix = self._finished_prefix
        oldest = self._oldest
        newest = self._newest
        for row, change_kind in rows:
            if row.startswith(finished_prefix):
                continue
            prefix, revision, sub = schema.split_version(row)
            if revision > newest:
                continue
            if revision <= oldest:
                finished_prefix = prefix
            versions.append(Version(row, prefix, revision, sub, change_kind == schema.TOMBSTONE))
        self._finished_prefix = finished_prefix

        if rows:
            last_row, _ = rows[-1]
            self._skip_unneeded(last_row)
        # Take smaller steps where most rows are skipped.
        self._step_rows = min(_ROWS_MIN * max(len(versions), 1), _ROWS_MAX)
        return versions

    def _skip_unneeded(self, last_row: bytes) -> None:
        """Seek past the versions of the last row's key that are too old or too new."""
        prefix, revision, _ = schema.split_version(last_row)
        if prefix == self._finished_prefix:
            self._scan.skip_to(schema.version_end(prefix))
        elif revision > self._newest:
            # Go to the key's first version at or before the revision `_newest`.
            self._scan.skip_to(prefix + schema.pack_u64(schema.REVISION_MAX - self._newest))


def first_events(reader: Reader, versions: list[Version]) -> list[bytes]:
    """Return the events of as many of the first versions as fit into one step."""
    events = reader.get_first([schema.event_row(version.revision, version.sub) for version in versions])
    assert None not in events, f"there is a version without its event: {versions[events.index(None)].row!r}"
    return cast("list[bytes]", events)

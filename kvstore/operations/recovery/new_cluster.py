"""Builds the data directory of a member of a new cluster from a backup, a shipped log or another data directory.

    restored, notes = restore_from(config, backup_source(location, keys, Meter()))

The source creates a store, first_state.py replaces that store's members, and this module adds the member's other files.
The directory gets its final name only when it is complete.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from kvstore.common import levels
from kvstore.common.times import shown_ns
from kvstore.operations.backup.complete.archive import Archive
from kvstore.operations.backup.complete.bucket import open_file
from kvstore.operations.backup.complete.catalog import Catalog
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.lineage import Lineage
from kvstore.operations.backup.etcd.load import Loaded
from kvstore.operations.recovery.epoch_end import SeenRevisions
from kvstore.operations.recovery.first_state import drop_unfinished, operator_notes, write_first_state
from kvstore.operations.recovery.replay import open_store
from kvstore.operations.recovery.restore import Restored, RestoreError, complete_directory, expiry_notes, new_directory
from kvstore.settings.config import ServerConfig
from kvstore.store.data.folders import StateFolders
from kvstore.store.data.identity import first_members
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import MvccStore

_CHUNK: Final = 4096  # rows that are read at once
# The summary counts at most this many keys, since counting a large store takes longer than unpacking it.
COUNTED_MAX: Final = 100_000
NO_HOLD: Final = (
    f"these members will serve only at feature level {levels.EPOCHS}; "
    "to keep --hold-feature-level, restore one member alone and add the others"
)

# A Source is a function that creates a store in the given folder. It returns notes for the operator on what the store
# has and what may be missing.
Source: TypeAlias = Callable[[Path], Awaitable[list[str]]]


@dataclass(frozen=True, slots=True)
class Meter:
    """The callbacks of a progress bar. `begin` gets the total number of bytes, and `advance` those of each step."""

    begin: Callable[[int], None] = lambda _: None
    advance: Callable[[int], None] = lambda _: None


def backup_source(location: str, keys: Sequence[bytes], meter: Meter) -> Source:
    """Return a Source that restores the complete backup at a path or URL."""

    async def unpack(folder: Path) -> list[str]:
        with open_file(location) as file:
            archive = Archive(file, location, keys)
            header = archive.header
            meter.begin(header.store_bytes)
            archive.unpack(folder, meter.advance)
        notes = [f"the backup was taken from {header.member} at {shown_ns(header.time_ns)}; later writes are missing"]
        if not header.is_current:
            notes.append("that member had no quorum then, so earlier writes may be missing too")
        if keys and not archive.is_encrypted:
            notes.append("the backup is not encrypted, so the key was not used")
        return notes

    return unpack


def restore_from(
    config: ServerConfig, source: Source, bump: int = 0, catalog: Catalog | None = None
) -> tuple[Restored, list[str]]:
    """Create config.data_dir from a source, and return the result with notes for the operator. Blocks.

    bump: the revision jumps by at least this number.
    catalog: the destination of a shipped log. The store records where each of its timelines ends now, so that a later
        restore knows that the entries up to there were either restored or discarded on purpose.

    Raises RestoreError.
    """
    timeline_ends = Lineage() if catalog is None else catalog.ends()
    timelines = [] if catalog is None else catalog.timelines
    seen = SeenRevisions(max((base.revision for timeline in timelines for base in timeline.bases), default=0), bump)
    try:
        with new_directory(config.data_dir) as staging_dir:
            return asyncio.run(_fill_directory(config, staging_dir, source, seen, timeline_ends))
    except BackupError as error:
        raise RestoreError(str(error)) from error


async def _fill_directory(
    config: ServerConfig, staging_dir: Path, source: Source, seen: SeenRevisions, timeline_ends: Lineage
) -> tuple[Restored, list[str]]:
    folder = staging_dir / "store"
    notes = await source(folder)
    members = first_members(config)
    async with open_store(folder) as store:
        drop_unfinished(store)
        notes += operator_notes(store)
        summary = _summary(store)
        state = await write_first_state(store, members, timeline_ends, seen)
        if store.epoch.awaits_jump and store.feature_level < levels.EPOCHS:
            notes.append(NO_HOLD)
        notes += expiry_notes(store)

    folder.rename(StateFolders(staging_dir).state(state.index))
    own_id = complete_directory(config, staging_dir, state.cluster_id, state.index, state.term)
    return Restored(state.cluster_id, own_id, summary), notes


def _summary(store: MvccStore) -> Loaded:
    keys = 0
    scan = store.scan_latest(b"", None)  # all keys
    while not scan.done and keys <= COUNTED_MAX:
        keys += scan.count(_CHUNK)
    leases = len(store.cluster_rows(schema.LEASE, schema.after(schema.LEASE)))
    has_more_keys = keys > COUNTED_MAX
    return Loaded(store.current_revision, store.compact_revision, min(keys, COUNTED_MAX), leases, has_more_keys)

"""Makes a store the first state of a new cluster, and builds a member's data directory around it.

Everything that clients have stored is kept, and only the members are replaced. No clock or random number affects
that, so all members that restore the same source get the same state. The cluster's id depends on that state.
Members that were restored from different states by mistake therefore refuse each other instead of diverging.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from kvstore.backup.complete.archive import Archive
from kvstore.backup.complete.bucket import open_file
from kvstore.backup.complete.codec import BackupError
from kvstore.backup.complete.lineage import Lineage, Position
from kvstore.backup.etcd.load import Loaded
from kvstore.common.times import shown_ns
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key
from kvstore.mvcc.store import MvccStore
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import EntryRecord, Origin
from kvstore.pb.rpc_pb2 import AlarmType
from kvstore.server.data.folders import StateFolders
from kvstore.server.data.identity import first_members
from kvstore.server.data.restore import Restored, RestoreError, complete_directory, expiry_notes, new_directory
from kvstore.server.recovery.replay import opened
from kvstore.settings.config import ServerConfig
from kvstore.state.cluster import alarms
from kvstore.state.cluster.members import ClusterTable, cluster_id, replace_members
from kvstore.state.tasks.totals import bump_tokens

_CHUNK: Final = 4096  # rows that are read at once
# The summary counts at most this many keys, since counting a large store takes longer than unpacking it.
COUNTED_MAX: Final = 100_000

# A Source is a function that creates a store in the given folder. It returns notes for the operator on what the store
# has and what may be missing.
Source: TypeAlias = Callable[[Path], Awaitable[list[str]]]


@dataclass(frozen=True, slots=True)
class Meter:
    """Reports progress in bytes. `begin` gets the total once it is known."""

    begin: Callable[[int], None] = lambda _: None
    advance: Callable[[int], None] = lambda _: None


def restore_from(
    config: ServerConfig, source: Source, bump: int = 0, left_behind: Lineage | None = None
) -> tuple[Restored, list[str]]:
    """Create config.data_dir from a source, and return the result with notes for the operator. Blocks.

    bump: raises the revision by this number and compacts all older ones.
    left_behind: the last position of each timeline that was available for the restore. Raises RestoreError.
    """
    try:
        with new_directory(config.data_dir) as staging_dir:
            return asyncio.run(_build(config, staging_dir, source, bump, left_behind or Lineage()))
    except BackupError as error:
        raise RestoreError(str(error)) from error


async def _build(
    config: ServerConfig, staging_dir: Path, source: Source, bump: int, left_behind: Lineage
) -> tuple[Restored, list[str]]:
    folder = staging_dir / "store"
    notes = await source(folder)
    members = first_members(config)
    async with opened(folder) as store:
        drop_unfinished(store)
        if voters := ClusterTable(store).voters_wanted():
            notes.append(f"the number of voters is not restored; set it again with `kvctl member voters {voters}`")

        # The index must be at least 1, so that a member added later gets this state as a snapshot. At index 0 it would
        # just replay the log, which lacks the restored data.
        index = max(store.applied_index, 1)
        term = max(store.applied_term, 1)
        state_identity = (
            ClusterTable(store).cluster_id,
            index,
            term,
            store.current_revision,
            store.last_entry_time,
            bump,
        )
        cluster = cluster_id([*(member.id for member in members), *state_identity])

        group = WriteGroup(store, emit_events=False)
        replace_members(group, cluster, members, next_lineage(store, left_behind), is_same_cluster=False)
        if bump:
            _bump_revision(group, bump, index, term)
        group.commit(index, term)
        has_bumped_tokens = bump_tokens(store, bump)  # the fencing tokens of tasks must not repeat either

        loaded = _summary(store)
        notes += _alarm_notes(store) + expiry_notes(store)

    folder.rename(StateFolders(staging_dir).state(index))
    own_id = complete_directory(config, staging_dir, cluster, index, term)
    return Restored(cluster, own_id, loaded, repeats_tokens=not has_bumped_tokens), notes


def next_lineage(store: MvccStore, left_behind: Lineage | None = None) -> str:
    """Return the encoded lineage for a new cluster created from this store. A lineage lists ancestor timelines."""
    table = ClusterTable(store)
    position = Position(store.applied_index, store.applied_term)
    return Lineage.decode(table.lineage()).branch(table.timeline(), position, left_behind or Lineage()).encode()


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


def drop_unfinished(store: MvccStore) -> None:
    """Delete the rows above the current revision, which remain if a member stops in the middle of a large write.

    A normal restart applies the entry again and overwrites those rows. A new cluster does not, and would reuse their
    revision for a different write.
    """
    next_revision = store.current_revision + 1
    # Each change has two rows: its event, which sorts by revision, and its version, which sorts by key.
    events = store.scan(schema.event_from(next_revision), schema.after(schema.EVENT))
    while rows := events.rows(_CHUNK):
        batch = store.engine.batch()
        for row, event in rows:
            batch.delete(schema.version_key(event_key(event), *schema.split_event(row)))
            batch.delete(row)
        store.write(batch)

    batch = store.engine.batch()
    for row, _ in store.cluster_rows(schema.record_row(next_revision), schema.after(schema.RECORD)):
        batch.delete(row)
    batch.delete_range(schema.ttl_record_row(next_revision), schema.after(schema.TTL_RECORD))
    store.write(batch)


def _bump_revision(group: WriteGroup, bump: int, index: int, term: int) -> None:
    """Advance the revision by `bump` and compact. Like any compaction, this keeps the history and unread messages."""
    revision = group.current_revision + bump
    if revision > schema.RESTORED_REVISION_MAX:
        raise RestoreError(f"revision {revision} is too large; give a smaller --bump-revision")
    group.current_revision = revision
    # Write a history record for the new revision. Without one, all earlier history would count as unknown.
    record = EntryRecord(index=index, term=term, time=group.entry_time, origins=[Origin(revision=revision)])
    group.put_record(record.SerializeToString(deterministic=True))
    group.compact(revision)


def _summary(store: MvccStore) -> Loaded:
    keys = 0
    scan = store.scan_latest(b"", None)  # all keys
    while not scan.done and keys <= COUNTED_MAX:
        keys += scan.count(_CHUNK)
    leases = len(store.cluster_rows(schema.LEASE, schema.after(schema.LEASE)))
    has_more_keys = keys > COUNTED_MAX
    return Loaded(store.current_revision, store.compact_revision, min(keys, COUNTED_MAX), leases, has_more_keys)


def _alarm_notes(store: MvccStore) -> list[str]:
    return [
        f"the {AlarmType.Name(kind)} alarm is still raised; `kvctl alarm disarm` clears it"  # type: ignore[arg-type]
        for kind in sorted(alarms.raised(store))
    ]

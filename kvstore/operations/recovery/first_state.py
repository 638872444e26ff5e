"""Rewrites a restored store so that it is the first state of a new cluster.

Everything that clients have stored is kept. The members are replaced, and the epoch ends (epoch_end.py). All members
that restore the same source get the same state, on which the cluster's id depends. Members that were restored from
different states by mistake therefore refuse each other instead of diverging.

The store also gets a *lineage*, which says how far each earlier cluster's shipped log (its *timeline*) reached at the
restore. If a timeline ends at entry 900 and is restored to entry 700, a later restore can then tell that the 200
entries were discarded on purpose.
"""

import time
from dataclasses import dataclass
from typing import Final

from kvstore.common import levels
from kvstore.operations.backup.complete.lineage import Lineage, Position
from kvstore.operations.recovery.epoch_end import SeenRevisions, end_epoch
from kvstore.pb.rpc_pb2 import AlarmType
from kvstore.store.state.cluster import alarms
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord, cluster_id, replace_members
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import MvccStore

_CHUNK: Final = 4096  # rows that are read at once


@dataclass(frozen=True, slots=True)
class FirstState:
    cluster_id: int
    index: int  # of the log entry after which the new cluster begins
    term: int


async def write_first_state(
    store: MvccStore, members: list[MemberRecord], timeline_ends: Lineage, seen: SeenRevisions
) -> FirstState:
    """Give the store a new cluster id and these members, and end its epoch. Raises RestoreError."""
    # The index must be at least 1, so that a member added later gets this state as a snapshot. At index 0 it would
    # just replay the log, which lacks the restored data.
    index = max(store.applied_index, 1)
    term = max(store.applied_term, 1)
    new_id = _new_cluster_id(store, members, seen.bump, index, term)

    group = WriteGroup(store, emit_events=False)
    replace_members(group, new_id, members, next_lineage(store, timeline_ends), is_same_cluster=False)
    alarms.drop_isolations(group)
    await end_epoch(group, seen, index, term, is_alone=len(members) == 1)
    group.commit(index, term)
    return FirstState(new_id, index, term)


def operator_notes(store: MvccStore) -> list[str]:
    """Return what the operator must set again or clear in the new cluster. Call it before the members are replaced."""
    table = ClusterTable(store)
    notes = []
    if voters := table.voters_wanted():
        notes.append(f"the number of voters is not restored; set it again with `kvctl member voters {voters}`")
    if any(until > time.time() for until in table.invitations().values()):
        notes.append("invitations are not restored; create new ones with `kvctl member invite`")
    for kind in sorted(alarms.raised(store)):
        name = AlarmType.Name(kind)  # type: ignore[arg-type]
        notes.append(f"the {name} alarm is still raised; `kvctl alarm disarm` clears it")
    for member in table.members():
        if member.id in alarms.isolated_members(store):
            notes.append(f"the data of {member.name} was found to be wrong, so its directory is a bad source")
    return notes


def _new_cluster_id(store: MvccStore, members: list[MemberRecord], bump: int, index: int, term: int) -> int:
    member_ids = [member.id for member in members]
    old_id = ClusterTable(store).cluster_id
    state = [old_id, index, term, store.current_revision, store.last_entry_time, bump]
    # A member that an earlier release has restored awaits no jump, so it must get another id.
    return cluster_id([*member_ids, *state, levels.EPOCHS])


def next_lineage(store: MvccStore, timeline_ends: Lineage | None = None) -> str:
    """Return the encoded lineage of a new cluster that branches off at the store's last entry."""
    table = ClusterTable(store)
    branch_point = Position(store.applied_index, store.applied_term)
    old_lineage = Lineage.decode(table.lineage())
    new_lineage = old_lineage.branch(table.timeline(), branch_point, timeline_ends or Lineage())
    return new_lineage.encode()


def drop_unfinished(store: MvccStore) -> None:
    """Delete the rows above the current revision, which remain if a member stops in the middle of a large write.

    A normal restart applies the entry again and overwrites those rows. A new cluster does not, and would reuse their
    revision for a different write.
    """
    next_revision = store.current_revision + 1
    _drop_changes_from(store, next_revision)
    _drop_history_records_from(store, next_revision)


def _drop_changes_from(store: MvccStore, next_revision: int) -> None:
    """Each change of a key has two rows: its event, which sorts by revision, and its version, which sorts by key."""
    events = store.scan(schema.event_from(next_revision), schema.after(schema.EVENT))
    while rows := events.rows(_CHUNK):
        batch = store.engine.batch()
        for row, event in rows:
            batch.delete(schema.version_key(event_key(event), *schema.split_event(row)))
            batch.delete(row)
        store.write(batch)


def _drop_history_records_from(store: MvccStore, next_revision: int) -> None:
    """A RECORD says which log entry made a revision, and a TTL_RECORD says which TTL a change had.

    There is only one RECORD for an entry, but there may be a TTL_RECORD for each of its keys, so those go as a range.
    """
    batch = store.engine.batch()
    for row, _ in store.cluster_rows(schema.record_row(next_revision), schema.after(schema.RECORD)):
        batch.delete(row)
    batch.delete_range(schema.ttl_record_row(next_revision), schema.after(schema.TTL_RECORD))
    store.write(batch)

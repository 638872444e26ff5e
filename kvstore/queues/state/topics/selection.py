"""Filters the changes of a subscription's keys by their kind and origin."""

from kvstore.common.queues.topics import is_reclaim
from kvstore.pb.history_pb2 import Change
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import is_delete
from kvstore.store.state.mvcc.history.records import Records


def is_of_kind(kind: Change.Kind.ValueType, event: bytes) -> bool:
    if kind == Change.ANY:
        return True
    wants_deletes = kind == Change.DELETE
    return is_delete(event) == wants_deletes


def is_reclaimed(records: Records, row: bytes, event: bytes) -> bool:
    """Whether the cluster deleted this key to free space. Subscriptions to topics do not want such an event."""
    if not is_delete(event):
        return False
    revision, _ = schema.split_event(row)
    _, origin = records.of(revision)
    return is_reclaim(origin.user, origin.request_id)

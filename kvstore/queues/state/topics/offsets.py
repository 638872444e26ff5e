"""Reads the offsets of subscriptions, and the locks of ordered ones. kvstore/common/queues/offsets.py names their keys.

An ordered subscription has one active subscriber, which keeps its offset in an ordinary key. A consumer group has its
offset in its definition. An offset (a Place) is a revision and a position within it (`sub`).
"""

from typing import Final

from kvstore.common.queues.offsets import END_OF_REVISION, decode_offset, lock_prefix, offset_key
from kvstore.common.reserved import SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE
from kvstore.pb.history_pb2 import Place
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import Reader

SUBSCRIBERS_MAX: Final = 1000  # maximum number of lock keys to read for one subscription
UNREGISTERED_MAX: Final = 30_000  # maximum number of keys that `unregistered` scans
_CHUNK: Final = 100


def stored_offset(reader: Reader, name: str) -> Place | None:
    """Return the offset in the key of an ordered subscription, or None if it has none."""
    kv = reader.get_latest(offset_key(name))
    return None if kv is None else _offset_in(KeyValue.FromString(kv))


def _offset_in(kv: KeyValue) -> Place | None:
    if kv.lease:
        return None  # the key is a subscriber's lock
    offset = decode_offset(kv.value)
    if offset is None:
        return None
    revision, sub = offset
    return Place(revision=revision, sub=sub)


def offset_of(reader: Reader, subscription: Subscription) -> Place:
    """Return the offset up to which an ordered subscriber has processed changes, or a consumer group has enqueued them.

    An offset with revision 0 stands for the start of the history.
    """
    if not subscription.is_ordered:
        return subscription.place
    offset = stored_offset(reader, subscription.name)
    return Place(sub=END_OF_REVISION) if offset is None else offset


async def subscribers(reader: Reader, name: str) -> list[KeyValue]:
    """Return the lock keys of an ordered subscription. The first is that of the active subscriber."""
    prefix = lock_prefix(name)
    kvs = await _read(reader, prefix, SUBSCRIBERS_MAX)
    # A lock's key ends with its own lease in hex. Other keys belong to subscriptions with longer names.
    locks = [kv for kv in kvs if kv.key == b"%b%x" % (prefix, kv.lease)]
    return sorted(locks, key=lambda kv: kv.create_revision)


async def unregistered(reader: Reader, ledger: Ledger) -> list[Subscription]:
    """Return the ordered subscriptions that have an offset key but no definition. Release 0.1 has left these."""
    subscriptions: list[Subscription] = []
    for kv in await _read(reader, SUBSCRIPTION_KEYS, UNREGISTERED_MAX):
        offset = _offset_in(kv)
        if offset is None:
            continue
        suffix = kv.key.removeprefix(SUBSCRIPTION_KEYS)
        name = suffix.decode(errors="replace")
        is_valid_name = name != "" and name.encode() == suffix  # the round trip fails for invalid UTF-8
        if is_valid_name and SUBSCRIPTION_QUEUE + name not in ledger.subscriptions:
            subscriptions.append(Subscription(name=name, is_ordered=True, place=offset))
    return subscriptions


async def _read(reader: Reader, prefix: bytes, count: int) -> list[KeyValue]:
    """Return up to `count` KeyValues whose keys begin with `prefix`, in key order."""
    scan = reader.scan_latest(prefix, schema.after(prefix))
    budget = reader.budget()
    kvs: list[KeyValue] = []
    while not scan.done and len(kvs) < count:
        rows = scan.rows(min(_CHUNK, count - len(kvs)))
        kvs += [KeyValue.FromString(kv) for _, kv in rows]
        await budget.pause_if_spent()
    return kvs

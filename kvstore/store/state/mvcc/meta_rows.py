"""Decodes the small rows that a store reads when it opens, and then keeps in memory.

The functions raise struct.error or DecodeError if a row is corrupt.
"""

from struct import Struct
from typing import Final, NamedTuple

from kvstore.auth.table import AuthTable
from kvstore.pb.command_pb2 import HistoryState
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine, UnknownStoreFormat

REVISION_EMPTY: Final = 1  # the revision of an empty store, as in etcd
REVISION_FIRST_CHANGE: Final = 2
_STATE: Final = Struct(">QQQQq")
_EPOCH: Final = Struct(">QQQQ")


class StateRow(NamedTuple):
    """The row with the revisions and log position, which every commit rewrites."""

    applied_index: int = 0
    applied_term: int = 0
    revision: int = REVISION_EMPTY
    compact_revision: int = 0  # 0: never compacted
    entry_time: int = 0  # the time of the last entry, in nanoseconds since 1970

    def encode(self) -> bytes:
        return _STATE.pack(*self)


class Epoch(NamedTuple):
    """The row that tells a cluster from its copies and from strangers (state/cluster/epochs.py)."""

    origin: int = 0  # shared by all clusters that descend from one bootstrap; 0 if the cluster's id stands for it
    id: int = 0  # random, and new after each restore; 0 until the epoch has begun
    # The following are set only until a restored or forced cluster has jumped. Members that were restored at different
    # times may differ in them, so apply reads only `awaits_jump`.
    highest_known: int = 0  # the highest revision or fencing token that is known to have been issued
    jump_minimum: int = 0  # the revision that --bump-revision asks for

    @property
    def awaits_jump(self) -> bool:
        return self.highest_known > 0

    def encode(self) -> bytes:
        return _EPOCH.pack(*self)


def load_epoch(engine: Engine) -> Epoch:
    row = engine.get(schema.EPOCH)
    return Epoch() if row is None else Epoch(*_EPOCH.unpack(row))


def load_state(engine: Engine) -> StateRow:
    row = engine.get(schema.META_STATE)
    return StateRow() if row is None else StateRow(*_STATE.unpack(row))


def load_or_create_format(engine: Engine) -> int:
    """Return the store's format. An empty database gets the initial one. Raises UnknownStoreFormat."""
    row = engine.get(schema.META_FORMAT)
    if row is None:
        if engine.scan(b"\0", b"\xff").keys(1):
            raise UnknownStoreFormat(f"{engine.path} holds a database that is not a store of kvstore")
        batch = engine.batch()
        batch.put(schema.META_FORMAT, schema.pack_u64(schema.FORMAT_INITIAL))
        engine.write(batch)
        return schema.FORMAT_INITIAL

    number = int.from_bytes(row, "big")
    if number not in schema.FORMATS:
        raise UnknownStoreFormat(
            f"the store in {engine.path} has format {number}, this version knows "
            f"{schema.FORMATS[-1]}: start it with the version that wrote it, or a newer one"
        )
    return number


def load_number(engine: Engine, row: bytes) -> int:
    """Return the 64-bit number with which a row's value begins, or 0 if there is no such row."""
    value = engine.get(row) or b""
    return int.from_bytes(value[:8], "big")


def load_last_requests(engine: Engine) -> dict[int, tuple[int, int]]:
    """Map each member's ID to the (boot, sequence) numbers of its last applied request."""
    rows = engine.scan(schema.META_SEEN, schema.after(schema.META_SEEN)).rest()
    # A row's key ends in the member ID.
    return {schema.unpack_u64(key[-8:]): schema.unpack_pair(value) for key, value in rows}


def load_auth(engine: Engine) -> AuthTable:
    """Read the users and roles."""
    rows = engine.scan(schema.AUTH, schema.after(schema.AUTH)).rest()
    return AuthTable.from_rows([(row.removeprefix(schema.AUTH), value) for row, value in rows])


def history_state(row: bytes | None) -> HistoryState:
    """Parse the history row. A cluster without one predates retention policies, and keeps all history."""
    return HistoryState(budget=HistoryBudget()) if row is None else HistoryState.FromString(row)


def any_ttl_record_exists(engine: Engine) -> bool:
    return engine.scan(schema.ttl_record_row(0), schema.after(schema.TTL_RECORD)).first() is not None

"""A snapshot file in etcd's format keeps the TTLs of keys."""

from pathlib import Path

import pytest

from kvstore.client import txn
from kvstore.operations.backup.etcd.bbolt.reader import BboltError
from kvstore.operations.backup.etcd.ttls import store_rows
from kvstore.pb.keys_pb2 import KeysExpiry
from kvstore.store.state.mvcc import schema
from tests.kvstore.operations.backup.files import save
from tests.kvstore.operations.backup.loading import load_into_folder
from tests.kvstore.store.state.support import State, live_bytes
from tests.kvstore.store.state.ttl_support import SECOND, SETUP, op


async def test_keys_expire_after_a_restore(tmp_path: Path) -> None:
    state = State(tmp_path / "state")
    state.time = SECOND
    puts = [txn.put("cancelled", ttl=1), txn.put("later", ttl=9), txn.put("long" * 10_000, ttl=1)]
    await state.apply(*SETUP, *map(op, puts), txn.put("cancelled"))
    await save(state.store, tmp_path / "file")
    state.close()
    load_into_folder(tmp_path / "file", tmp_path / "again")
    again = State(tmp_path / "again")
    assert again.store.live.keys == live_bytes(again.store)
    again.time = 2 * SECOND
    await again.apply(KeysExpiry(limit=10))
    assert again.store.scan(*schema.latest_rows(b"", None)).keys(9) == [b"lcancelled", b"llater"]
    again.close()


@pytest.mark.parametrize("values", [[b"short"], [bytes(16) + b"k"], [schema.pack_pair(1, 2) + b"k"] * 2])
def test_corrupt_ttl_rows_are_rejected(values: list[bytes]) -> None:
    with pytest.raises(BboltError):
        list(store_rows(values))

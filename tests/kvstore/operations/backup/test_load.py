"""Loading a snapshot file gives the state that was saved, and invalid files are refused."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvstore.operations.backup.etcd.bbolt.reader import BboltError
from kvstore.operations.backup.etcd.load import INDEX, TERM
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Role, User
from kvstore.pb.history_pb2 import ReadHistoryRequest
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.lease_pb2 import Lease
from kvstore.pb.rpc_pb2 import AlarmMember
from kvstore.store.state.cluster.alarms import read_alarms
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.mvcc import schema as rows
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.history.changes import read_history
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.leases import keys_of
from kvstore.store.state.mvcc.reads.range import range_
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.operations.backup.bbolt.files import Buckets, decode, encode
from tests.kvstore.operations.backup.files import MEMBERS, save
from tests.kvstore.operations.backup.loading import load_file, shown
from tests.kvstore.store.state.support import State
from tests.kvstore.store.state.workload import LEASES, a_write
from tests.support.events import read_events
from tests.support.seed import tiered, tries_all

ALL = pb.RangeRequest(key=b"\0", range_end=b"\0")


def load_buckets(folder: Path, buckets: Buckets, bump: int = 0) -> MvccStore:
    path = folder / "crafted"
    path.write_bytes(encode(buckets))
    store = MvccStore.open(folder / "loaded")
    try:
        load_file(path, store, bump)
    except BaseException:
        store.close()
        raise
    return store


@pytest.mark.parametrize("seed", tiered(range(12), in_ci=4))
async def test_loaded_state_equals_the_saved_state(tmp_path: Path, seed: int) -> None:
    state = State(tmp_path / "s")
    rng = random.Random(seed)
    for _ in range(300):
        await state.apply(a_write(rng, state.store.current_revision, state.store.compact_revision))
    if seed % 2:
        await state.apply(pb.CompactionRequest(revision=state.store.current_revision * 2 // 3))
    await save(state.store, tmp_path / "file")
    before = state.store
    after = MvccStore.open(tmp_path / "again")
    loaded = load_file(tmp_path / "file", after)
    assert (loaded.revision, loaded.compact_revision) == (before.current_revision, before.compact_revision)
    assert (after.applied_index, after.applied_term) == (INDEX, TERM)
    low = max(before.compact_revision, 1)
    for revision in range(low, before.current_revision + 1):
        assert await shown(after, revision) == await shown(before, revision), revision
    assert loaded.keys == (await range_(before, ALL)).count
    assert await hash_kv(after, 0) == await hash_kv(before, 0)
    assert await read_events(after, low, 1 << 62) == await read_events(before, low, 1 << 62)
    for kind in (rows.LEASE, rows.LATEST):
        end = rows.after(kind)
        assert after.scan(kind, end).rest() == [
            row for row in before.scan(kind, end).rest() if kind != rows.LATEST or before.get_latest(row[0][1:])
        ]
    assert loaded.leases == len(after.scan(rows.LEASE, rows.after(rows.LEASE)).rest())
    for lease in LEASES:
        bound = await keys_of(before, lease) if before.has_lease(lease) else []
        assert await keys_of(after, lease) == bound
        # The index has no extra rows
        assert [row[9:] for row in after.scan(*rows.leased_rows(lease)).keys(1000)] == bound
    await save(after, tmp_path / "second")
    first, second = (decode(path, path.stat().st_size - 32) for path in (tmp_path / "file", tmp_path / "second"))
    for bucket in (b"key", b"lease", b"alarm", b"auth", b"authUsers", b"authRoles"):
        assert first[bucket] == second[bucket], bucket
    # The loaded store has no unfinished compaction.
    assert not Compactor(after).pending
    state.close()
    after.close()


async def test_loading_a_large_value_raises_the_store_format(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    found = []
    for size in (10, rows.LARGE_BYTES):
        await state.put(b"k", bytes(size))
        await save(state.store, tmp_path / f"{size}")
        after = MvccStore.open(tmp_path / f"loaded-{size}")
        load_file(tmp_path / f"{size}", after)
        assert await shown(after, 0) == await shown(state.store, 0)
        found.append(after.get(rows.META_FORMAT))
        after.close()
    state.close()
    assert found == [rows.pack_u64(rows.FORMAT_INITIAL), rows.pack_u64(rows.FORMAT_LARGE_VALUES)]


def test_loaded_keys_are_encoded_again_without_unknown_fields(tmp_path: Path) -> None:
    kv = KeyValue(key=b"k", create_revision=2, mod_revision=2, version=1, value=b"v", lease=-5).SerializeToString()
    unknown_field = b"\x38\x01"
    store = load_buckets(tmp_path, {b"key": {key_row(2): unknown_field + b"\x0a\x01x" + kv + b"\xc0\x3e\x01"}})
    assert store.get(rows.LATEST + b"k") == kv
    assert store.get(rows.event_row(2, 0)) == b"\x12%c%b" % (len(kv), kv)
    store.close()


def key_row(revision: int, sub: int = 0, mark: bytes = b"") -> bytes:
    return b"%b_%b%b" % (revision.to_bytes(8, "big"), sub.to_bytes(8, "big"), mark)


def put(key: bytes, create: int, mod: int, version: int, value: bytes = b"v", lease: int = 0) -> bytes:
    kv = KeyValue(key=key, create_revision=create, mod_revision=mod, version=version, value=value, lease=lease)
    return kv.SerializeToString()


GONE = KeyValue(key=b"a").SerializeToString()
FILE: Buckets = {
    b"key": {
        key_row(2): put(b"a", 2, 2, 1),
        key_row(3): put(b"a", 2, 3, 2),
        key_row(3, 1): put(b"b", 3, 3, 1, lease=9),
        key_row(4, 0, b"t"): GONE,
        key_row(5): put(b"a", 5, 5, 1, lease=77),
    },
    b"lease": {(9).to_bytes(8, "big"): Lease(ID=9, TTL=60).SerializeToString()},
    b"meta": {},
}


async def test_unfinished_etcd_compaction_loads_like_a_finished_one(tmp_path: Path) -> None:
    """etcd had scheduled a compaction to revision 4 and finished only up to 2. The remaining rows become history."""
    hashes = []
    for finished, gone in ((2, ()), (4, (key_row(2), key_row(3), key_row(4, 0, b"t")))):
        meta = {b"scheduledCompactRev": key_row(4), b"finishedCompactRev": key_row(finished)}
        keys = {row: value for row, value in FILE[b"key"].items() if row not in gone}
        (tmp_path / f"{finished}").mkdir()
        store = load_buckets(tmp_path / f"{finished}", {**FILE, b"meta": meta, b"key": keys})
        assert (store.current_revision, store.compact_revision) == (5, 4)
        assert not Compactor(store).pending
        hashes.append(await hash_kv(store, 0))
        store.close()
    assert hashes[0] == hashes[1]


async def test_key_is_not_attached_to_a_missing_lease(tmp_path: Path) -> None:
    """As in etcd, the key stays, and a new lease with the same id does not own the key."""
    store = load_buckets(tmp_path, FILE)
    assert store.scan(*rows.leased_rows(9)).keys(9) == [rows.leased_row(9, b"b")]
    assert store.scan(*rows.leased_rows(77)).keys(9) == []
    store.close()


@pytest.mark.parametrize(
    ("meta", "revision", "compact"),
    [
        ({}, 5, 0),
        ({b"finishedCompactRev": key_row(9), b"scheduledCompactRev": key_row(9)}, 9, 9),
        ({b"scheduledCompactRev": key_row(5)}, 5, 5),
        ({b"finishedCompactRev": key_row(0), b"scheduledCompactRev": key_row(0)}, 5, 0),
    ],
    ids=["never compacted", "above all keys that are left", "at the newest", "etcdctl compact 0"],
)
async def test_current_and_compact_revisions_are_derived_from_the_file(
    tmp_path: Path, meta: dict[bytes, bytes], revision: int, compact: int
) -> None:
    store = load_buckets(tmp_path, {**FILE, b"meta": meta})
    assert (store.current_revision, store.compact_revision) == (revision, compact)
    store.close()


async def test_empty_file_loads_as_an_empty_store(tmp_path: Path) -> None:
    store = load_buckets(tmp_path, {})
    assert (store.current_revision, store.compact_revision) == (1, 0)
    store.close()


async def test_bump_raises_the_current_and_compact_revisions(tmp_path: Path) -> None:
    store = load_buckets(tmp_path, FILE, bump=1_000_000_000)
    assert (store.current_revision, store.compact_revision) == (1_000_000_005, 1_000_000_005)
    compactor = Compactor(store)
    await compactor.run()
    assert [kv.mod_revision for kv in map(KeyValue.FromString, (await range_(store, ALL)).kvs)] == [5, 3]
    store.close()


async def test_file_bumped_by_etcdutl_loads_at_the_bumped_revision(tmp_path: Path) -> None:
    """etcdutl adds a row without a key at the new revision."""
    bumped = {**FILE[b"key"], key_row(1005): b""}
    store = load_buckets(tmp_path, {**FILE, b"key": bumped, b"meta": {b"scheduledCompactRev": key_row(1005)}})
    assert (store.current_revision, store.compact_revision) == (1005, 1005)
    assert (await range_(store, ALL)).count == 2
    store.close()


async def test_loaded_changes_have_no_time_or_member(tmp_path: Path) -> None:
    store = load_buckets(tmp_path, FILE)
    found = [
        change
        async for changes in read_history(store, ReadHistoryRequest(key=b"\0", range_end=b"\0"))
        for change in changes
    ]
    assert [(change.event.kv.mod_revision, change.time, change.member) for change in found] == [
        (revision, 0, 0) for revision in (2, 3, 3, 4, 5)
    ]
    store.close()


def changed(bucket: bytes, row: bytes, value: bytes) -> Callable[[], Buckets]:
    return lambda: {**FILE, bucket: {**FILE.get(bucket, {}), row: value}}


BAD: dict[str, tuple[Callable[[], Buckets], str]] = {
    "a key that is no revision": (changed(b"key", b"short", b""), "not a revision"),
    "a revision of 0": (changed(b"key", key_row(0), put(b"k", 0, 0, 1)), "not a revision"),
    "a revision above int64": (changed(b"key", key_row(1 << 63), put(b"k", 1, 1, 1)), "not a revision"),
    "a sub-revision too large": (changed(b"key", key_row(6, 1 << 32), put(b"k", 6, 6, 1)), "not a revision"),
    "put and deleted at once": (changed(b"key", key_row(5, 0, b"t"), GONE), "two rows for revision 5.0"),
    "a value that is no KeyValue": (changed(b"key", key_row(6), b"\xff"), "not a KeyValue"),
    "a change without a key": (changed(b"key", key_row(6), put(b"", 6, 6, 1)), "has no key"),
    "a tombstone without a key": (changed(b"key", key_row(6, 0, b"t"), b"\x10\x01"), "has no key"),
    "another revision inside": (changed(b"key", key_row(6), put(b"k", 6, 7, 1)), "mod revision 7"),
    "created later": (changed(b"key", key_row(6), put(b"k", 7, 6, 1)), "create revision 7"),
    "never created": (changed(b"key", key_row(6), put(b"k", 0, 6, 1)), "create revision 0"),
    "a version of 0": (changed(b"key", key_row(6), put(b"k", 6, 6, 0)), "version 0"),
    "a negative version": (changed(b"key", key_row(6), put(b"k", 6, 6, -5)), "version -5"),
    "another lease inside": (changed(b"lease", b"\0" * 8, Lease(ID=9, TTL=9).SerializeToString()), "has the id 9"),
    "a lease of 0": (changed(b"lease", b"\0" * 8, Lease(TTL=9).SerializeToString()), "has the id 0"),
    "a lease that is none": (changed(b"lease", b"\0" * 8, b"\xff"), "not a Lease"),
    "a lease without a TTL": (changed(b"lease", b"\0" * 7 + b"\1", b"\x08\1"), "a TTL of 0"),
    "a TTL for ever": (changed(b"lease", b"\0" * 7 + b"\1", Lease(ID=1, TTL=1 << 62).SerializeToString()), "a TTL of"),
    "a compaction that is no revision": (changed(b"meta", b"scheduledCompactRev", b"x"), "not a revision"),
    "authentication without a root": (changed(b"auth", b"authEnabled", b"\1"), "no user `root`"),
    "authentication that is neither on nor off": (changed(b"auth", b"authEnabled", b"\2"), "enabled is b"),
    "an auth revision that is none": (changed(b"auth", b"authRevision", b"x"), "authRevision is"),
    "an auth revision of 0": (changed(b"auth", b"authRevision", bytes(8)), "revision is 0"),
    "another user inside": (changed(b"authUsers", b"a", User(name=b"b").SerializeToString()), "has the name b'b'"),
    "another role inside": (changed(b"authRoles", b"a", Role(name=b"b").SerializeToString()), "has the name b'b'"),
    "an alarm of no type": (changed(b"alarm", AlarmMember(memberID=1).SerializeToString(), b""), "unknown type 0"),
    "an alarm of another type": (changed(b"alarm", b"\x10\x09", b""), "unknown type 9"),
    "a user that is none": (changed(b"authUsers", b"a", b"\xff"), "not a User"),
    "a name that is none": (changed(b"authUsers", b"\xff", b""), "not a name"),
}


@pytest.mark.parametrize("name", BAD)
async def test_invalid_row_is_rejected_with_its_reason(tmp_path: Path, name: str) -> None:
    make, reason = BAD[name]
    with pytest.raises(BboltError, match=reason):
        load_buckets(tmp_path, make())


ROWS = st.dictionaries(
    st.one_of(
        st.builds(key_row, st.integers(0, 8), st.integers(0, 2), st.sampled_from([b"", b"t"])),
        st.sampled_from([b"scheduledCompactRev", b"finishedCompactRev"]),
        st.integers(0, 5).map(lambda id_: id_.to_bytes(8, "big")),
        st.binary(min_size=1, max_size=20),
    ),
    st.one_of(
        st.builds(
            put,
            st.sampled_from([b"", b"a", b"b"]),
            *[st.integers(-1, 8)] * 3,
            st.binary(max_size=3),
            st.integers(-1, 5),
        ),
        st.builds(key_row, st.integers(0, 2**63)),
        st.builds(Lease, ID=st.integers(0, 5), TTL=st.integers(-1, 9)).map(Lease.SerializeToString),
        st.binary(max_size=20),
    ),
    max_size=8,
)


@pytest.mark.slow
@settings(max_examples=2000 if tries_all() else 40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    buckets=st.dictionaries(
        st.sampled_from([b"key", b"lease", b"meta", b"auth", b"authUsers", b"authRoles", b"alarm", b"other"]), ROWS
    )
)
async def test_random_rows_are_rejected_or_yield_a_usable_store(
    tmp_path_factory: pytest.TempPathFactory, buckets: Buckets
) -> None:
    """A usable store can be read, hashed, compacted and saved."""
    folder = tmp_path_factory.mktemp("rows")
    try:
        store = load_buckets(folder, buckets)
    except BboltError:
        return
    await range_(store, ALL)
    await hash_kv(store, 0)
    await Compactor(store).run()
    await save(store, folder / "file")
    store.close()


def test_loading_is_deterministic(tmp_path: Path) -> None:
    """Every member of a new cluster loads the file by itself, and all members must reach the same state."""
    found = []
    for number in range(2):
        store = MvccStore.open(tmp_path / f"{number}", StoreOptions(slice_ns=number))
        ClusterTable(store).bootstrap(MEMBERS)
        path = tmp_path / "crafted"
        path.write_bytes(encode(FILE))
        load_file(path, store)
        found.append(store.scan(b"\0", b"\xff").rest())
        store.close()
    assert found[0] == found[1]


async def test_deletion_at_the_compact_revision_is_kept(tmp_path: Path) -> None:
    """A watch that starts at the compact revision must see the deletion (etcd #19179)."""
    keys = {key_row(4, 0, b"t"): GONE, key_row(5): put(b"b", 5, 5, 1)}
    meta = {b"scheduledCompactRev": key_row(4), b"finishedCompactRev": key_row(4)}
    store = load_buckets(tmp_path, {b"key": keys, b"meta": meta})
    assert [(one.revision, one.events[0].is_delete) for one in await read_events(store, 4, 9)] == [
        (4, True),
        (5, False),
    ]
    store.close()


async def test_alarms_stay_raised_after_loading(tmp_path: Path) -> None:
    """As in etcd, the alarms still name members of the old cluster, and `alarm disarm` clears them."""
    alarms = [AlarmMember(memberID=7, alarm=1), AlarmMember(memberID=(1 << 64) - 1, alarm=2)]
    raised = {alarm.SerializeToString(): b"" for alarm in alarms}
    store = load_buckets(tmp_path, {**FILE, b"alarm": raised})
    assert read_alarms(store) == alarms
    await save(store, tmp_path / "file")
    assert decode(tmp_path / "file", (tmp_path / "file").stat().st_size - 32)[b"alarm"] == raised
    store.close()


@pytest.mark.parametrize("compact", [0, 60, 101], ids=["never compacted", "once", "at the newest"])
async def test_restored_data_counts_towards_the_quota(tmp_path: Path, compact: int) -> None:
    """Quota usage is about the same as in the cluster that the file comes from."""
    state = State(tmp_path / "s")
    for number in range(100):
        await state.put(b"k%d" % (number % 70), b"v" * 10_000)
    if compact:
        await state.apply(pb.CompactionRequest(revision=compact))
    before = state.store.live.total
    await save(state.store, tmp_path / "file")
    state.close()
    for bump, expected in ((0, before), (10, 700_000)):
        folder = tmp_path / f"{bump}"
        store = MvccStore.open(folder)
        load_file(tmp_path / "file", store, bump)
        store.engine._db.flush()
        store.close()
        again = MvccStore.open(folder)
        assert again.live.total == pytest.approx(expected, rel=0.1)
        again.close()

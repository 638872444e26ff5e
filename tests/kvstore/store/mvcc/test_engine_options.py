"""Each option that the engine passes to rocksdict reaches RocksDB, as RocksDB's files and counters show.

RocksDB reports neither the rate limiter's refill period and fairness, nor whether a manual compaction is exclusive.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from kvstore.common.descriptors import store_files_max
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import BUFFER_BYTES, Engine, options, table_file

CACHE_BYTES = 23 << 20
ROWS = [b"q%05d" % number for number in range(2000)]
VALUE = bytes(500)

AT_START = {
    "create_if_missing": "true",
    "filter_policy": "bloomfilter",
    "write_buffer_size": str(BUFFER_BYTES),
    "max_write_buffer_number": str(options.BUFFERS_MAX),
    "max_background_jobs": "2",
    "memtable_prefix_bloom_size_ratio": "0.010000",
    "memtable_whole_key_filtering": "true",
    "compression_per_level": ":".join(["kNoCompression"] * 2 + ["kLZ4Compression"] * 5),
    "level0_file_num_compaction_trigger": "8",
    "level0_slowdown_writes_trigger": "40",
    "level0_stop_writes_trigger": "80",
    "enable_blob_files": "true",
    "min_blob_size": str(schema.LARGE_BYTES),
    "blob_compression_type": "kLZ4Compression",
    "enable_blob_garbage_collection": "false",
    "blob_garbage_collection_age_cutoff": "0.250000",
    "blob_garbage_collection_force_threshold": "0.500000",
    # RocksDB copies this from the rate limiter, which starts at half of its maximum only if it tunes itself.
    "delayed_write_rate": str(options._WRITE_RATE_MAX // 2),
    "avoid_unnecessary_blocking_io": "true",
    "max_log_file_size": str(4 << 20),
    "keep_log_file_num": "4",
    "max_file_opening_threads": "1",
}


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    with closing(Engine(tmp_path, cache_bytes=CACHE_BYTES)) as engine:
        yield engine


def options_in_use(database: Path) -> dict[str, str]:
    """Return the options that RocksDB recorded when it last opened the database or changed an option."""
    newest = max(database.glob("OPTIONS-*"), key=lambda path: path.name)
    return dict(re.findall(r"^ +(\w+)=(.*)$", newest.read_text(), re.MULTILINE))


def has_numbers(engine: Engine, expected: dict[str, str]) -> bool:
    in_use = options_in_use(engine.path)
    return all(float(in_use[name]) == pytest.approx(float(value)) for name, value in expected.items())


def counter(engine: Engine, name: str) -> int:
    value = engine._db.property_int_value(f"rocksdb.{name}")
    assert value is not None
    return value


def filter_bits_per_row(engine: Engine) -> float:
    properties = engine._db.property_value("rocksdb.aggregated-table-properties") or ""
    [size] = re.findall(r"filter block size=(\d+)", properties)
    return 8 * int(size) / len(ROWS)


def write(engine: Engine, puts: Iterable[bytes] = (), deletes: Iterable[bytes] = ()) -> None:
    batch = engine.batch()
    for row in puts:
        batch.put(row, VALUE)
    for row in deletes:
        batch.delete(row)
    engine.write(batch)


def test_each_start_uses_the_options_of_this_build(tmp_path: Path) -> None:
    earlier = Options(raw_mode=True)
    earlier.set_write_buffer_size(1 << 20)
    Rdict(str(tmp_path), earlier).close()
    for _ in range(2):
        with closing(Engine(tmp_path, cache_bytes=CACHE_BYTES)) as engine:
            assert counter(engine, "block-cache-capacity") == CACHE_BYTES
        in_use = options_in_use(tmp_path)
        assert {name: in_use[name] for name in AT_START} == AT_START
        assert in_use["max_open_files"] == str(store_files_max())
        collector = set(in_use["table_properties_collectors"].strip("{}").split(";"))
        assert {"window_size=32768", "deletion_trigger=16384", "deletion_ratio=0.000000"} <= collector


async def test_merge_modes_change_their_options_and_restore_them(engine: Engine) -> None:
    at_start = options_in_use(engine.path)
    async with engine.merge_mode.eager():
        assert has_numbers(engine, options.MERGE_EAGERLY)
        assert options_in_use(engine.path)["enable_blob_garbage_collection"] == "true"
    assert has_numbers(engine, options.MERGE_NORMALLY)

    await engine.merge_mode.merge_all(blobs=True)
    assert has_numbers(engine, options.MERGE_ALL | options.CLEAN_ALL)
    await engine.merge_mode.merge_normally()
    await engine.merge_mode.update_blob_cleaning()
    assert options_in_use(engine.path) == at_start


def test_merge_hold_switches_automatic_compactions(engine: Engine) -> None:
    for is_held, recorded in ((True, "true"), (False, "false")):
        engine._merge_hold._set_holding(is_held)
        assert options_in_use(engine.path)["disable_auto_compactions"] == recorded


def test_writes_bypass_the_write_ahead_log(engine: Engine) -> None:
    write(engine, ROWS)
    assert [file.stat().st_size for file in engine.path.glob("*.log")] == [0]


async def test_flushed_file_has_a_bloom_filter_of_20_bits(engine: Engine) -> None:
    write(engine, ROWS)
    await engine.flush()
    assert filter_bits_per_row(engine) == pytest.approx(20, abs=4)


async def test_ingested_file_is_moved_and_has_a_bloom_filter_but_no_compression(engine: Engine) -> None:
    with engine.table_file() as file:
        file.add(ROWS, [VALUE] * len(ROWS))
        await file.finish()
        written = (engine.path / table_file.NAME).stat()
        engine.ingest(file)
    assert [file.stat().st_ino for file in engine.path.glob("*.sst")] == [written.st_ino]
    assert written.st_size > len(ROWS) * len(VALUE)
    assert filter_bits_per_row(engine) == pytest.approx(20, abs=4)


async def test_uncached_reads_do_not_fill_the_cache(engine: Engine) -> None:
    write(engine, ROWS)
    await engine.flush()
    before = counter(engine, "block-cache-usage")
    assert all(engine.get_uncached(ROWS))
    assert len(list(engine.unchecked_rows(b"q", b"r"))) == len(ROWS)
    assert counter(engine, "block-cache-usage") == before
    engine.scan(b"q", b"r").rest()
    assert counter(engine, "block-cache-usage") > before + len(ROWS) * len(VALUE)


async def test_unchecked_rows_read_ahead(engine: Engine) -> None:
    counters = Path("/proc/thread-self/io")
    if not counters.exists():
        pytest.skip("not applicable: this kernel does not count a thread's reads")

    def read_calls() -> int:
        return int(re.findall(r"syscr: (\d+)", counters.read_text())[0])

    write(engine, ROWS)
    await engine.flush()
    before = read_calls()
    list(engine.unchecked_rows(b"q", b"r"))
    blocks = len(ROWS) * len(VALUE) // 4096
    assert read_calls() - before < blocks // 4


def test_upper_bound_stops_an_iterator(engine: Engine) -> None:
    write(engine, ROWS)
    assert [row for row, _ in engine.unchecked_rows(ROWS[1], ROWS[3])] == ROWS[1:3]


def test_limit_on_skipped_rows_detects_tombstones_within_the_bound(engine: Engine) -> None:
    write(engine, [b"q9"], deletes=ROWS[:100])
    assert engine.tombstones.has_run(b"q", b"r", 1, length=90)
    assert not engine.tombstones.has_run(b"q", b"r", 1, length=110)
    assert not engine.tombstones.has_run(b"q", ROWS[50], 1, length=90)


def test_manual_compaction_rewrites_a_file_that_it_could_have_moved(engine: Engine) -> None:
    write(engine, [b"q9"], deletes=ROWS)
    engine.tombstones._compact(b"q", b"r")
    assert not engine.tombstones.has_run(b"q", b"r", 1)


async def test_read_only_engine_takes_no_lock(engine: Engine) -> None:
    write(engine, ROWS[:1])
    await engine.flush()
    assert Engine(engine.path, read_only=True).get(ROWS[0]) == VALUE


def test_rocksdb_knows_each_property_that_the_engine_reads(engine: Engine) -> None:
    """The engine would take an unknown property for 0."""
    source = "".join(file.read_text() for file in Path(options.__file__).parent.glob("*.py"))
    names = re.findall(r'"(rocksdb\.[\w-]+)"', source)
    assert names
    assert [name for name in names if engine._db.property_value(name) is None] == []

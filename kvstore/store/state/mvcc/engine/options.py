"""The options with which RocksDB runs, and the reasons for them."""

from typing import Final

from rocksdict import BlockBasedOptions, Cache, DBCompressionType, Options

from kvstore.common.descriptors import store_files_max
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine.tombstones import compact_dense_files

# With 12 MiB, small puts are 10 % slower. They gain nothing from 48 MiB, or from compactions at 12 files.
BUFFER_BYTES: Final = 32 << 20  # the size of a memtable
BUFFERS_MAX: Final = 3  # one being written, two being flushed
_FILES_MERGED: Final = 8  # number of level-0 files that triggers a compaction
_LOG_BYTES_MAX: Final = 4 << 20  # the size of each of the files LOG and LOG.old.*, in which RocksDB describes its work
# Maximum write rate in bytes per second. RocksDB's limiter idles at 1/20 of this, and can double its rate in 7 s.
_WRITE_RATE_MAX: Final = 3200 << 20
# Compactions relocate the live values from this fraction of the blob files, starting with the oldest.
_BLOBS_CHECKED: Final = 0.25
_GARBAGE_MAX: Final = 0.5  # a compaction begins if more than this fraction of the oldest blob files is garbage

# Options that are set while the database is open: for a defragmentation, for an erasure, and after either.
MERGE_EAGERLY: Final = {"level0_file_num_compaction_trigger": "1", "blob_garbage_collection_age_cutoff": "1.0"}
# A file older than `ttl` seconds is compacted.
MERGE_ALL: Final = {"level0_file_num_compaction_trigger": "1", "ttl": "1"}
# Rewrite blob files of any age, however little garbage they have.
CLEAN_ALL: Final = {"blob_garbage_collection_age_cutoff": "1", "blob_garbage_collection_force_threshold": "1e-15"}
MERGE_NORMALLY: Final = {
    "level0_file_num_compaction_trigger": str(_FILES_MERGED),
    "ttl": str(30 * 86_400),  # RocksDB's default
    "blob_garbage_collection_age_cutoff": str(_BLOBS_CHECKED),
    "blob_garbage_collection_force_threshold": str(_GARBAGE_MAX),
}


def table_options() -> BlockBasedOptions:
    table = BlockBasedOptions()
    # The Bloom filter covers whole keys, so most gets of missing keys read no block. A false positive does read a
    # block, and may stall the event loop on the disk. With 10 bits per key, each file would have 1 % false positives.
    table.set_bloom_filter(20, False)  # 20 bits per key, in one filter for each file
    return table


def database_options(cache_bytes: int) -> Options:
    table = table_options()
    table.set_block_cache(Cache(cache_bytes))
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_block_based_table_factory(table)
    options.set_write_buffer_size(BUFFER_BYTES)
    options.set_max_write_buffer_number(BUFFERS_MAX)
    options.set_max_background_jobs(2)

    # Size the memtable's Bloom filter to fit in a CPU cache. This gives 20 bits per 256-byte row.
    options.set_memtable_prefix_bloom_ratio(0.01)
    options.set_memtable_whole_key_filtering(True)  # a get of a key that does not exist does not search the memtables

    # Compactions compete with the event loop for CPU. With zstd and RocksDB's default file settings, they take a third
    # of a put's CPU time. With lz4 and twice as many files of twice the size, they take a tenth. The first two levels
    # are soon rewritten, so they are not compressed. That cuts a put's cost on each member from 2.1 us to 1.3 us.
    options.set_compression_per_level([DBCompressionType.none()] * 2 + [DBCompressionType.lz4()] * 5)
    options.set_level_zero_file_num_compaction_trigger(_FILES_MERGED)

    # Large values are in blob files, which compactions do not rewrite. They belong to events, which are pruned oldest
    # first. So garbage is in the oldest files, and only these are cleaned (`MergeMode.update_blob_cleaning`).
    # A threshold of 12 kB gives 1 % more of Kubernetes' updates for 15 MB more memory, and a cache of the newest 64 MiB
    # of large values saves 7 % of their CPU time for 55 MB. Neither is worth its memory.
    options.set_enable_blob_files(True)
    options.set_min_blob_size(schema.LARGE_BYTES)
    # With lz4, 15 kB JSON objects shrink to a quarter, and are written and read faster than uncompressed ones. zstd
    # would save another 40 %, but more than doubles the flush time, even for incompressible values.
    options.set_blob_compression_type(DBCompressionType.lz4())
    options.set_blob_gc_age_cutoff(_BLOBS_CHECKED)
    options.set_blob_gc_force_threshold(_GARBAGE_MAX)

    # These triggers are high, because RocksDB holds the GIL while it delays a write. Our writers wait instead.
    options.set_level_zero_slowdown_writes_trigger(40)
    options.set_level_zero_stop_writes_trigger(80)
    # Limit the write rate, because an unthrottled flush would fill the disk's queue and delay the Raft log's fsyncs.
    # The other arguments are the limiter's refill period in microseconds, and RocksDB's default fairness.
    options.set_auto_tuned_ratelimiter(_WRITE_RATE_MAX, 5000, 10)

    compact_dense_files(options)
    # Delete obsolete files in a background thread. Otherwise, the event loop would have to delete a file when it
    # releases the last iterator that uses the file.
    options.set_avoid_unnecessary_blocking_io(True)
    options.set_max_log_file_size(_LOG_BYTES_MAX)
    options.set_keep_log_file_num(4)
    options.set_max_open_files(store_files_max())
    options.set_max_file_opening_threads(1)  # opening reads at most 16 files, which is faster than starting 16 threads
    return options

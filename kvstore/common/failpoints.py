"""The failpoints of a member. `python -m tools.list_failpoints` prints them together with those of raft.

kvstore.store.state may not import raft, so this module re-exports raft's failpoint functions for it.
"""

from raft.failpoints import FailpointError, arm, arm_all, declare, disarm, fail, fail_async, listing

__all__ = ["FailpointError", "arm", "arm_all", "disarm", "fail", "fail_async", "listing"]

declare(
    {
        # Starting
        "startBeforeIdentity": "the data directory is locked; its new boot number is not written yet",
        "startBeforeReplay": "log and state are open; what is committed is about to be applied again",
        # Requests on their way into the log, and reads
        "batchBeforeTake": "waiting requests are about to become one entry",
        "batchBeforeReceive": "requests that a follower forwarded are about to be accepted",
        "readBeforeRound": "a read round is about to be requested",
        "readAfterRound": "a round is confirmed and applied; the waiting reads have not been released yet",
        # Apply and the store
        "applyBeforeBatch": "an entry of requests is about to be applied",
        "applyBeforeCommit": "the changes of the entries are collected; none is visible yet",
        "applyAfterCommit": "the changes are visible; clients may have their responses, but no watcher is notified yet",
        "applyBeforeSpill": "rows of a large request are about to be written before their commit",
        "storeBeforeWrite": "a batch is about to be written to RocksDB",
        "storeAfterWrite": "the batch is written, in memory only",
        "flushBefore": "the state is about to be made durable",
        "flushAfter": "the state is durable; the log has not been truncated yet",
        # Snapshots of the state
        "snapshotBeforeCheckpoint": "a snapshot is about to be taken",
        "snapshotAfterCheckpoint": "the frozen copy exists; its files have no checksums yet",
        "catchUpBeforeOpen": "a member is about to request a snapshot from followers; on error, the leader sends it",
        "stateBeforeRead": "a piece of a frozen copy is about to be read for another member that has requested it",
        "snapshotBeforeCurrent": "CURRENT.new is durable; the old state is still the current one",
        "snapshotAfterCurrent": "CURRENT names another state; the old one is still open",
        # Members and leases
        "memberBeforePropose": "a validated membership change is about to enter the log",
        "memberBeforeApply": "a configuration is committed; the member table does not follow it yet",
        "leaseBeforeRenew": "keep-alives are about to be confirmed by a read round",
        "leaseBeforeRevoke": "leases were found expired; their revoke is about to be proposed",
        # Physical compaction
        "compactBeforeBatch": "a batch of deletions of pruned history is about to be written",
        "compactAfterBatch": "a batch of deletions of pruned history is written",
        "compactBeforeFinish": "all pruned history is deleted; the final progress is not written yet",
        # Defragmenting
        "defragBeforeMerge": "a defragmentation has passed its checks and is about to flush the store",
        "defragWhileMerging": "the store is flushed, and RocksDB is merging its files",
        # Erasing
        "eraseBeforeBatch": "a batch of events is about to lose its erased values",
        "eraseBeforeScrub": "the log's old files are deleted; the store's files are about to be rewritten",
        "eraseBeforeFinish": "no file holds the erased values; the member has not recorded that yet",
        # Watches
        "watchBeforeNotify": "events of an applied batch are about to be delivered to the watchers",
        "watchBeforeSync": "watchers that are behind are about to be caught up",
    }
)

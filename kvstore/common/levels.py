"""The feature levels of a cluster (kvstore/state/cluster/features.py), each with the rules that begin at it."""

from typing import Final

# The work of an entry is limited, queues are isolated from each other, and the cluster's time can be corrected.
GUARDED: Final = 1
# An attempt counts only if its task is at fault, ordered subscriptions are registered, and history can be erased.
DELIVERY: Final = 2
# There are idempotency keys, TTLs on keys, increments, and quotas for prefixes and users. The error texts of tasks
# count for the storage quota.
WRITES: Final = 3
# Tasks commit with any transaction, and have deadlines and failure handlers. TTLs are in the history. Topics have
# limits, and prefix quotas count backlogs.
TRANSACTIONS: Final = 4

"""The feature levels of a cluster (kvstore/store/state/cluster/features.py), and the rules that each level introduces.

A member serves only from FLOOR on. The lower levels remain because apply must replay old logs by their rules. Until
the leader has indexed the tasks that such a log has brought, lists are sorted only by id, and a queue's refusals begin
and end a moment late.

In history that an older release has pruned, a subscription learns of no gap that had only keys which are now deleted.
"""

from typing import Final

# Level 1: the work of a log entry is limited, queues are isolated from each other, and the cluster's time can be
# corrected.
ISOLATION: Final = 1
# Level 2: an attempt counts against the retries only if its task is at fault, ordered subscriptions are registered, and
# history can be erased.
DELIVERY: Final = 2
# Level 3 adds idempotency keys, TTLs on keys, increments, and quotas for prefixes and users. The error texts of tasks
# count towards the storage quota.
WRITES: Final = 3
# Level 4: tasks can be committed with any transaction, and have deadlines and failure handlers. The history records
# TTLs. Topics have limits, and prefix quotas count backlogs.
TRANSACTIONS: Final = 4
# Level 5 adds workflows: journals, signals, children and suspended tasks.
WORKFLOWS: Final = 5
# Level 6: a workflow run has a status, can be rerun from a step, and reports its compensation and its unread signals.
RUN_STATUS: Final = 6
# Level 7: tasks are indexed by the time of submission, have headers, and can be deleted once they have finished. All
# that a queue stores counts in its quota, and a task that is pruned for lack of space keeps its id.
TASK_INDEX: Final = 7
# Level 8: the quota of a queue limits only its backlog, and holds back no work that is under way. Finished tasks are
# counted separately, and have a limit of their own. Room is reserved for failure handlers.
FINISHED_LIMIT: Final = 8
# Level 9: data is deleted for lack of space only by a limit that the cluster has agreed on, and more kinds of requests
# honour idempotency keys.
AGREED_LIMITS: Final = 9
# Also level 9: a submission can be work under way, and a task with a retention of its own can allow pruning.
UNDER_WAY: Final = 9
# Level 9 also gives tasks keys, which take turns and can be limited, and lets a submission debounce.
TASK_KEYS: Final = AGREED_LIMITS
# Also level 9: a workflow run that a worker cannot replay goes to the other workers, and has no effect if none can. A
# cancelled run gives up its unique key and its id while it is still stopping.
DEPLOYS: Final = AGREED_LIMITS
# Level 10: the history of a prefix or a topic can be kept, members number the events of streams, and a consumer can
# commit a batch of messages.
EVENTS: Final = 10
# Also level 10: a task that does not fit a worker's code waits for the other workers.
OTHER_WORKERS: Final = 10
# Level 11: a worker can report what its code says about a task: the limits that the function declares, or, without
# taking a slot, that a refused task does not fit.
WORKER_CODE: Final = 11
# Level 12: only a request that says so resumes a run that has compensated, or a schedule that is paused.
EXPLICIT_RESUME: Final = 12
# Also level 12: a cancelled task that still runs keeps its key if a new task takes its id. A forced cancellation frees
# the key at once.
HELD_KEYS: Final = 12
# Also level 12: a new retention policy can require that the old one is still the one that its author has read.
EXPECTED_POLICY: Final = 12
# Also level 12: a cluster has an epoch, and the revision of a restored or forced one jumps through the log.
EPOCHS: Final = 12
# Also level 12: the name of a deleted user is refused for as long as its certificates would be accepted.
DELETED_USERS: Final = 12
# Also level 12: a worker needs write access to its queues, whatever the cluster's access settings say.
WORKERS_WRITE: Final = 12
# Also level 12: the CORRUPT alarm of a comparison stops only the member that it names.
# The hash of the tasks covers the revision.
WRONG_COPIES: Final = 12
# Also level 12: a full store keeps results, and the keys of a topic that a write has compared. A dead letter stays,
# with a copy of its message. Too many unread messages stop their publishers.
NO_EVICTION: Final = 12
# Also level 12: a quota of queues counts from the cluster's first message on, and a team's two prefixes of queues share
# their backlog.
TEAM_BACKLOG: Final = 12

# A member replays the log of any level, but serves only from this one on (store/levels/floor.py).
FLOOR: Final = 11

# The store's formats follow from this, so a level is declared by its constant above and nowhere else.
NEWEST: Final[int] = max(level for name, level in dict(globals()).items() if name.isupper())

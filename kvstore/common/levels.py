"""The feature levels of a cluster (kvstore/state/cluster/features.py), and the rules that each level introduces.

docs/operations/upgrade.md lists the levels for operators. Below a level, its features are refused, and the cluster
differs in these ways:
- Below 1, the numbers of workers and running tasks are unlimited, and apply does not enforce the limits on compares and
  `ignore_value`.
- Below 2, each task of a lost worker loses an attempt, and `run_timeout` counts from the assignment. An error can leave
  a group of more than 500 tasks or 512 KiB partly submitted, and a request that begins with a known id and also has new
  ones is refused. An ordered subscription cannot have `retries` or be changed, and a group's seek leaves its queued
  messages. Old backups are not deleted, and a nearly full store keeps its topic keys.
- Below 3, writes are retried as they are with etcd. Rate limiters, py-key-value's TTLs and LangGraph's large
  checkpoints need the level raised, and a running Django task stays READY. Idempotency keys work if the response to
  `Features` has `retention_ms`.
- Below 4, the history records no TTLs, and an edit in the web UI extends a TTL by the duration of one request. A task
  that is submitted again after its cancellation may count as a duplicate, `run_timeout` runs while a completion waits
  for room or a rate limit, and a completion reports no `duplicates`. A busy prefix can push other keys' changes and
  unread messages out of the history.
- Below 7, and until the leader has indexed the existing tasks, lists are sorted only by id. `kvstore replay` overlooks
  runs outside the workflows' queues, `submitted_ms` and `stored_bytes` are 0, and `with_finished` adds no queues. Tasks
  lose their trace context, a duplicate follow-up's generated id leads to no task, and setting a schedule does not
  report what it has replaced. A queue's refusals begin and end a moment late, and a nearly full store deletes completed
  tasks whole, which frees their ids. The fencing tokens of tasks repeat after a restore. Gaps in a key's TTL changes
  are not marked.
- At 7, finished tasks count towards `--max-bytes`, and are pruned above 80 % of it. Above twice the limit, steps,
  results and follow-up tasks wait, schedules skip their runs, and errors are cut to 200 characters. After the level is
  raised, finished tasks count as backlog until the leader has counted them, 250 in each log entry.
- Below 9, the leader deletes by its own settings, so all members need the same ones, and a backup has no record of the
  cluster's limits. Celery's settled messages stay for ten minutes, and every message raises an error in a full queue or
  store, so a chain can fail. Changes of subscriptions and of the retention policy, and batches of completions, wait
  longer at a member that hangs. After a change of leader, `MessagesPruned` can be raised wrongly, or be missing. The
  first worker that cannot replay a strict run dead-letters it, which its parent sees. A task is a duplicate of a
  cancelled run until that has ended.
- Below 10, `client.append` numbers the events itself, with more calls. A member of 0.5 ignores a completion's `acks`,
  and a request to keep history, which Python and kvctl detect. An ordered subscriber can get a gap for messages that it
  has completed. The first worker whose code does not fit a task fails it, and a run that cannot be replayed backs off
  while the other workers are busy. A follow-up task may take its predecessor's slot, so a chain of them can starve the
  worker's other queues.
- Below 11, a task with wrong arguments waits for a slot of every worker, and holds its key meanwhile.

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

# A member replays the log of any level, but serves only from this one on (server/members/levels/floor.py).
FLOOR: Final = 11

# The store's formats follow from this, so a level is declared by its constant above and nowhere else.
NEWEST: Final[int] = max(level for name, level in dict(globals()).items() if name.isupper())

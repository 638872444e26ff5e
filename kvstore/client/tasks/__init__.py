"""The low-level task API, `client.tasks`. `kvstore.tasks` is built on it.

Every call is idempotent and is retried until its deadline: the cluster deduplicates tasks by id and attempts by fencing
token.
"""

from kvstore.client.task_ids import new_id
from kvstore.client.tasks.deleting import DeletionFilters
from kvstore.client.tasks.finding import TaskFilters
from kvstore.client.tasks.records import (
    CancelledTasks,
    Completed,
    Deleted,
    JournalEntry,
    QueueInfo,
    ScheduleInfo,
    Submitted,
    SubscriptionInfo,
    TaskInfo,
    state_name,
)
from kvstore.client.tasks.task_calls import TaskCalls
from kvstore.client.tasks.work import WorkStream

__all__ = [
    "CancelledTasks",
    "Completed",
    "Deleted",
    "DeletionFilters",
    "JournalEntry",
    "QueueInfo",
    "ScheduleInfo",
    "Submitted",
    "SubscriptionInfo",
    "TaskCalls",
    "TaskFilters",
    "TaskInfo",
    "WorkStream",
    "new_id",
    "state_name",
]

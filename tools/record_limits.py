"""Write the numbers of both pages of limits from the constants that enforce them: `python -m tools.record_limits`.

The pages' words are edited by hand. Each entry of `NUMBERS` quotes a passage, with `{}` in place of each number.
"""

import re
from pathlib import Path
from typing import Final

from kvstore.auth import manage
from kvstore.client import topics as client_topics
from kvstore.common import descriptors, durations, idempotency, memory_budget, transactions
from kvstore.common.queues import task_rules, topics
from kvstore.common.sizes import REQUEST_BYTES_CEILING
from kvstore.kvctl import txn_language
from kvstore.operations.backup.complete import codec
from kvstore.operations.backup.etcd import save
from kvstore.operations.recovery import backups
from kvstore.operations.retention import history_pruning
from kvstore.operations.services import downloads
from kvstore.operations.services import history as history_service
from kvstore.queues.services.tasks import checks as task_checks
from kvstore.queues.services.tasks import lists as task_lists
from kvstore.queues.services.tasks import new_tasks, write_requests
from kvstore.queues.services.tasks import service as task_service
from kvstore.queues.services.topics import definitions, dispatch
from kvstore.queues.services.topics import messages as topic_messages
from kvstore.queues.state.tasks import cluster_time, reads, tasks
from kvstore.queues.state.tasks.admission import limits
from kvstore.queues.state.tasks.commands import appends, duplicates, staging
from kvstore.queues.state.tasks.ledger import assignment
from kvstore.queues.state.tasks.tables import journals
from kvstore.queues.timers import cron
from kvstore.rpc.options import ServerOptions
from kvstore.rpc.server.http1 import Http1Limits
from kvstore.settings import file
from kvstore.settings.config import ServerConfig
from kvstore.store.access import open_streams, passwords
from kvstore.store.leases import shares as lease_shares
from kvstore.store.membership.changes import learner_joins
from kvstore.store.services import auth_changes, lease, lock_queue, writes
from kvstore.store.services.history import service as history
from kvstore.store.services.reads import long_reads
from kvstore.store.space import alarms
from kvstore.store.space import quota as space_quota
from kvstore.store.state import checks, quota_commands, receipts
from kvstore.store.state.mvcc import entry_cost, store, ttls
from kvstore.store.state.mvcc.history import kept
from kvstore.store.state.mvcc.reads import sizes
from kvstore.store.state.mvcc.watch.limits import WatchLimits

PAGE: Final = Path(__file__).parents[1] / "docs/reference/limits.md"
FIELDS_PAGE: Final = Path(__file__).parents[1] / "tests/project/docs/logged-fields.md"
NUMBER: Final = r"\d(?:[\d,.]*\d)?(?: [KMG]iB)?"
DEFAULTS: Final = ServerConfig()
MINUTE_MS: Final = 60_000
DAY_MS: Final = 86_400_000
YEARS_MAX: Final = durations.DURATION_MS_MAX / (365 * DAY_MS)
GENERATION_MINUTES: Final = idempotency.RETENTION_MS / MINUTE_MS


def number(value: float) -> str:
    return f"{int(value) if value == int(value) else value:,}"


def size(bytes_: int) -> str:
    unit, name = next(one for one in ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")) if bytes_ >= one[0])
    return f"{number(bytes_ / unit)} {name}"


REQUEST_SIZE: Final = size(DEFAULTS.max_request_bytes)
SHARE: Final = (entry_cost.SHARE_KEYS, size(entry_cost.SHARE_BYTES))
ENTRY: Final = (entry_cost.ENTRY_KEYS, size(entry_cost.ENTRY_BYTES))

_LIMITS: Final[dict[str, list[float | str]]] = {
    "{} MiB, also with its aliases expanded, and {} levels": [file.FILE_BYTES_MAX >> 20, file.DEPTH_MAX],
    "{} MiB, and {} lines of a transaction": [REQUEST_BYTES_CEILING >> 20, txn_language.LINES_MAX],
    "about {} keys or {}, in folders up to {} levels": [sizes.PAGE_KEYS, size(sizes.PAGE_BYTES), sizes.DEPTH_MAX],
    # Cluster
    "`--quota-backend-bytes` ({})": [size(space_quota.DEFAULT_BYTES)],
    "`--voters-max` ({})": [DEFAULTS.voters_max],
    "| learners | {}; `--max-learners` ({})": [learner_joins.JOINED_LEARNERS_MAX, DEFAULTS.max_learners],
    "at a time | {}. A backup whose reader stalls for {} minutes": [backups.BACKUPS_MAX, backups.STALL_SECONDS / 60],
    "{} URLs of {} characters": [checks.PEER_URLS_MAX, checks.URL_LENGTH_MAX],
    "backup key file | {}": [codec.KEYS_MAX],
    "raised by clients | {}": [alarms.ALARMS_MAX],
    "#wrong-clocks) | {}": [cluster_time.CORRECTIONS_MAX],
    # Keys and leases
    "`--max-request-bytes` ({})": [REQUEST_SIZE],
    "puts in one `Keys.PutMany` | {}": [transactions.PUTS_MAX],
    "`--max-txn-ops` ({}) on each path, {}": [DEFAULTS.max_txn_ops, checks.ALL_OPS_MAX],
    "watches on one stream | {}": [WatchLimits().watches_per_stream_max],
    "ms to {} years": [YEARS_MAX],
    "an expired key can be read | {} s": [store.EXPIRY_GRACE_NS / 1e9],
    "for one put | {}. The first and the latest {}": [ttls.CHANGES_MAX, ttls.CHANGES_MAX - 1],
    "| leases | {}. With authentication, each user may have {} %": [lease.LEASES_MAX, 100 // lease_shares.SHARE_PARTS],
    "one lease for {} bytes": [lease.QUOTA_DIVISOR * lease.LEASE_BYTES],
    "a lease's TTL | {} s": [checks.LEASE_TTL_MAX],
    # Idempotency keys
    "to {} printable ASCII": [idempotency.KEY_LENGTH_MAX],
    "at least {} minutes of cluster time. It is forgotten after at most {}": [
        GENERATION_MINUTES,
        2 * GENERATION_MINUTES,
    ],
    "a remembered response | {}, from at most {} keys": [
        size(receipts.RESPONSES_BYTES_MAX // receipts.RESPONSE_PARTS),
        entry_cost.SHARE_KEYS,
    ],
    "exceed {} bytes | {} in each period of {} minutes": [
        receipts.INLINE_BYTES_MAX,
        size(receipts.RESPONSES_BYTES_MAX),
        GENERATION_MINUTES,
    ],
    "a {}th of what is left, and always {} bytes": [receipts.RESPONSE_PARTS, receipts.INLINE_BYTES_MAX],
    # Tasks
    "headers | {} entries with {}": [task_rules.HEADERS_MAX, size(task_rules.HEADER_BYTES_MAX)],
    "may submit {} in all": [write_requests.FOLLOW_UP_TASKS_MAX],
    "to {} bytes of printable text": [task_rules.NAME_BYTES_MAX],
    "a task name; a cron expression | {} bytes; {} bytes": [task_rules.FUNCTION_BYTES_MAX, cron.CRON_BYTES_MAX],
    "its time zone | {} bytes; {} bytes": [new_tasks.SCHEDULE_NAME_BYTES_MAX, cron.TIME_ZONE_BYTES_MAX],
    "timeout or interval | {} years": [YEARS_MAX],
    "a stored error | {} characters": [task_rules.ERROR_LENGTH_MAX],
    "a progress text | {} characters": [task_rules.PROGRESS_LENGTH_MAX],
    "tasks in one request | {}": [transactions.TASKS_MAX],
    "| {}, nested at most {} deep": [size(task_rules.HANDLER_BYTES_MAX), task_rules.HANDLER_DEPTH_MAX],
    "one request replaces | {}": [duplicates.REPLACED_MAX],
    "tasks in a group | {}": [new_tasks.GROUP_MAX],
    "at most {} s apart": [staging.IDLE_SECONDS],
    "queues; workers; schedules | {}; {}; {}": [limits.QUEUES_ALL_MAX, limits.WORKERS_MAX, limits.SCHEDULES_MAX],
    "{} per worker, {} per cluster": [task_checks.CAPACITY_MAX, tasks.RUNNING_MAX],
    "every queue may still run {}": [assignment.SHARE],
    "queues per worker | {}": [task_checks.QUEUES_MAX],
    "rate limit | {} to {} per second": [task_checks.RATE_MIN, task_checks.RATE_MAX],
    "task list | {} tasks or {}": [task_lists.LISTED_MAX, size(reads.PAGE_BYTES)],
    "after {} tasks have been examined": [task_lists.LOOKED_MAX],
    "a task to finish | {} per member": [task_service.WAITING_MAX],
    # Workflows
    "a run's journal | {} entries and {}": [journals.RECORDS_MAX, size(journals.RECORD_BYTES_MAX)],
    "a run's journal | {} signals and {}": [journals.SIGNALS_MAX, size(journals.SIGNAL_BYTES_MAX)],
    "one transaction sends | {}": [transactions.TASKS_MAX],
    "a step's name | {} bytes": [task_rules.FUNCTION_BYTES_MAX],
    "a signal's name | 1 to {} bytes": [task_rules.SIGNAL_NAME_BYTES_MAX],
    "a run's status | {}": [size(task_rules.STATUS_BYTES_MAX)],
    "levels of children | {}": [appends.DEPTH_MAX],
    "page of a journal | {} entries or {}": [task_rules.DROPPED_MAX, size(reads.PAGE_BYTES)],
    # Topics
    "a topic name | {} bytes": [topics.NAME_BYTES_MAX],
    "a subscription's name | 1 to {} bytes": [definitions.SUBSCRIPTION_NAME_BYTES_MAX],
    "key or range end | {} bytes": [definitions.KEY_BYTES_MAX],
    "may still have {} queues and schedules, and each user {} workers, up to {}": [
        limits.QUEUES_ALL_MAX // limits.SHARE_PARTS,
        limits.WORKERS_MAX // limits.SHARE_PARTS,
        5 * limits.QUEUES_ALL_MAX // 2,
    ],
    "workers together | {}; {}": [limits.QUEUES_ALL_MAX, limits.WORKERS_MAX],
    "{}, and up to {} more of stuck keys": [dispatch.WINDOW, dispatch.DEFERRED_MAX * dispatch.WINDOW],
    "set aside at a time | {}": [dispatch.DEFERRED_MAX],
    "their age | {}; {} years": [quota_commands.TOPICS_MAX, YEARS_MAX],
    "a message id | {} minutes": [client_topics.ID_SECONDS / 60],
    # History
    "kept prefixes and topics | {}. Each may have {}": [kept.KEPT_MAX, kept.KEPT_PREFIX_BYTES_MAX],
    "their own retention age | {}. Each may have {}": [history_pruning.PREFIXES_MAX, history_pruning.PREFIX_BYTES_MAX],
    "request id | {} characters": [writes.REQUEST_ID_LENGTH_MAX],
    "of an erasure | {} bytes": [history_service.ERASE_KEY_BYTES_MAX],
    # Quotas
    "users with a quota | {} each": [quota_commands.QUOTAS_MAX],
    "the prefix of a quota | {} bytes": [quota_commands.PREFIX_BYTES_MAX],
    # Authentication
    "a user or a role | {}": [size(manage.NAME_BYTES_MAX)],
    "a password | {} bytes": [passwords.BYTES_MAX],
    "permissions of one role | {}": [auth_changes.PERMISSIONS_MAX],
    "| all users and roles | {}": [size(auth_changes.TABLE_BYTES_MAX)],
    # Transactions that write
    "always examine {} keys and {}": [*SHARE],
    "together share {} keys and {}": [*ENTRY],
    # Connections
    "half of that limit, at most {}": [descriptors.RESERVE_MAX],
    "{} gRPC connections and {} HTTP/1.1": [ServerOptions().connections_max, Http1Limits().connections_max],
    "has stalled for {} s": [Http1Limits().still_seconds],
    "{} further connections may each send one `GET` within {} s": [
        Http1Limits().overflow_max,
        Http1Limits().overflow_seconds,
    ],
    # Streams
    "(each method by itself) | {} | {}": [*open_streams.SLOTS],
    "| `Diff` | {} | {}": [*open_streams.SLOTS_BY_METHOD["/kvstore.v1.History/Diff"]],
    "| `Digest` | {} | {}": [*history.DIGEST_SLOTS],
    "`Observe` together | {} | {}": [*lock_queue.WAITER_SLOTS],
    "only for root | | {}": [save.FILES_MAX],
    "read for {} minutes, or for {} s": [downloads.STALL_SECONDS / 60, downloads.ERASURE_STALL_SECONDS],
    # Memory for responses
    "Responses of up to {}": [size(memory_budget.SMALL_BYTES)],
    "wait for up to {} s": [long_reads.MEMORY_WAIT_SECONDS],
    "unread data for {} s": [memory_budget.STALE_SECONDS],
}
_FIELDS: Final[dict[str, list[float | str]]] = {
    "`--max-request-bytes` ({})": [REQUEST_SIZE],
    "`--max-txn-ops` ({}) on each path, {}": [DEFAULTS.max_txn_ops, checks.ALL_OPS_MAX],
    "{} entries with {}": [task_rules.HEADERS_MAX, size(task_rules.HEADER_BYTES_MAX)],
    "the same; {} characters are stored | `TaskFail": [task_rules.ERROR_LENGTH_MAX],
    "the first {} bytes are stored": [topic_messages.KEY_BYTES_MAX],
    "{} characters | `Request.request_id`": [writes.REQUEST_ID_LENGTH_MAX],
    "{} characters | `TaskBeat.progress`": [task_rules.PROGRESS_LENGTH_MAX],
    "{} characters of an idempotency key": [idempotency.KEY_LENGTH_MAX],
    "{} bytes | `GroupPart.group`": [task_rules.NAME_BYTES_MAX],
    "{} bytes | `TaskSchedule.name`": [new_tasks.SCHEDULE_NAME_BYTES_MAX],
    "{} bytes | `Subscription.name`": [definitions.SUBSCRIPTION_NAME_BYTES_MAX],
    "{} bytes | `TaskSchedule.time_zone`": [cron.TIME_ZONE_BYTES_MAX],
    "a prefix of up to {} bytes": [quota_commands.PREFIX_BYTES_MAX],
    "{} bytes | `Task.then`": [task_checks.ANY_ID_BYTES_MAX],
    "{} bytes | `Task.name`": [task_rules.FUNCTION_BYTES_MAX],
    "{} bytes | `TaskSchedule.cron`": [cron.CRON_BYTES_MAX],
    "{} bytes | `PrefixAge.prefix`": [history_pruning.PREFIX_BYTES_MAX],
    "{} bytes | `Subscription.key`": [definitions.KEY_BYTES_MAX],
    "{} in each, and {} new tasks": [transactions.TASKS_MAX, write_requests.FOLLOW_UP_TASKS_MAX],
    "{} bytes | `Erasure.key`": [history_service.ERASE_KEY_BYTES_MAX],
    "{} | `TaskWorkRequest.queues`": [task_checks.QUEUES_MAX],
    "{} | `HistoryBudget.prefixes`": [history_pruning.PREFIXES_MAX],
    "{} URLs of {} characters": [checks.PEER_URLS_MAX, checks.URL_LENGTH_MAX],
    "{} | `UserAdd.name`": [size(manage.NAME_BYTES_MAX)],
    "{} for all users and roles, and {} permissions": [
        size(auth_changes.TABLE_BYTES_MAX),
        auth_changes.PERMISSIONS_MAX,
    ],
    "{} bytes; only the hash": [passwords.BYTES_MAX],
}
NUMBERS: Final = {PAGE: _LIMITS, FIELDS_PAGE: _FIELDS}


def with_numbers(text: str, passage: str, values: list[float | str]) -> str:
    """Return the text with these values in every occurrence of the passage."""
    pattern = NUMBER.join(map(re.escape, passage.split("{}")))
    current = passage.format(*[value if isinstance(value, str) else number(value) for value in values])
    text, found = re.subn(pattern, lambda _: current, text)
    if not found:
        raise LookupError(f"the page has no passage {passage!r}; correct the page, or NUMBERS in {__name__}")
    return text


def page(path: Path) -> str:
    """Return the page with the current numbers."""
    text = path.read_text()
    for passage, values in NUMBERS[path].items():
        text = with_numbers(text, passage, values)
    return text


if __name__ == "__main__":
    for page_path in NUMBERS:
        page_path.write_text(page(page_path))

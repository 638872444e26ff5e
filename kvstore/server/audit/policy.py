"""How the requests of one method are audited. This follows from the rules alone, so it is computed once."""

from collections.abc import Sequence
from typing import Final, final

from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_KEYS
from kvstore.server.audit.describe import kind_of, request_type
from kvstore.settings.audit import AuditRule

HEAD_BYTES: Final = 64  # enough for a response's header and a transaction's `succeeded`

# A request of these methods is administrative if it names the queue of backup jobs.
STARTS_BACKUPS: Final = ("/kvstore.v1.Tasks/Submit", "/kvstore.v1.Tasks/SetSchedule")
# These methods name a task by its id, and their events always show its queue.
NAMES_TASK: Final = tuple(f"/kvstore.v1.Tasks/{name}" for name in ("Cancel", "Retry", "Get", "Journal"))
# These methods name tasks when they end attempts or carry signals. They are frequent, so their tasks are looked up only
# if a rule selects queues.
MAY_NAME_TASKS: Final = tuple(
    f"/kvstore.v1.{name}" for name in ("Tasks/Complete", "Tasks/CompleteMany", "Tasks/Fail", "Tasks/Submit", "Keys/Txn")
)


@final
class MethodPolicy:
    def __init__(self, path: str, rules: Sequence[AuditRule]) -> None:
        self.action = path.removeprefix("/")
        self.kind = kind_of(path)  # "read", "write", "admin", "login" or "status"
        self.request_type = request_type(path)
        # If this is false, only a denial can be logged.
        self.may_log = may_be_administrative(path) or _logs_kind(rules, self.kind)
        self.names_task = _looks_up_tasks(path, rules)  # whether events look up the queues of their tasks
        # Urgent events are written at once. That of a worker lists the keys of its subscriptions, which may change.
        self.is_urgent = self.kind == "admin" or path == "/kvstore.v1.Tasks/Work"
        # How much of a response is kept, or None for all of it.
        self.head_bytes = None if path.endswith("/CompleteMany") else HEAD_BYTES
        self.logs_every_put = path == "/etcdserverpb.KV/Put" and _logs_all_writes(rules)


def may_be_administrative(path: str) -> bool:
    return kind_of(path) == "admin" or path in STARTS_BACKUPS


def _logs_kind(rules: Sequence[AuditRule], kind: str) -> bool:
    kinds = {kind}
    if kind == "write":
        kinds.add("read")  # a write may also read
    return any(kinds.intersection(rule.kinds) for rule in rules if rule.log)


def _logs_all_writes(rules: Sequence[AuditRule]) -> bool:
    """Whether the first rule about writes logs them for all users and keys, so that no later rule matters."""
    for rule in rules:
        if "write" in rule.kinds:
            is_selective = rule.users or rule.prefixes
            return rule.log and not is_selective
    return False


def _looks_up_tasks(path: str, rules: Sequence[AuditRule]) -> bool:
    """Whether an event needs the queues of the tasks that its request names."""
    if path not in MAY_NAME_TASKS:
        return path in NAMES_TASK
    prefixes = [prefix for rule in rules for prefix in rule.prefixes]
    return any(map(_covers_queues, prefixes))


def _covers_queues(prefix: bytes) -> bool:
    """Whether a rule's prefix overlaps the keys that stand for queues and subscriptions."""
    return any(prefix.startswith(keys) or keys.startswith(prefix) for keys in (QUEUE_KEYS, SUBSCRIPTION_KEYS))

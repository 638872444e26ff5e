"""How the requests of one RPC method are audited. This follows from the audit rules alone, so it is computed once.

A rule selects requests by their kind, user and key prefix, and says whether to log them. The first rule that matches
decides. Administrative requests are logged whatever the rules say.
"""

from collections.abc import Sequence
from typing import Final, final

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_KEYS
from kvstore.common.rpc_descriptors import method_descriptor
from kvstore.common.rpcs import RPCS, Trait, with_trait
from kvstore.settings.audit import AuditRule

# This many bytes at the start of a response contain its header and, for a transaction, the field `succeeded`.
HEAD_BYTES: Final = 64

_PUT: Final = "/etcdserverpb.KV/Put"
_WORK: Final = "/kvstore.v1.Tasks/Work"
_COMPLETE_MANY: Final = "/kvstore.v1.Tasks/CompleteMany"
_MAY_START_BACKUP: Final = with_trait(Trait.STARTS_JOBS)
_RARE_WITH_TASK_IDS: Final = with_trait(Trait.TASK_IDS)
_FREQUENT_WITH_TASK_IDS: Final = with_trait(Trait.HOT_TASK_IDS)


def kind_of(method: str) -> str:
    """Return the kind of a method's requests. `Description.kind` refines it for a single request."""
    rpc = RPCS.get(method)
    return "admin" if rpc is None else rpc.audit  # the refusal of an undeclared method is always logged


def request_type(method: str) -> type[Message] | None:
    """Return the class of a method's requests, or None for gRPC's own services, which are not in our pool."""
    try:
        return GetMessageClass(method_descriptor(method).input_type)
    except KeyError:
        return None


@final
class MethodPolicy:
    """The policy for the method at `path`, such as "/etcdserverpb.KV/Put"."""

    def __init__(self, path: str, rules: Sequence[AuditRule]) -> None:
        self.action = path.removeprefix("/")  # the method's name in the audit log
        self.kind = kind_of(path)  # "read", "write", "admin", "login" or "status"
        self.request_type = request_type(path)

        # Whether a request can be logged only if it is denied.
        self.logs_only_denials = not may_be_administrative(path) and not _any_rule_logs(rules, self.kind)
        self.looks_up_queues = _needs_queue_lookup(path, rules)
        self.logs_at_once = _must_log_at_once(path, self.kind)
        # A response to CompleteMany has an outcome for each attempt. Of other responses, HEAD_BYTES are enough.
        self.needs_whole_response = path == _COMPLETE_MANY
        # If every put is logged, a fast path can format puts without consulting the rules.
        self.logs_every_put = path == _PUT and _logs_all_writes(rules)


def may_be_administrative(path: str) -> bool:
    """Whether the method is administrative, or can start a backup job, which is an administrative act too."""
    return kind_of(path) == "admin" or path in _MAY_START_BACKUP


def _any_rule_logs(rules: Sequence[AuditRule], method_kind: str) -> bool:
    request_kinds = {method_kind}
    if method_kind == "write":
        request_kinds.add("read")  # a txn, for example, may also read
    return any(request_kinds.intersection(rule.kinds) for rule in rules if rule.log)


def _must_log_at_once(path: str, kind: str) -> bool:
    """Whether an event is logged as soon as its request has a response, instead of later in a batch.

    The event of a worker's stream lists the keys of the subscriptions that the worker consumes. They are looked up when
    the event is logged, and after a delay a subscription might have been changed or deleted.
    """
    return kind == "admin" or path == _WORK


def _logs_all_writes(rules: Sequence[AuditRule]) -> bool:
    """Whether the first rule about writes logs them for all users and keys, so that no later rule matters."""
    for rule in rules:
        if "write" in rule.kinds:
            is_selective = rule.users or rule.prefixes
            return rule.log and not is_selective
    return False


def _needs_queue_lookup(path: str, rules: Sequence[AuditRule]) -> bool:
    """Whether to look up the queue of a task that a request names only by its id.

    The lookup reads the store. So for frequent methods, it is done only if some rule depends on the queue.
    """
    if path in _RARE_WITH_TASK_IDS:
        return True
    if path in _FREQUENT_WITH_TASK_IDS:
        return any(_selects_queues(prefix) for rule in rules for prefix in rule.prefixes)
    return False


def _selects_queues(rule_prefix: bytes) -> bool:
    """Whether a rule's prefix can match a queue or a subscription.

    The queue "mail" counts as the key kvstore/tasks/mail, so both "kvstore/" and "kvstore/tasks/m" select queues.
    """
    for reserved_prefix in (QUEUE_KEYS, SUBSCRIPTION_KEYS):
        if rule_prefix.startswith(reserved_prefix) or reserved_prefix.startswith(rule_prefix):
            return True
    return False

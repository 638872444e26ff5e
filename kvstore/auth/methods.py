"""The access rules, which say what an RPC requires of its caller. kvstore/common/rpcs.py names the rule of each RPC.

A rule gets the auth table, the caller and the request's bytes, and returns None or the reason for a refusal. While
authentication is on, it is checked before the method's handler, so that a call fails early. The final decision is made
later: a write is checked when its log entry is applied, and a read against the state that it reads.
"""

from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.rpc_descriptors import method_descriptor
from kvstore.common.rpcs import RPCS, Access, Trait, with_trait
from kvstore.errors import MALFORMED, KvError
from kvstore.pb.history_pb2 import HistoryBudgetRequest
from kvstore.pb.rpc_pb2 import (
    AlarmRequest,
    AuthRoleGetRequest,
    AuthUserChangePasswordRequest,
    AuthUserGetRequest,
    RangeRequest,
)

Rule = Callable[[AuthTable, Identity, bytes], KvError | None]


# These three rules allow everything. They are separate, to show why a method needs no check here.
def anybody(table: AuthTable, who: Identity, request: bytes) -> None:
    return None


def by_message(table: AuthTable, who: Identity, request: bytes) -> None:
    return None


def inside(table: AuthTable, who: Identity, request: bytes) -> None:
    return None


def any_user(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    return table.refuse_user(who)


def keys(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    return table.refuse_stale(who)


def root(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    return table.refuse_root(who)


def backup(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    return table.refuse_backup(who)


def _alarm(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Every user may see alarms."""
    if AlarmRequest.FromString(request).action == AlarmRequest.GET:
        return table.refuse_user(who)
    return table.refuse_root(who)


def _user_get(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Users may see their own roles."""
    if who.user and who.user == AuthUserGetRequest.FromString(request).name:
        return table.refuse_user(who)
    return table.refuse_root(who)


def _change_password(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Users may change their own password. The service then requires their current password."""
    if who.user and who.user == AuthUserChangePasswordRequest.FromString(request).name:
        return table.refuse_user(who)
    return table.refuse_root(who)


def _role_get(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Users may see the permissions of their own roles."""
    user = table.users.get(who.user)
    if user is not None and AuthRoleGetRequest.FromString(request).role in user.roles:
        return None
    return table.refuse_root(who)


def _retention_policy(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Every user may see the retention policy, but only root may change it."""
    parsed = HistoryBudgetRequest.FromString(request)
    if parsed.ListFields():
        return table.refuse_root(who)
    return table.refuse_user(who)


def _every_key(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """The caller must be allowed to read all keys. In etcd's notation, that range has a zero byte at both ends."""
    return table.refuse_read(who, b"\0", b"\0")


def _reads(path: str) -> Rule:
    """Return the rule for a request that streams a range: the caller must currently be allowed to read its keys."""
    message: Any = GetMessageClass(method_descriptor(path).input_type)

    def rule(table: AuthTable, who: Identity, request: bytes) -> KvError | None:
        parsed = message.FromString(request)
        if not isinstance(parsed, RangeRequest) and parsed.only_readable:
            # The service leaves out the keys that the caller may not read.
            return table.refuse_stale(who)
        return table.refuse_read(who, parsed.key, parsed.range_end)

    return rule


_RULES: Final[dict[Access, Rule]] = {
    "anybody": anybody,
    "by_message": by_message,
    "inside": inside,
    "any_user": any_user,
    "keys": keys,
    "backup": backup,
    "root": root,
    "alarm": _alarm,
    "retention_policy": _retention_policy,
    "own_user": _user_get,
    "own_password": _change_password,
    "own_role": _role_get,
    "every_key": _every_key,
}
METHODS: Final = {path: _reads(path) if rpc.access == "range" else _RULES[rpc.access] for path, rpc in RPCS.items()}

# The rules that let a call through to its service even if it has no token.
WITHOUT_TOKEN: Final = frozenset((anybody, by_message, inside))

DECIDED_BY_RULE: Final = with_trait(Trait.NO_QUORUM)


def refusal(method: str, table: AuthTable, who: Identity, request: bytes) -> KvError | None:
    """Apply the method's rule. Return the reason for a refusal, or None if the call may proceed."""
    try:
        return METHODS[method](table, who, request)
    except DecodeError:
        return MALFORMED

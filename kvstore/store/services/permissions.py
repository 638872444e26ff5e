"""The permission checks of services, in addition to those of the RPC server (kvstore/auth/methods.py)."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import wraps
from typing import Any, Final

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.reserved import QUEUE_KEYS
from kvstore.errors import AUTH_OLD_REVISION, KvError
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.access import Auth, Login
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.leases import visit_keys
from kvstore.store.state.mvcc.store import ReadView

READERS_MAX: Final = 100  # user names in one response


def check(refused: KvError | None) -> None:
    """Raise the error, if there is one."""
    if refused is not None:
        raise refused.fresh()


def check_unchanged(replica: Replica, table: AuthTable) -> None:
    """Raise KvError if the permissions have changed since `table` was read, which makes the client retry.

    Call this after building a list, because the new permissions may hide some of its items.
    """
    if replica.store.auth is not table:
        raise AUTH_OLD_REVISION.fresh()


def identify(auth: Auth, context: Any) -> Identity:
    """Return the caller's identity. `context` is the ServicerContext of a generated service. Raises KvError."""
    return auth.identify(ContextCaller(context))


def while_allowed[StreamMethod: Callable[..., Any]](
    rule: Callable[[AuthTable, Identity, Any], KvError | None],
) -> Callable[[StreamMethod], StreamMethod]:
    """Decorate a streaming method, so that `rule` is checked before each response and a refusal closes the stream."""

    def decorate(method: Any) -> Any:
        @wraps(method)
        async def checked(servicer: Any, request: Any, context: Any) -> AsyncGenerator[Any]:
            auth: Auth = servicer._auth
            login = Login(auth, ContextCaller(context))
            async with aclosing(method(servicer, request, context)) as responses:
                async for response in responses:
                    check(rule(auth.table, login.identity(), request))
                    yield response

        return checked

    return decorate


def may_read_range(table: AuthTable, who: Identity, request: Any) -> KvError | None:
    """A rule for `while_allowed`: the user must be allowed to read the request's key and range_end."""
    return table.refuse_read(who, request.key, request.range_end)


async def queue_readers(replica: Replica, auth: Auth) -> list[str]:
    """Return the names of up to READERS_MAX users who may read a task queue, but may not write to it."""
    table = auth.table
    budget = replica.store.budget()
    readers = list[str]()
    for name in sorted(table.users):
        if len(readers) < READERS_MAX and table.may_only_read_some(name, QUEUE_KEYS, schema.after(QUEUE_KEYS)):
            readers.append(name)
        await budget.pause_if_spent()
    return readers


def is_only_learner(replica: Replica, peers: Peers) -> bool:
    """Whether this member is a learner that, as in etcd, refuses most requests.

    A former voter, or a learner with --learner-forwards, is not restricted once it has caught up. It then serves
    clients as a follower does: it forwards requests to the leader, and responds after applying them.
    """
    if not peers.is_learner:
        return False
    serves_clients = peers.forwards_as_learner and replica.published.is_set()
    return not serves_clients


async def check_root(replica: Replica, auth: Auth, context: Any) -> Identity:
    """Return the caller, who must be root. Use this for requests that the applier does not authorise. Raises KvError.

    A read barrier comes first, because a lagging member might not even know that authentication is enabled.
    """
    await replica.linearizable()
    who = identify(auth, context)
    check(auth.table.refuse_root(who))
    return who


async def check_user(replica: Replica, auth: Auth, context: Any) -> Identity:
    """Pass the read barrier, and return the caller. Raises KvError unless the caller is a user."""
    await replica.linearizable()
    who = identify(auth, context)
    check(auth.table.refuse_user(who))
    return who


async def check_leases(view: ReadView, who: Identity, leases: list[int], *, write: bool) -> None:
    """Raise KvError unless the caller may read all keys of the leases, or write them if `write` is set."""
    table: AuthTable = view.auth
    check(table.refuse_user(who))
    if not table.enabled or table.is_root(who.user):
        return

    refuse = table.refuse_write if write else table.refuse_read

    def check_keys(keys: list[bytes]) -> None:
        for key in keys:
            check(refuse(who, key))

    for lease in leases:
        await visit_keys(view, lease, check_keys)

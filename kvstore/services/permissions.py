"""The permission checks of services, in addition to those of the RPC server (kvstore/auth/methods.py)."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import wraps
from typing import Any, TypeVar

from kvstore.auth.table import AuthTable, Identity
from kvstore.errors import KvError
from kvstore.mvcc.leases import keys_of
from kvstore.mvcc.store import ReadView
from kvstore.rpc.server.generated import ContextCaller
from kvstore.server.auth import Auth, Login
from kvstore.server.server import KvServer

StreamMethod = TypeVar("StreamMethod", bound=Callable[..., Any])


def check(refused: KvError | None) -> None:
    """Raise the error, if there is one."""
    if refused is not None:
        raise refused.fresh()


def identify(server: KvServer, context: Any) -> Identity:
    """Return the caller's identity. `context` is the ServicerContext of a generated service. Raises KvError."""
    return server.auth.identify(ContextCaller(context))


def while_allowed(rule: Callable[[AuthTable, Identity, Any], KvError | None]) -> Callable[[StreamMethod], StreamMethod]:
    """Decorate a streaming method, so that `rule` is checked before each response and a refusal closes the stream."""

    def decorate(method: Any) -> Any:
        @wraps(method)
        async def guarded(servicer: Any, request: Any, context: Any) -> AsyncGenerator[Any, None]:
            auth: Auth = servicer._server.auth
            login = Login(auth, ContextCaller(context))
            async with aclosing(method(servicer, request, context)) as responses:
                async for response in responses:
                    check(rule(auth.table, login.identity(), request))
                    yield response

        return guarded

    return decorate


def may_read_range(table: AuthTable, who: Identity, request: Any) -> KvError | None:
    """A rule for `while_allowed`: the user must be allowed to read the request's key and range_end."""
    return table.refuse_read(who, request.key, request.range_end)


def is_only_learner(server: KvServer) -> bool:
    """Whether this member is a learner that, as in etcd, refuses most requests.

    A former voter, or a learner with --learner-forwards, is not restricted once it has caught up. It then serves
    clients as a follower does: it forwards requests to the leader, and responds after applying them.
    """
    return server.is_learner and not (server.peers.forwards_as_learner and server.published.is_set())


async def check_root(server: KvServer, context: Any) -> None:
    """Check that the caller is root. Use this for requests that the applier does not authorise. Raises KvError.

    A read barrier comes first, because a lagging member might not even know that authentication is enabled.
    """
    await server.linearizable()
    if server.auth.is_on:
        check(server.auth.table.refuse_root(identify(server, context)))


async def check_leases(view: ReadView, who: Identity, leases: list[int], *, write: bool) -> None:
    """Raise KvError unless the caller may read all keys of the leases, or write them if `write` is set."""
    table: AuthTable = view.auth
    check(table.refuse_user(who))
    if not table.enabled or table.is_root(who.user):
        return
    for lease in leases:
        for key in await keys_of(view, lease):
            check(table.refuse_write(who, key) if write else table.refuse_read(who, key))

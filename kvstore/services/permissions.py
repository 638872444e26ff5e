"""Checks of permissions in services, in addition to those of the front (kvstore/auth/methods.py)."""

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
    """Who is calling. context: the ServicerContext of a generated service, of any front. Raises KvError."""
    return server.auth.identify(ContextCaller(context))


def while_allowed(rule: Callable[[AuthTable, Identity, Any], KvError | None]) -> Callable[[StreamMethod], StreamMethod]:
    """For a servicer's method that streams responses: the rule is asked before each, and a refusal ends the stream."""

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
    """A rule for `while_allowed`. request: has a key and a range_end."""
    return table.refuse_read(who, request.key, request.range_end)


def is_only_learner(server: KvServer) -> bool:
    """Whether this member only answers what a learner of etcd does.

    A former voter, or a learner with --learner-forwards, serves clients as a follower does: it asks the leader, and
    responds when it has applied the same. So it has to have caught up once.
    """
    return server.is_learner and not (server.peers.forwards_as_learner and server.published.is_set())


async def check_root(server: KvServer, context: Any) -> None:
    """Check after a read barrier that the caller is root, for a request that apply does not authorize. Raises KvError.

    This member may have been behind, even so far that it did not know of authentication.
    """
    await server.linearizable()
    if server.auth.is_on:
        check(server.auth.table.refuse_root(identify(server, context)))


async def check_leases(view: ReadView, who: Identity, leases: list[int], *, write: bool) -> None:
    """Check that the caller may read, or write, all keys of the leases. Works in slices. Raises KvError."""
    table: AuthTable = view.auth
    check(table.refuse_user(who))
    if not table.enabled or table.is_root(who.user):
        return
    for lease in leases:
        for key in await keys_of(view, lease):
            check(table.refuse_write(who, key) if write else table.refuse_read(who, key))

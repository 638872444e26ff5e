"""A change of users or roles holds for every later call on every member, and an open stream gets nothing newer.

In each round, root gives a new user a key and a queue, takes them away in some way, and then writes a secret to both.
The user, the role, the key and the queue all have the round's name. A change that fails ends the round.
"""

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from itertools import count
from typing import Any, Final, final

from kvstore.client import Client, errors, txn
from kvstore.pb.tasks_pb2 import Task
from tests.support.workloads.base import OUTAGES, Workload, persistently

_SECRET: Final = "top-secret"
_DENIALS: Final = (errors.PermissionDenied, errors.AuthenticationFailed, errors.Unauthenticated)


async def _all(items: AsyncIterable[Any]) -> list[Any]:
    return [item async for item in items]


_CALLS: Final[dict[str, Callable[[Client, str], Awaitable[object]]]] = {
    "get": lambda client, name: client.get(name),
    "get_stream": lambda client, name: _all(client.get_stream(name)),
    "history": lambda client, name: _all(client.history(name)),
    "state_at": lambda client, name: client.state_at(name),
    "ttl": lambda client, name: client.ttl(name),
    "compare": lambda client, name: client.txn([txn.value(name).equals("")]),
    "nested get": lambda client, name: client.txn(then=[txn.txn([], [txn.get(name)], [])]),
    "put": lambda client, name: client.put(name),
    "put with a TTL": lambda client, name: client.put(name, ttl=60),
    "increment": lambda client, name: client.increment(f"{name}.count"),
    "expire": lambda client, name: client.expire(name, None),
    "delete": lambda client, name: client.delete(name),
    "submit": lambda client, name: client.tasks.submit([Task(queue=name, name="task")]),
    "find tasks": lambda client, name: client.tasks.find(name),
    "get task": lambda client, name: client.tasks.get(name),
}


async def _watch(client: Client, name: str) -> AsyncIterator[object]:
    async with client.watch(name[:-1], name + "0") as watch:
        async for response in watch:
            yield response


async def _work(client: Client, name: str) -> AsyncIterator[object]:
    async for response in client.tasks.work((await client.lease_grant(10)).id, [name], 10):
        yield response


async def _poll(client: Client, name: str) -> AsyncIterator[object]:
    while True:
        yield await client.get(name, serializable=True)
        await asyncio.sleep(0.5)


@final
class Access(Workload):
    name = "access"
    requires = frozenset({"users"})
    marks = ("access_allowed", "access_denied", "access_stream_closed")

    async def run(self) -> None:
        self._numbers = count()
        await asyncio.gather(self._administer(self.client("root")), self._administer(self.client("root")))

    async def _administer(self, root: Client) -> None:
        while not self.testbed.is_stopping:
            with suppress(*OUTAGES):
                await self._round(root, f"access-{next(self._numbers):04}x")
            await self.think(4)

    async def _round(self, root: Client, name: str) -> None:
        prefixes = (name, f"kvstore/tasks/{name}")
        await root.tasks.submit([Task(id=name, queue=name, name="task")])
        await root.auth.role_add(name)
        for prefix in prefixes:
            await root.auth.role_grant_permission(name, "readwrite", prefix, prefix=True)
        # A watch also covers the keys just before, so taking the prefixes away only narrows what it may read.
        await root.auth.role_grant_permission(name, "read", name[:-1], name)
        await root.auth.user_add(name, "password")
        await root.auth.user_grant_role(name, name)

        async with AsyncExitStack() as stack:
            clients = []
            for endpoint in self.testbed.client_settings(self.name)["endpoints"]:
                # The testbed does not adopt these clients, because its own traffic would be denied.
                client = await stack.enter_async_context(Client([endpoint], user=name, password="password", timeout=2))
                stack.callback(asyncio.create_task(self._listen(client, name)).cancel)
                clients.append(client)
            await self._call_all(clients, name, is_allowed=True)
            await self.think(3)
            await self._revoke(root, name, prefixes)
            await self._call_all(clients, name, is_allowed=False)
            await root.txn(then=[txn.put(name, _SECRET), txn.submit(Task(queue=name, name=_SECRET))])
            await asyncio.sleep(self.rng.choice([0.5, 2]))

    async def _revoke(self, root: Client, name: str, prefixes: tuple[str, ...]) -> None:
        way = self.rng.choice(["permissions", "membership", "role", "user", "password"])
        self.testbed.note(f"{name} loses its {way}")
        if way == "permissions":
            for prefix in prefixes:
                await root.auth.role_revoke_permission(name, prefix, prefix=True)
        elif way == "membership":
            await root.auth.user_revoke_role(name, name)
        elif way == "role":
            await root.auth.role_delete(name)
        elif way == "user":
            await root.auth.user_delete(name)
        else:
            await root.auth.user_change_password(name, "another")

    async def _call_all(self, clients: list[Client], name: str, *, is_allowed: bool) -> None:
        async def call(client: Client, kind: str) -> None:
            try:
                result = await _CALLS[kind](client, name)
            except _DENIALS as error:
                self.expect(not is_allowed, f"{name} may not call {kind} after the grant\n{error!r}")
                self.mark("access_denied")
            except (*OUTAGES, errors.Compacted):
                pass
            else:
                self.expect(is_allowed, f"{name} has called {kind} after the revocation\n{result!r}")
                self.mark("access_allowed")

        kinds = self.rng.sample(list(_CALLS), 1 if is_allowed else 3)
        await asyncio.gather(*(call(client, kind) for client in clients for kind in kinds))

    async def _listen(self, client: Client, name: str) -> None:
        """Read a stream. A lagging member may open or refuse it by its stale permissions."""
        stream = self.rng.choice([_watch, _watch, _work, _poll, Client.follow])

        async def read() -> None:
            async for item in stream(client, name):
                self.expect(_SECRET not in repr(item), f"{name} has received a secret after the revocation\n{item!r}")

        try:
            await persistently(read)
        except errors.ClientError as error:
            self.testbed.note(f"{stream.__name__} of {name} closes: {error!r}")
            self.mark("access_stream_closed")

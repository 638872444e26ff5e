"""Simulates the calls with which a new member joins.

These calls address members by URL. The simulated network cannot carry them, because the new member has no ID yet.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, final
from unittest.mock import patch

from kvstore.common import levels
from kvstore.errors import TIMEOUT_CONNECTION_LOST, KvError
from kvstore.pb.peer_pb2 import MemberView
from kvstore.settings.config import ServerConfig
from kvstore.store.joining import admission, auto_join, static_join
from kvstore.store.membership.leader_calls import JOIN, MEMBERS
from raft.testing.loop import Process
from tests.sim.member.environment import Environment
from tests.sim.member.member import Member


@final
class PeerPorts:
    def __init__(self, world: Environment, members: dict[str, Member]) -> None:
        self._members = members
        self._world = world
        self._waiting: dict[str, tuple[Process, str]] = {}  # by URL: a process that is waiting to join, and its ticket

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the functions that would open real sockets."""
        with (
            patch.object(static_join, "ask_members", self._ask_members),
            patch.object(admission, "ask_members", self._ask_members),
            patch.multiple(auto_join, ask_members=self._ask_members, ask_peer=self._ask, serve_identity=self._serve),
        ):
            yield

    @asynccontextmanager
    async def _serve(self, config: ServerConfig, server_factory: object, ticket: str) -> AsyncIterator[None]:
        self._waiting[config.listen_peer_urls[0]] = self._world.loop.current, ticket
        yield
        del self._waiting[config.listen_peer_urls[0]]

    async def _ask_members(self, url: str, timeout: float, channel_factory: object) -> bytes:
        return await self._ask(url, MEMBERS, b"", timeout, channel_factory)

    async def _ask(self, url: str, method: str, request: bytes, timeout: float, channel_factory: object) -> bytes:
        world = self._world
        await asyncio.sleep(world.options.network_delay / 1e6)
        process, ticket = self._waiting.get(url, (None, ""))
        if method == MEMBERS and process is not None and process.alive and not process.paused:
            return MemberView(ticket=ticket, feature_level=levels.NEWEST).SerializeToString()
        member = next((one for one in self._members.values() if one.url == url), None)
        end = world.network.ends.get(member.id) if member is not None else None
        if end is None or not end.process.alive or end.process.paused or end.calls is None:
            raise TIMEOUT_CONNECTION_LOST.fresh()
        answer = end.process.spawn(_answer(end.calls, method, request))
        try:
            async with asyncio.timeout(timeout):
                result: bytes | KvError = await asyncio.shield(answer)
        except TimeoutError:
            raise TIMEOUT_CONNECTION_LOST.fresh() from None
        if isinstance(result, KvError):
            raise result.fresh()
        if method == JOIN:
            world.mark("member_joined")
        return result


async def _answer(calls: Any, method: str, request: bytes) -> bytes | KvError:
    try:
        return bytes(await calls.answer(method, request))
    except KvError as error:
        return error

"""Lets a long-running client follow the cluster when the members that it was given are replaced.

The client reads the list of members now and then. Once a given member has left the cluster, the client uses all current
members. Until then it uses only what it was given. If an endpoint is not an address that a member advertises, it may
be a proxy, behind which the members cannot be reached. Such a client follows nothing.
"""

import asyncio
import weakref
from contextlib import suppress
from typing import Final, final

import grpc.aio

from kvstore.client.calls.endpoints import Endpoint, EndpointPool, to_client_error, with_jitter
from kvstore.client.errors import ClientError, Unimplemented
from kvstore.common.urls import is_secure
from kvstore.pb.rpc_pb2 import MemberListRequest, MemberListResponse
from kvstore.rpc.address import host_port

POLL_SECONDS: Final = 10.0
TIMEOUT_SECONDS: Final = 2.0  # for each member that is asked


@final
class Membership:
    """Between its polls it holds no reference to the pool, so that a client that was dropped can be collected."""

    def __init__(self, pool: EndpointPool) -> None:
        self._pool = weakref.ref(pool)
        self._given = list(pool.given)
        self._cluster_id = 0
        self._is_secure = False  # whether the given members serve TLS
        self._known: list[str] = []  # the URLs of all voters at the last poll
        self._is_following = False
        self._pending: asyncio.Handle | asyncio.Task[None] | None = None
        self._is_over = False

    def wake(self) -> None:
        """Poll soon. The pool calls this whenever the client connects, or tries to."""
        if self._pending is None and not self._is_over:
            self._pending = asyncio.get_running_loop().call_later(with_jitter(POLL_SECONDS), self._start)

    def close(self) -> None:
        self._is_over = True
        if self._pending is not None:
            self._pending.cancel()

    def _start(self) -> None:
        if (pool := self._pool()) is not None:
            self._pending = asyncio.create_task(self._poll(pool))

    async def _poll(self, pool: EndpointPool) -> None:
        own = sorted(pool.endpoints, key=lambda endpoint: not endpoint.is_open)
        others = [url for url in self._known if url not in [one.url for one in own]]
        for endpoint in [*own, *[pool.only(url).preferred for url in others]]:
            if self._is_over or await self._ask(pool, endpoint):
                break
        self._pending = None
        if any(endpoint.is_open for endpoint in pool.endpoints):
            self.wake()

    async def _ask(self, pool: EndpointPool, endpoint: Endpoint) -> bool:
        with suppress(ClientError, ValueError):
            await endpoint.open(TIMEOUT_SECONDS)
            try:
                found = await endpoint.call_with_login(
                    lambda: endpoint.cluster.MemberList(MemberListRequest(), timeout=TIMEOUT_SECONDS), TIMEOUT_SECONDS
                )
            except grpc.aio.AioRpcError as failure:
                self._is_over |= isinstance(to_client_error(failure, endpoint, mutation=False), Unimplemented)
                return False
            if self._cluster_id in (0, found.header.cluster_id):  # another cluster may have taken a member's address
                self._note(pool, found)
                return True
        return False

    def _note(self, pool: EndpointPool, found: MemberListResponse) -> None:
        advertised = {host_port(url): url for member in found.members for url in member.clientURLs}
        given = [advertised.get(host_port(url)) for url in self._given]
        if not self._cluster_id:
            self._is_over, self._cluster_id = None in given, found.header.cluster_id
            self._is_secure = any(url is not None and is_secure(url) for url in given)
        voters = [url for member in found.members if not member.isLearner for url in member.clientURLs]
        self._known = [url for url in voters if is_secure(url) == self._is_secure]
        self._is_following |= None in given and not self._is_over
        if self._is_following and self._known:
            pool.learn(self._known, gone=[url for url, own in zip(self._given, given, strict=True) if own is None])

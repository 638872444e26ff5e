"""Lets a long-running client follow the cluster when the members that it was configured with are replaced.

The client reads the list of members now and then, from any member that it knows. Once a configured member has left the
cluster, the program's calls go to all current voters. If an endpoint is not an address that a member advertises, it may
be a proxy, behind which the members cannot be reached. Such a client follows nothing.
"""

import asyncio
import weakref
from contextlib import suppress
from typing import Final, final

from kvstore.client.calls.endpoints import Endpoint, EndpointPool, with_jitter
from kvstore.client.calls.statuses import rpc_error, to_client_error
from kvstore.client.errors import ClientError, Overloaded, QuotaExceeded, Unavailable, Unimplemented
from kvstore.common.urls import is_secure
from kvstore.pb.rpc_pb2 import MemberListRequest, MemberListResponse
from kvstore.rpc.address import host_port

POLL_SECONDS: Final = 10.0
URGENT_SECONDS: Final = 0.5  # replaces POLL_SECONDS while all endpoints are failing
TIMEOUT_SECONDS: Final = 2.0  # for each member that is asked


@final
class Membership:
    """Between its polls it holds no reference to the pool, so that a client that was dropped can be collected."""

    def __init__(self, pool: EndpointPool, *, has_tls: bool) -> None:
        self._pool = weakref.ref(pool)
        self._configured = list(pool.given)
        self._is_secure = any(is_secure(url) or (has_tls and "://" not in url) for url in map(str, pool.given))
        self._cluster_id = 0
        self._voters: list[str] = []  # their URLs at the last poll
        self._removed: set[str] = set()  # the URLs of former members
        self._pending: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._is_stopped = False

    def copy_from(self, other: "Membership") -> None:
        self._cluster_id, self._voters, self._removed = other._cluster_id, other._voters, set(other._removed)
        if (pool := self._pool()) is not None:
            self._follow(pool)

    def wake(self) -> None:
        """Poll soon. The pool calls this whenever the client connects, or tries to."""
        if self._is_stopped or (pool := self._pool()) is None:
            return
        loop = asyncio.get_running_loop()
        pending = self._pending
        is_urgent = self._voters and all(endpoint.failures and not endpoint.is_open for endpoint in pool.endpoints)
        seconds = URGENT_SECONDS if is_urgent else POLL_SECONDS
        if pending is None or (not isinstance(pending, asyncio.Task) and pending.when() > loop.time() + 2 * seconds):
            if pending is not None:
                pending.cancel()
            self._pending = loop.call_later(with_jitter(seconds), self._start)

    def close(self) -> None:
        self._is_stopped = True
        if self._pending is not None:
            self._pending.cancel()

    def _start(self) -> None:
        if (pool := self._pool()) is not None:
            self._pending = asyncio.create_task(self._poll(pool))

    async def _poll(self, pool: EndpointPool) -> None:
        own = sorted(pool.endpoints, key=lambda endpoint: not endpoint.is_open)
        others = [pool.only(url).preferred for url in self._voters if url not in [one.url for one in own]]
        try:
            await pool.forget(self._removed)
            for endpoint in [*own, *others] if own[0].is_open else [*others, *own]:
                with suppress(Unavailable, Overloaded, QuotaExceeded):
                    if self._apply(pool, await _members(endpoint)):
                        break
        except (ClientError, ValueError) as error:  # such as a refused login; the program's next connection tries again
            self._is_stopped |= isinstance(error, Unimplemented | ValueError)
            return
        finally:
            self._pending = None
        if any(endpoint.is_open for endpoint in pool.endpoints):
            self.wake()

    def _apply(self, pool: EndpointPool, found: MemberListResponse) -> bool:
        """Returns False if another cluster has taken the member's address."""
        if self._cluster_id not in (0, found.header.cluster_id):
            return False
        # Where a proxy ends TLS, the members advertise plain addresses, to which no password may go.
        urls = {url: one for one in found.members for url in one.clientURLs if is_secure(url) == self._is_secure}
        advertised = set(map(host_port, urls))
        removed = {url for url in (*self._configured, *self._voters) if host_port(url) not in advertised}
        if removed and not self._cluster_id:
            self._is_stopped = True
        else:
            self._cluster_id, self._voters = found.header.cluster_id, [url for url in urls if not urls[url].isLearner]
            self._removed = {url for url in self._removed | removed if host_port(url) not in advertised}
            self._follow(pool)
        return True

    def _follow(self, pool: EndpointPool) -> None:
        if not self._removed.isdisjoint([*self._configured, *[endpoint.url for endpoint in pool.endpoints]]):
            pool.learn(self._voters, self._removed)


async def _members(endpoint: Endpoint) -> MemberListResponse:
    await endpoint.open(TIMEOUT_SECONDS)
    try:
        found: MemberListResponse = await endpoint.call_with_login(
            lambda: endpoint.cluster.MemberList(MemberListRequest(), timeout=TIMEOUT_SECONDS), TIMEOUT_SECONDS
        )
    except rpc_error() as failure:
        raise to_client_error(failure, endpoint.url, mutation=False) from None
    return found

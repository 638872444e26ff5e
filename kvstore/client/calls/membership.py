"""Lets a long-running client follow the cluster when the members that it was configured with are replaced.

The client periodically reads the list of members from any member that it knows. Once a configured member has left the
cluster, the client uses all current voters as its endpoints. If no member advertises a configured endpoint at the first
poll, that endpoint may be a proxy, and the members may not be reachable directly. The client then stops polling and
keeps its endpoints.
"""

import asyncio
import weakref
from typing import Final, final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool, with_jitter
from kvstore.client.calls.statuses import rpc_error, to_client_error
from kvstore.client.errors import ClientError, Overloaded, QuotaExceeded, Unavailable, Unimplemented
from kvstore.common.urls import is_secure
from kvstore.pb.rpc_pb2 import Member, MemberListRequest, MemberListResponse
from kvstore.rpc.address import host_port

POLL_SECONDS: Final = 10.0
URGENT_SECONDS: Final = 0.5  # replaces POLL_SECONDS while all endpoints are failing
JITTER_FACTOR_MAX: Final = 2  # jitter never stretches a delay beyond this factor
TIMEOUT_SECONDS: Final = 2.0  # for each member that is asked


@final
class Membership:
    """Polls the list of members. It refers to the pool only weakly, so that a dropped client can be collected."""

    def __init__(self, pool: EndpointPool, *, has_tls: bool) -> None:
        self._pool_ref = weakref.ref(pool)
        self._configured_urls = list(pool.configured_urls)
        self._is_secure = any(_uses_tls(str(url), has_tls) for url in pool.configured_urls)
        self._cluster_id = 0  # 0 until the first poll has succeeded
        self._voters: list[str] = []  # the URLs of the voters at the last poll
        self._removed_urls: set[str] = set()  # the URLs of former members
        self._timer: asyncio.TimerHandle | None = None  # starts the next poll
        self._running_poll: asyncio.Task[None] | None = None
        self._is_stopped = False

    def copy_from(self, other: "Membership") -> None:
        """Adopt what another client has learned about the members."""
        self._cluster_id = other._cluster_id
        self._voters = other._voters
        self._removed_urls = set(other._removed_urls)
        pool = self._pool_ref()
        if pool is not None:
            self._switch_to_voters(pool)

    def schedule_poll(self) -> None:
        """Make sure that a poll is running or scheduled. This is called whenever the client connects, or tries to."""
        pool = self._pool_ref()
        if self._is_stopped or pool is None or self._running_poll is not None:
            return

        delay = POLL_SECONDS
        if self._voters and all(map(_is_failing, pool.endpoints)):
            delay = URGENT_SECONDS

        loop = asyncio.get_running_loop()
        if self._timer is not None:
            is_soon_enough = self._timer.when() <= loop.time() + JITTER_FACTOR_MAX * delay
            if is_soon_enough:
                return
            self._timer.cancel()
        self._timer = loop.call_later(with_jitter(delay), self._start_poll)

    def close(self) -> None:
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        if self._running_poll is not None:
            self._running_poll.cancel()

    def _start_poll(self) -> None:
        self._timer = None
        pool = self._pool_ref()
        if pool is not None:
            self._running_poll = asyncio.create_task(self._poll(pool))

    async def _poll(self, pool: EndpointPool) -> None:
        """Refresh the list of members. While the client is connected, schedule the next poll."""
        try:
            await self._stop_redialling_former_members(pool)
            await self._query_first_responder(pool)
        except (Unimplemented, ValueError):  # the server lacks the call, or an address is malformed
            self._is_stopped = True
            return
        except ClientError:  # such as a refused login; the program's next connection tries again
            return
        finally:
            self._running_poll = None

        if any(endpoint.has_live_channel for endpoint in pool.endpoints):
            self.schedule_poll()

    async def _stop_redialling_former_members(self, pool: EndpointPool) -> None:
        for url in self._removed_urls:
            is_in_use = any(endpoint.url == url for endpoint in pool.endpoints)
            if not is_in_use:
                await pool.connections.discard_if_disconnected(url)

    async def _query_first_responder(self, pool: EndpointPool) -> None:
        """Apply the list of the first member that responds. Another cluster may have taken a member's address."""
        for endpoint in self._endpoints_to_query(pool):
            try:
                response = await _fetch_members(endpoint)
            except (Unavailable, Overloaded, QuotaExceeded):
                continue
            if self._is_first_poll or response.header.cluster_id == self._cluster_id:
                self._apply(pool, response)
                return

    @property
    def _is_first_poll(self) -> bool:
        return not self._cluster_id

    def _endpoints_to_query(self, pool: EndpointPool) -> list[Endpoint]:
        """Return the endpoints to query, beginning with those that are most likely to respond."""
        in_use = sorted(pool.endpoints, key=lambda endpoint: not endpoint.has_live_channel)
        urls_in_use = {endpoint.url for endpoint in in_use}
        other_voters = [pool.endpoint_at(url) for url in self._voters if url not in urls_in_use]
        if in_use[0].has_live_channel:
            return in_use + other_voters
        return other_voters + in_use

    def _apply(self, pool: EndpointPool, response: MemberListResponse) -> None:
        """Adopt a list of members, or stop polling if the first list lacks a configured endpoint."""
        members = self._members_by_url(response)
        advertised = set(map(host_port, members))
        known_urls = {*self._configured_urls, *self._voters, *self._removed_urls}
        removed = {url for url in known_urls if host_port(url) not in advertised}
        if self._is_first_poll and removed:  # a configured endpoint may be a proxy
            self._is_stopped = True
            return

        self._cluster_id = response.header.cluster_id
        self._voters = [url for url, member in members.items() if not member.isLearner]
        self._removed_urls = removed
        self._switch_to_voters(pool)

    def _members_by_url(self, response: MemberListResponse) -> dict[str, Member]:
        members = {}
        for member in response.members:
            for url in member.clientURLs:
                # If a proxy terminates TLS, the members advertise unencrypted addresses. A client that uses TLS must
                # not send its password to those.
                if is_secure(url) == self._is_secure:
                    members[url] = member
        return members

    def _switch_to_voters(self, pool: EndpointPool) -> None:
        """Switch the pool to the current voters if a configured or learned endpoint has left the cluster."""
        urls_in_use = [endpoint.url for endpoint in pool.endpoints]
        if self._removed_urls.intersection(self._configured_urls + urls_in_use):
            pool.learn(self._voters, self._removed_urls)


def _uses_tls(url: str, has_tls: bool) -> bool:
    return is_secure(url) if "://" in url else has_tls


def _is_failing(endpoint: Endpoint) -> bool:
    return endpoint.failures > 0 and not endpoint.has_live_channel


async def _fetch_members(endpoint: Endpoint) -> MemberListResponse:
    await endpoint.dial(TIMEOUT_SECONDS)
    await endpoint.log_in()
    try:
        response: MemberListResponse = await endpoint.call_with_login(
            lambda: endpoint.cluster.MemberList(MemberListRequest(), timeout=TIMEOUT_SECONDS), TIMEOUT_SECONDS
        )
    except rpc_error() as failure:
        raise to_client_error(failure, endpoint.url, mutation=False) from None
    return response

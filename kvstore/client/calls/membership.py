"""Lets a long-running client follow the cluster when the members that it was configured with are replaced.

The client periodically reads the list of members from any member that it knows. Once a configured member has left the
cluster, the client uses all current voters as its endpoints. If no member advertises a configured endpoint at the first
poll, that endpoint may be a proxy, and the members may not be reachable directly. The client then stops polling and
keeps its endpoints.
"""

import asyncio
import weakref
from contextlib import suppress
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
TIMEOUT_SECONDS: Final = 2.0  # for each member that is asked


@final
class Membership:
    """Polls the list of members. It refers to the pool only weakly, so that a dropped client can be collected."""

    def __init__(self, pool: EndpointPool, *, has_tls: bool) -> None:
        self._pool_ref = weakref.ref(pool)
        self._configured_urls = list(pool.given)
        self._is_secure = any(_uses_tls(str(url), has_tls) for url in pool.given)
        self._cluster_id = 0  # 0 until the first poll has succeeded
        self._voters: list[str] = []  # the URLs of the voters at the last poll
        self._removed_urls: set[str] = set()  # the URLs of former members
        self._timer_or_poll: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._is_stopped = False

    def copy_from(self, other: "Membership") -> None:
        """Adopt what another client has learned about the members."""
        self._cluster_id = other._cluster_id
        self._voters = other._voters
        self._removed_urls = set(other._removed_urls)
        pool = self._pool_ref()
        if pool is not None:
            self._switch_to_voters(pool)

    def wake(self) -> None:
        """Poll soon. The pool calls this whenever the client connects, or tries to."""
        pool = self._pool_ref()
        if self._is_stopped or pool is None:
            return
        if isinstance(self._timer_or_poll, asyncio.Task):
            return  # a poll is under way

        seconds = POLL_SECONDS
        if self._voters and all(map(_is_failing, pool.endpoints)):
            seconds = URGENT_SECONDS

        loop = asyncio.get_running_loop()
        if self._timer_or_poll is not None:
            if self._timer_or_poll.when() <= loop.time() + 2 * seconds:
                return  # the next poll comes soon enough
            self._timer_or_poll.cancel()
        self._timer_or_poll = loop.call_later(with_jitter(seconds), self._start_poll)

    def close(self) -> None:
        self._is_stopped = True
        if self._timer_or_poll is not None:
            self._timer_or_poll.cancel()

    def _start_poll(self) -> None:
        pool = self._pool_ref()
        if pool is not None:
            self._timer_or_poll = asyncio.create_task(self._poll(pool))

    async def _poll(self, pool: EndpointPool) -> None:
        """Adopt the list of the first member that responds. While the client is connected, schedule the next poll."""
        try:
            await pool.forget(self._removed_urls)
            for endpoint in self._endpoints_to_query(pool):
                with suppress(Unavailable, Overloaded, QuotaExceeded):
                    if self._apply(pool, await _fetch_members(endpoint)):
                        break
        except (Unimplemented, ValueError):  # the server lacks the call, or an address is malformed
            self._is_stopped = True
            return
        except ClientError:  # such as a refused login; the program's next connection tries again
            return
        finally:
            self._timer_or_poll = None

        if any(endpoint.is_open for endpoint in pool.endpoints):
            self.wake()

    def _endpoints_to_query(self, pool: EndpointPool) -> list[Endpoint]:
        """Return the endpoints to query, beginning with those that are most likely to respond."""
        in_use = sorted(pool.endpoints, key=lambda endpoint: not endpoint.is_open)
        urls_in_use = {endpoint.url for endpoint in in_use}
        other_voters = [pool.only(url).preferred for url in self._voters if url not in urls_in_use]
        if in_use[0].is_open:
            return in_use + other_voters
        return other_voters + in_use

    def _apply(self, pool: EndpointPool, response: MemberListResponse) -> bool:
        """Adopt a list of members. Returns False if another cluster has taken the member's address."""
        is_first_poll = not self._cluster_id
        if not is_first_poll and response.header.cluster_id != self._cluster_id:
            return False

        members = self._members_by_url(response)
        advertised = set(map(host_port, members))
        known_urls = {*self._configured_urls, *self._voters, *self._removed_urls}
        removed = {url for url in known_urls if host_port(url) not in advertised}
        if is_first_poll and removed:  # a configured endpoint may be a proxy
            self._is_stopped = True
            return True

        self._cluster_id = response.header.cluster_id
        self._voters = [url for url, member in members.items() if not member.isLearner]
        self._removed_urls = removed
        self._switch_to_voters(pool)
        return True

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
    return endpoint.failures > 0 and not endpoint.is_open


async def _fetch_members(endpoint: Endpoint) -> MemberListResponse:
    await endpoint.open(TIMEOUT_SECONDS)
    try:
        response: MemberListResponse = await endpoint.call_with_login(
            lambda: endpoint.cluster.MemberList(MemberListRequest(), timeout=TIMEOUT_SECONDS), TIMEOUT_SECONDS
        )
    except rpc_error() as failure:
        raise to_client_error(failure, endpoint.url, mutation=False) from None
    return response

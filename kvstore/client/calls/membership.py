"""Lets a long-running client follow the cluster when the members that it was configured with are replaced.

The client periodically reads the list of members from any member that it knows. Once a configured member has *left*,
the client uses all current voters as its endpoints. A member has left if it was removed, or if it is a learner that
does not respond, since a replaced machine stays listed as a learner. A client that was given only learners, such as
read replicas, uses the voters only while none of those responds.

A configured endpoint that no member advertises at the first poll may be a proxy, and stays in use. If all are such, the
members may not be reachable directly, and the client stops polling.

A connection reaches only the client's own cluster and its relatives (ancestry.py). The client follows a relative with a
new id once that has a quorum. If the client has pinned nothing, it follows only the id that it has seen first, and a
poll sends no credentials to a kvstore member with another one.

The configured endpoint of a removed member is used again after no member has responded for 30 seconds, since the
cluster may have been restored there.
"""

import asyncio
import logging
import time
import weakref
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Final, final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool, with_jitter
from kvstore.client.calls.statuses import rpc_error, to_client_error
from kvstore.client.errors import AuthenticationFailed, ClientError, Unavailable, Unimplemented
from kvstore.common.urls import is_secure
from kvstore.pb.peer_pb2 import FeaturesRequest
from kvstore.pb.rpc_pb2 import Member, MemberListRequest, MemberListResponse
from kvstore.rpc.address import host_port

POLL_SECONDS: Final = 10.0
URGENT_SECONDS: Final = 0.5  # replaces POLL_SECONDS while no endpoint is connected
JITTER_FACTOR_MAX: Final = 2  # jitter never stretches a delay beyond this factor
TIMEOUT_SECONDS: Final = 2.0  # for each member that is asked
OUTAGE_SECONDS: Final = 30.0  # longer than a restart takes


@final
class Membership:
    """Polls the list of members. It refers to the pool only weakly, so that a dropped client can be collected."""

    def __init__(self, pool: EndpointPool, *, has_tls: bool) -> None:
        self._pool_ref = weakref.ref(pool)
        self._ancestry = pool.connections.ancestry
        self._member_urls = list(pool.configured_urls)  # the first poll takes out those that may be proxies
        self._is_secure = any(_uses_tls(str(url), has_tls) for url in pool.configured_urls)
        self._cluster_id = 0  # 0 until the first poll has succeeded
        self._public_id = 0  # the same id, once a member has reported it without a login, which etcd does not
        self._voters: list[str] = []  # the URLs of the voters at the last poll
        self._learners: list[str] = []
        self._left_urls: set[str] = set()  # the URLs of the members that have left
        self._lost_learners: set[str] = set()  # the configured learners that did not respond at the last poll
        self._silent_since: float | None = None  # when the polls began to get no response from any member
        self._follows_voters = False
        self._was_given_voter = False
        self._timer: asyncio.TimerHandle | None = None  # starts the next poll
        self._running_poll: asyncio.Task[None] | None = None
        self._is_stopped = False

    def copy_from(self, other: Membership) -> None:
        """Adopt what another client has learned about the members."""
        self._ancestry.origin = other._ancestry.origin
        self._cluster_id = other._cluster_id
        self._public_id = other._public_id
        self._voters = other._voters
        self._learners = other._learners
        self._member_urls = other._member_urls
        self._left_urls = other._left_urls
        self._lost_learners = other._lost_learners
        self._silent_since = other._silent_since
        self._follows_voters = other._follows_voters
        self._was_given_voter = other._was_given_voter
        pool = self._pool_ref()
        if pool is not None:
            self._switch_to_voters(pool)

    def schedule_poll(self) -> None:
        """Make sure that a poll is running or scheduled. This is called whenever the client connects, or tries to."""
        pool = self._pool_ref()
        if self._is_stopped or pool is None or self._running_poll is not None:
            return

        delay = POLL_SECONDS
        if self._voters and not _connected(pool):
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
        if pool is not None and not self._is_stopped:
            self._running_poll = asyncio.create_task(self._poll(pool))

    async def _poll(self, pool: EndpointPool) -> None:
        """Refresh the list of members, and schedule the next poll."""
        try:
            if await self._query_first_responder(pool):
                self._silent_since = None
            else:
                self._retry_removed_endpoints(pool)
            await self._stop_redialling_former_members(pool)
        except Unimplemented, ValueError:  # the server lacks the call, or an address is malformed
            self._is_stopped = True
            return
        except AuthenticationFailed:  # the program's next connection tries again
            return
        finally:
            self._running_poll = None

        # Even if nothing is connected: a call that is dialling now will not ask for a poll again.
        self._timer = asyncio.get_running_loop().call_later(with_jitter(POLL_SECONDS), self._start_poll)

    async def _stop_redialling_former_members(self, pool: EndpointPool) -> None:
        for url in sorted(self._left_urls):
            is_in_use = any(endpoint.url == url for endpoint in pool.endpoints)
            if not is_in_use:
                await pool.connections.discard_if_disconnected(url)

    def _retry_removed_endpoints(self, pool: EndpointPool) -> None:
        """Add the configured endpoints of removed members during a long outage. That needs a pinned origin."""
        if self._silent_since is None:
            self._silent_since = time.monotonic()
        is_long = time.monotonic() - self._silent_since >= OUTAGE_SECONDS
        if is_long and self._follows_voters and self._ancestry.origin:
            pool.learn(self._voters)

    async def _may_follow(self, endpoint: Endpoint, response: MemberListResponse) -> bool:
        """Whether to follow the cluster with a new id that has sent this list.

        A member that a restore has left running has no quorum. The members of a cluster that does not advertise the
        endpoint may be out of reach.
        """
        is_advertised = host_port(endpoint.url) in map(host_port, self._members_by_url(response))
        if not self._ancestry.origin or not is_advertised:
            return False
        return await endpoint.query_cluster_id(TIMEOUT_SECONDS, needs_quorum=True) == response.header.cluster_id

    async def _query_first_responder(self, pool: EndpointPool) -> bool:
        """Apply the list of the first member that responds, and return whether any has."""
        connected = _connected(pool)
        for endpoint in connected:
            if await _reach(endpoint, self._required_id) and await self._query(pool, endpoint):
                return True

        # Dial all others at once, because each deleted machine would take the whole timeout. A learner may have been
        # promoted since the last poll, or be the only member that this client can reach.
        known = [*pool.endpoints, *map(pool.endpoint_at, self._voters + self._learners)]
        others = [endpoint for endpoint in dict.fromkeys(known) if endpoint not in connected]
        async with aclosing(_responders(others, self._required_id)) as responders:
            async for endpoint in responders:
                if await self._query(pool, endpoint):
                    return True
        return False

    async def _query(self, pool: EndpointPool, endpoint: Endpoint) -> bool:
        """Apply one member's list, and return whether it has sent one."""
        try:
            response = await _fetch_members(endpoint)
        except AuthenticationFailed, Unimplemented:  # the other members would say the same
            raise
        except ClientError:
            return False
        cluster_id = response.header.cluster_id
        if not self._is_first_poll and cluster_id != self._cluster_id:
            if not await self._may_follow(endpoint, response):
                return False
            # Use `logging`, because structlog writes to stdout by default and could mix with the program's own output.
            log = logging.getLogger("kvstore.client.membership")
            log.warning("the client now follows the restored cluster %x instead of %x", cluster_id, self._cluster_id)
        if not self._ancestry.origin:  # a program that only reads has not asked yet, or the level has been raised
            await self._try_to_pin(endpoint)
        pool.order_of_cluster(cluster_id)
        self._apply(pool, response)  # at once, because a deleted machine delays the next step
        self._lost_learners = await self._find_lost_learners(pool)
        self._apply(pool, response)
        return True

    async def _try_to_pin(self, endpoint: Endpoint) -> None:
        try:
            features, _ = await endpoint.query_features(FeaturesRequest(), TIMEOUT_SECONDS)
        except ClientError, rpc_error():
            return
        self._public_id = features.header.cluster_id

    async def _find_lost_learners(self, pool: EndpointPool) -> set[str]:
        urls = [url for url in self._member_urls if url in self._learners]
        reached = await asyncio.gather(*[_reach(pool.endpoint_at(url), self._required_id) for url in urls])
        return {url for url, endpoint in zip(urls, reached, strict=True) if endpoint is None}

    @property
    def _required_id(self) -> int:
        """The cluster id that a server must report before a poll logs in there, or 0 for any."""
        return 0 if self._ancestry.origin else self._public_id

    @property
    def _is_first_poll(self) -> bool:
        return not self._cluster_id

    def _apply(self, pool: EndpointPool, response: MemberListResponse) -> None:
        """Adopt a list of members, or stop polling if the first list has none of the configured endpoints."""
        members = self._members_by_url(response)
        if self._is_first_poll:
            advertised = set(map(host_port, members))
            self._member_urls = [url for url in self._member_urls if host_port(url) in advertised]
            if not self._member_urls:
                self._is_stopped = True
                return

        # A configured URL may be spelled differently from the advertised one, and must keep its one connection.
        configured = {host_port(url): url for url in self._member_urls}
        members = {configured.get(host_port(url), url): member for url, member in members.items()}
        known_urls = {*configured.values(), *self._voters, *self._learners, *self._left_urls}
        self._left_urls = {url for url in known_urls if self._has_left(url, members.get(url))}
        self._cluster_id = response.header.cluster_id
        self._voters = [url for url, member in members.items() if not member.isLearner]
        self._learners = [url for url, member in members.items() if member.isLearner]
        self._was_given_voter |= any(url in self._voters for url in self._member_urls)
        self._switch_to_voters(pool)

    def _has_left(self, url: str, member: Member | None) -> bool:
        """Whether to stop using a URL, given the member that now advertises it."""
        if member is None:
            return True
        if not member.isLearner:
            return False
        return url not in self._member_urls or url in self._lost_learners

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
        """Switch the pool to the current voters if a configured or learned endpoint has ever left."""
        urls_in_use = [endpoint.url for endpoint in pool.endpoints]
        if self._left_urls.intersection(self._member_urls + urls_in_use):
            self._follows_voters = True
        if self._follows_voters:
            pool.learn([] if self._stays_with_learners else self._voters, self._left_urls)

    @property
    def _stays_with_learners(self) -> bool:
        """Whether the client was given only learners, of which none was removed and at least one responds."""
        given = set(self._member_urls)
        return not self._was_given_voter and given <= set(self._learners) and not given <= self._left_urls


def _uses_tls(url: str, has_tls: bool) -> bool:
    return is_secure(url) if "://" in url else has_tls


def _connected(pool: EndpointPool) -> list[Endpoint]:
    return [endpoint for endpoint in pool.in_preferred_order(avoid=()) if endpoint.has_live_channel]


async def _reach(endpoint: Endpoint, cluster_id: int) -> Endpoint | None:
    """Return the endpoint if a member of this cluster responds there, or any server if `cluster_id` is 0."""
    try:
        await endpoint.dial(TIMEOUT_SECONDS)
    except Unavailable:
        return None
    if cluster_id and await endpoint.query_cluster_id(TIMEOUT_SECONDS) != cluster_id:
        return None
    return endpoint


async def _responders(endpoints: Iterable[Endpoint], cluster_id: int) -> AsyncGenerator[Endpoint]:
    """Dial all endpoints at once, and yield those that `_reach` returns, the quickest first."""
    dials = [asyncio.create_task(_reach(endpoint, cluster_id)) for endpoint in endpoints]
    try:
        for dial in asyncio.as_completed(dials):
            if reached := await dial:
                yield reached
    finally:
        for task in dials:
            task.cancel()


async def _fetch_members(endpoint: Endpoint) -> MemberListResponse:
    await endpoint.log_in()
    try:
        response: MemberListResponse = await endpoint.call_with_login(
            lambda: endpoint.cluster.MemberList(MemberListRequest(), timeout=TIMEOUT_SECONDS), TIMEOUT_SECONDS
        )
    except rpc_error() as failure:
        raise to_client_error(failure, endpoint.url, mutation=False) from None
    return response

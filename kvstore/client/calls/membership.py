"""Lets a long-running client follow the cluster when the members that it was configured with are replaced.

The client periodically reads the list of members from any member that it knows. Once a configured member has *left*,
the client uses all current voters as its endpoints. A member has left if it was removed, or if it is a learner that
does not respond, since a replaced machine stays listed as a learner. A client that was given only learners, such as
read replicas, uses the voters only while none of those responds.

A configured endpoint that no member advertises at the first poll may be a proxy, and stays in use. If all are such, the
members may not be reachable directly, and the client stops polling.

A restored cluster has a new id, but so has a foreign cluster that takes over a dead member's address. So the client
follows a cluster with a new id only if that serves its calls while its own has no quorum, and returns to a former
cluster that has a quorum again. A poll sends no credentials to any other server.

The configured endpoint of a removed member is used again only after no member has responded for 30 seconds, and never
for a cluster that was seen running beside the client's own. An address that the cluster still lists has no such limits,
because a restore may be prepared there while the old cluster runs.
"""

import asyncio
import logging
import time
import weakref
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Final, NamedTuple, final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool, with_jitter
from kvstore.client.calls.statuses import rpc_error, to_client_error
from kvstore.client.errors import AuthenticationFailed, ClientError, Unavailable, Unimplemented
from kvstore.common.urls import is_secure
from kvstore.pb.rpc_pb2 import Member, MemberListRequest, MemberListResponse
from kvstore.rpc.address import host_port

POLL_SECONDS: Final = 10.0
URGENT_SECONDS: Final = 0.5  # replaces POLL_SECONDS while no endpoint is connected
JITTER_FACTOR_MAX: Final = 2  # jitter never stretches a delay beyond this factor
TIMEOUT_SECONDS: Final = 2.0  # for each member that is asked
OUTAGE_SECONDS: Final = 30.0  # longer than a restart takes
FORMER_CLUSTERS_MAX: Final = 8


class _Cluster(NamedTuple):
    id: int
    urls: list[str]  # of its members


@final
class Membership:
    """Polls the list of members. It refers to the pool only weakly, so that a dropped client can be collected."""

    def __init__(self, pool: EndpointPool, *, has_tls: bool) -> None:
        self._pool_ref = weakref.ref(pool)
        self._member_urls = list(pool.configured_urls)  # the first poll takes out those that may be proxies
        self._is_secure = any(_uses_tls(str(url), has_tls) for url in pool.configured_urls)
        self._cluster_id = 0  # 0 until the first poll has succeeded
        self._public_id = 0  # the same id, once a member has reported it without a login, which etcd does not
        self._voters: list[str] = []  # the URLs of the voters at the last poll
        self._learners: list[str] = []
        self._left_urls: set[str] = set()  # the URLs of the members that have left
        self._lost_learners: set[str] = set()  # the configured learners that did not respond at the last poll
        self._foreign_urls: set[str] = set()  # where another cluster responded at the last poll, while this one worked
        self._foreign_ids: dict[str, int] = {}  # for each configured URL, the last such cluster that was seen there
        self._silent_since: float | None = None  # when the polls began to get no response from any member
        self._former_clusters: deque[_Cluster] = deque(maxlen=FORMER_CLUSTERS_MAX)  # the oldest first
        self._follows_voters = False
        self._was_given_voter = False
        self._timer: asyncio.TimerHandle | None = None  # starts the next poll
        self._running_poll: asyncio.Task[None] | None = None
        self._is_stopped = False

    def copy_from(self, other: "Membership") -> None:
        """Adopt what another client has learned about the members."""
        self._cluster_id = other._cluster_id
        self._public_id = other._public_id
        self._voters = other._voters
        self._learners = other._learners
        self._member_urls = other._member_urls
        self._left_urls = other._left_urls
        self._lost_learners = other._lost_learners
        self._foreign_urls = other._foreign_urls
        self._foreign_ids = other._foreign_ids.copy()
        self._silent_since = other._silent_since
        self._former_clusters = other._former_clusters.copy()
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
            await self._return_to_former_cluster(pool)
            if await self._query_first_responder(pool):
                self._silent_since = None
            elif self._silent_since is None:
                self._silent_since = time.monotonic()
            await self._handle_other_clusters(pool)
            await self._stop_redialling_former_members(pool)
        except (Unimplemented, ValueError):  # the server lacks the call, or an address is malformed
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

    # Which cluster to follow

    async def _return_to_former_cluster(self, pool: EndpointPool) -> None:
        """Return to the oldest former cluster that has a quorum. A member that a restore left running has none."""
        for cluster in list(self._former_clusters):
            if await _has_quorum(pool, cluster):
                while self._former_clusters.pop() is not cluster:
                    pass
                self._change_cluster(cluster, "the former cluster responds again")
                self._follows_voters = True
                return

    async def _handle_other_clusters(self, pool: EndpointPool) -> None:
        """Avoid other clusters while the client's own has a quorum. Otherwise look for its restored successor."""
        id_at = await self._query_cluster_ids(pool)
        others = [url for url, cluster_id in id_at.items() if cluster_id != self._public_id]
        own = _Cluster(self._public_id, self._voters + self._learners)
        if others and await _has_quorum(pool, own):
            self._foreign_ids |= {url: id_at[url] for url in others if url in self._member_urls}
            self._mark_as_foreign(pool, others)
            return

        self._mark_as_foreign(pool, [])
        for endpoint in map(pool.endpoint_at, others):
            if endpoint in pool.endpoints and endpoint.has_served and await self._follow_cluster_at(pool, endpoint):
                self._former_clusters.append(own)
                return

        if self._follows_voters and self._silent_since is not None:
            unusable = self._removed_urls
            if time.monotonic() - self._silent_since >= OUTAGE_SECONDS:
                foreign_ids = set(self._foreign_ids.values()) - {self._public_id}
                unusable -= {url for url, cluster_id in id_at.items() if cluster_id not in foreign_ids}
            pool.learn(self._voters, unusable)

    async def _query_cluster_ids(self, pool: EndpointPool) -> dict[str, int]:
        """Return the cluster that responds on each connection, and at each configured endpoint that was removed."""
        if not self._public_id:
            return {}
        known = {endpoint.url for endpoint in pool.endpoints} | self._left_urls | self._foreign_urls
        urls = sorted(self._removed_urls.union(url for url in known if pool.endpoint_at(url).has_live_channel))
        ids = await asyncio.gather(*[_cluster_id_at(pool.endpoint_at(url)) for url in urls])
        return {url: cluster_id for url, cluster_id in zip(urls, ids, strict=True) if cluster_id}

    @property
    def _removed_urls(self) -> set[str]:
        """The configured URLs that the cluster no longer lists."""
        return self._left_urls.intersection(self._member_urls).difference(self._voters, self._learners)

    def _mark_as_foreign(self, pool: EndpointPool, urls: list[str]) -> None:
        for url in self._foreign_urls:
            pool.endpoint_at(url).is_foreign = False
        self._foreign_urls = set(urls)
        for endpoint in map(pool.endpoint_at, urls):
            endpoint.is_foreign = True
            endpoint.has_served = False
        if self._silent_since is None or urls:
            self._switch_to_voters(pool)

    async def _follow_cluster_at(self, pool: EndpointPool, endpoint: Endpoint) -> bool:
        """Follow the endpoint's cluster, unless that does not advertise it: its members may then be out of reach."""
        try:
            response = await _fetch_members(endpoint)
        except ClientError:
            return False
        urls = list(self._members_by_url(response))
        if host_port(endpoint.url) not in map(host_port, urls):
            return False
        self._change_cluster(_Cluster(response.header.cluster_id, urls), f"it serves the calls at {endpoint.url}")
        self._apply(pool, response)
        return True

    def _change_cluster(self, cluster: _Cluster, reason: str) -> None:
        # Use `logging`, because structlog writes to stdout by default and could mix with the program's own output.
        log = logging.getLogger("kvstore.client.membership")
        log.warning("the client now follows cluster %x instead of %x: %s", cluster.id, self._cluster_id, reason)
        self._cluster_id = cluster.id
        self._public_id = cluster.id
        self._left_urls = self._left_urls.union(self._voters, self._learners)  # until `_apply` finds them listed
        self._silent_since = None
        self._voters = cluster.urls
        self._learners = []
        self._lost_learners = set()

    # Which of its members to use

    async def _query_first_responder(self, pool: EndpointPool) -> bool:
        """Apply the list of the first member that responds, and return whether any has."""
        connected = _connected(pool)
        for endpoint in connected:
            if await _reach(endpoint, self._public_id) and await self._query(pool, endpoint):
                return True

        # Dial all others at once, because each deleted machine would take the whole timeout. A learner may have been
        # promoted since the last poll, or be the only member that this client can reach.
        known = [*pool.endpoints, *map(pool.endpoint_at, self._voters + self._learners)]
        others = [endpoint for endpoint in dict.fromkeys(known) if endpoint not in connected]
        async with aclosing(_responders(others, self._public_id)) as responders:
            async for endpoint in responders:
                if await self._query(pool, endpoint):
                    return True
        return False

    async def _query(self, pool: EndpointPool, endpoint: Endpoint) -> bool:
        """Apply one member's list, and return whether it has sent one."""
        try:
            response = await _fetch_members(endpoint)
        except (AuthenticationFailed, Unimplemented):  # the other members would say the same
            raise
        except ClientError:
            return False
        if not self._is_first_poll and response.header.cluster_id != self._cluster_id:
            return False
        if not self._public_id:
            self._public_id = await endpoint.query_cluster_id(TIMEOUT_SECONDS)
        pool.order_of_cluster(response.header.cluster_id)
        self._apply(pool, response)  # at once, because a deleted machine delays the next step
        self._lost_learners = await self._find_lost_learners(pool)
        self._apply(pool, response)
        return True

    async def _find_lost_learners(self, pool: EndpointPool) -> set[str]:
        urls = [url for url in self._member_urls if url in self._learners]
        reached = await asyncio.gather(*[_reach(pool.endpoint_at(url), self._public_id) for url in urls])
        return {url for url, endpoint in zip(urls, reached, strict=True) if endpoint is None}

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
        unusable = self._left_urls | self._foreign_urls
        if unusable.intersection(self._member_urls + urls_in_use):
            self._follows_voters = True
        if self._follows_voters:
            voters = [url for url in self._voters if url not in self._foreign_urls]
            pool.learn([] if self._stays_with_learners else voters, unusable)

    @property
    def _stays_with_learners(self) -> bool:
        """Whether the client was given only learners, of which none was removed and at least one responds."""
        given = set(self._member_urls)
        return not self._was_given_voter and given <= set(self._learners) and not given <= self._left_urls


def _uses_tls(url: str, has_tls: bool) -> bool:
    return is_secure(url) if "://" in url else has_tls


def _connected(pool: EndpointPool) -> list[Endpoint]:
    return [endpoint for endpoint in pool.endpoints if endpoint.has_live_channel]


async def _cluster_id_at(endpoint: Endpoint) -> int:
    return await endpoint.query_cluster_id(TIMEOUT_SECONDS) if await _reach(endpoint, cluster_id=0) else 0


async def _reach(endpoint: Endpoint, cluster_id: int, *, needs_quorum: bool = False) -> Endpoint | None:
    """Return the endpoint if a member of this cluster responds there, or any server if `cluster_id` is 0."""
    try:
        await endpoint.dial(TIMEOUT_SECONDS)
    except Unavailable:
        return None
    if cluster_id and await endpoint.query_cluster_id(TIMEOUT_SECONDS, needs_quorum=needs_quorum) != cluster_id:
        return None
    return endpoint


async def _responders(
    endpoints: Iterable[Endpoint], cluster_id: int, *, needs_quorum: bool = False
) -> AsyncGenerator[Endpoint, None]:
    """Dial all endpoints at once, and yield those that `_reach` returns, the quickest first."""
    dials = [asyncio.create_task(_reach(endpoint, cluster_id, needs_quorum=needs_quorum)) for endpoint in endpoints]
    try:
        for dial in asyncio.as_completed(dials):
            if reached := await dial:
                yield reached
    finally:
        for task in dials:
            task.cancel()


async def _has_quorum(pool: EndpointPool, cluster: _Cluster) -> bool:
    async with aclosing(_responders(map(pool.endpoint_at, cluster.urls), cluster.id, needs_quorum=True)) as responders:
        return await anext(responders, None) is not None


async def _fetch_members(endpoint: Endpoint) -> MemberListResponse:
    await endpoint.log_in()
    try:
        response: MemberListResponse = await endpoint.call_with_login(
            lambda: endpoint.cluster.MemberList(MemberListRequest(), timeout=TIMEOUT_SECONDS), TIMEOUT_SECONDS
        )
    except rpc_error() as failure:
        raise to_client_error(failure, endpoint.url, mutation=False) from None
    return response

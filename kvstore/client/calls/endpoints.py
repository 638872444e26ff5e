"""Chooses the member for a call's next attempt.

The pool prefers the endpoint that last responded. With the endpoints A, B and C, all calls go to A until it fails.
A then backs off, and the calls go to B, where they stay even after A has recovered.

The pool also tells whether leaving a member would help:

    slow         an attempt has had no response for a while, for any reason
    hung         the member ignores *probes* (cheap queries), while another member responds to them
    unhealthy    the member knows of its own trouble, and can *divert* requests: it refuses them, so that they move on

One endpoint may be a load balancer with several members behind it, so even a pool of one may have an alternative. Each
endpoint's `balancer` tells whether a load balancer is proven (`is_present`) or not yet ruled out (`may_be_present`).
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from functools import cached_property
from typing import Any, Final

from kvstore.client.calls.connections import Connections
from kvstore.client.calls.credentials import Credentials
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.failover.hangs import Query
from kvstore.client.errors import ClientError
from kvstore.common import jitter
from kvstore.common.client_urls import parse_endpoints
from kvstore.rpc.wire.deadlines import Deadlines

BACKOFF_SECONDS_MIN: Final = 0.05
BACKOFF_SECONDS_MAX: Final = 2.0
QUOTA_RETRY_SECONDS: Final = 2.0
BACKOFF_SHARE: Final = 0.1  # a backoff grows by at most this fraction of the time that its endpoint has been failing
FAILURES_MAX: Final = 16  # the count of failures is an exponent, so it must not grow forever
STAY_SECONDS: Final = 10.0  # how long the client accepts an unhealthy member after failing to reach a healthy one


def cancellations() -> int:
    """Return how often the current task has been cancelled. A call in a task's cleanup does not begin with 0."""
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


class EndpointPool:
    """The endpoints among which a call may choose.

    connections: those of another pool, to share them.
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        make_channel: Callable[[str], Any],
        credentials: Credentials | None = None,
        connections: Connections | None = None,
    ) -> None:
        self._make_channel = make_channel
        self.credentials = credentials
        self.connections = connections or Connections(make_channel, credentials)
        self.configured_urls = _parse_urls(urls)
        self.endpoints = [self.connections.get(url) for url in self.configured_urls]  # `learn` changes this list
        self._preferred = 0  # the index of the endpoint that is tried first
        self._accepts_unhealthy_until: float | None = None  # in the loop's time; see `stay_with`
        self._cluster_order: dict[int, int] = {}
        self.is_closed = False  # True once the client is closed; calls then stop waiting for a connection

    @cached_property
    def timers(self) -> Deadlines:
        """The timers after which slow attempts are hedged."""
        return Deadlines(asyncio.get_running_loop())

    def was_cancelled_by_close(self, earlier_cancellations: int) -> bool:
        """Return whether a `CancelledError` comes from closing the channels, rather than from cancelling this task."""
        return self.is_closed and cancellations() <= earlier_cancellations

    # Which endpoints the pool has

    def learn(self, urls: Sequence[str], removed: Collection[str] = ()) -> None:
        """Add discovered endpoints to the configured ones, replacing those that were discovered earlier.

        If a configured endpoint uses https, only https endpoints are added.

        removed: the configured endpoints that are no longer members.
        """
        remaining = [url for url in self.configured_urls if url not in removed]
        discovered = _without_repeats(urls, known=remaining)
        if any(url.startswith("https://") for url in self.configured_urls):
            discovered = [url for url in discovered if url.startswith("https://")]

        preferred = self.preferred
        if remaining or discovered:
            self.endpoints = [self.connections.get(url) for url in remaining + discovered]
        self._preferred = self._index(preferred)

    def endpoint_at(self, url: str) -> Endpoint:
        """Return the endpoint for a URL, which need not be in this pool."""
        return self.connections.get(_parse_urls([url])[0])

    def pinned_to(self, url: str) -> EndpointPool:
        """Return a pool for calls that must go to this URL."""
        return EndpointPool([self.endpoint_at(url).url], self._make_channel, self.credentials, self.connections)

    def order_of_cluster(self, cluster_id: int) -> int:
        """Note that the client uses this cluster, and return how many others it had used when it first did."""
        return self._cluster_order.setdefault(cluster_id, len(self._cluster_order))

    # Choosing an endpoint

    @property
    def preferred(self) -> Endpoint:
        return self.endpoints[self._preferred]

    def prefer(self, endpoint: Endpoint) -> None:
        endpoint.retry_at = 0.0  # ends its backoff
        self._preferred = self._index(endpoint)

    def pick(self, avoid: Collection[Endpoint] = ()) -> Endpoint:
        """Return the next endpoint that is not backing off, or else the one whose backoff ends first."""
        preferred = self.endpoints[self._preferred]
        if preferred.retry_at == 0 and not avoid:  # no backoff: the common case, which needs no clock
            return preferred
        now = _now()
        candidates = self.in_preferred_order(avoid)
        for endpoint in candidates:
            if endpoint.retry_at <= now:
                return endpoint
        return min(candidates, key=lambda endpoint: endpoint.retry_at)

    def in_preferred_order(self, avoid: Collection[Endpoint]) -> list[Endpoint]:
        """Return the endpoints, the preferred one first. Those in `avoid` are left out unless there is no other."""
        rotated = self.endpoints[self._preferred :] + self.endpoints[: self._preferred]
        allowed = [endpoint for endpoint in rotated if endpoint not in avoid]
        return allowed or rotated

    def succeeded(self, endpoint: Endpoint) -> None:
        endpoint.failures = 0
        endpoint.retry_at = 0.0
        if endpoint is not self.endpoints[self._preferred]:
            self._preferred = self._index(endpoint)

    def failed(self, endpoint: Endpoint) -> None:
        """Start the endpoint's backoff, and prefer the next endpoint."""
        if not endpoint.failures:
            endpoint.failing_since = _now()
        backoff = _backoff_seconds(endpoint.failures, outage_seconds=_now() - endpoint.failing_since)

        endpoint.balancer.restart_sampling()  # check again whether the endpoint is a load balancer
        endpoint.failures = min(endpoint.failures + 1, FAILURES_MAX)
        endpoint.retry_at = _now() + backoff * jitter.uniform(0.5, 1.0)
        self._preferred = (self._index(endpoint) + 1) % len(self.endpoints)
        if not endpoint.has_live_channel:
            self._prefer_connected()

    def _prefer_connected(self) -> None:
        """Skip to an endpoint that is known to work, if any: two deleted machines would use up `dial_timeout`."""
        for endpoint in self.in_preferred_order(avoid=()):
            if endpoint.has_live_channel and not endpoint.failures:
                self._preferred = self._index(endpoint)
                return

    def wait_seconds(self, avoid: Collection[Endpoint] = ()) -> float:
        """Return the seconds until any endpoint may be tried again."""
        earliest = min(endpoint.retry_at for endpoint in self.in_preferred_order(avoid))
        return max(0.0, earliest - _now())

    def _index(self, endpoint: Endpoint) -> int:
        # `learn` may have removed the endpoint while a call was using it.
        return self.endpoints.index(endpoint) if endpoint in self.endpoints else 0

    # Whether leaving a slow member would help

    @property
    def may_have_alternative(self) -> bool:
        """False if every attempt is known to reach the same member."""
        return len(self.endpoints) > 1 or self.endpoints[0].balancer.may_be_present

    def probe_for_alternative(self) -> bool:
        """Return whether there is known to be another member to try. With one endpoint, this also starts probes."""
        if len(self.endpoints) > 1:
            return True
        # If one member hangs at the only endpoint while another works, it is a load balancer with a better member.
        return self.probe_for_hang(self.preferred)

    def probe_for_hang(self, endpoint: Endpoint, interval: float = 0.0) -> bool:
        """Send probes (cheap queries) in the background, at most once in `interval` seconds.

        Returns whether earlier probes have shown that a member hangs at this endpoint while another member works.
        """
        if len(self.endpoints) == 1:  # other members can be reached only through a load balancer
            endpoint.balancer.probe(interval)
            return endpoint.balancer.has_hung_member()

        # The other endpoints are witnesses: a response from any of them shows that the cluster as a whole works.
        other_probes: list[Query] = [other.probe_quorum for other in self.in_preferred_order(avoid=[endpoint])]
        endpoint.hang_detector.probe(targets=[endpoint.probe_quorum], witnesses=other_probes, interval=interval)
        return endpoint.hang_detector.hangs

    @property
    def wants_diversion(self) -> bool:
        """Whether requests should ask an unhealthy member to refuse them, so that they move to another member."""
        return self._accepts_unhealthy_until is None or self._accepts_unhealthy_until < _now()

    def stay_with(self, unhealthy: Endpoint) -> None:
        """Keep using an unhealthy member for a while, because no healthy member could be reached."""
        if not unhealthy.balancer.is_present:  # behind a load balancer, the next request may reach a better member
            self._accepts_unhealthy_until = _now() + STAY_SECONDS
        self.prefer(unhealthy)


def _parse_urls(urls: str | Sequence[str]) -> list[str]:
    distinct_urls = list(dict.fromkeys(parse_endpoints(urls).endpoints))
    if not distinct_urls:
        raise ValueError("a client needs at least one endpoint")
    return distinct_urls


def _without_repeats(urls: Sequence[str], known: Sequence[str]) -> list[str]:
    """Return each URL that is not known, once. A known "a:1" also covers "http://a:1"."""
    known_addresses = {url.removeprefix("http://") for url in known}
    return [url for url in dict.fromkeys(urls) if url.removeprefix("http://") not in known_addresses]


def _backoff_seconds(failures: int, outage_seconds: float) -> float:
    exponential = BACKOFF_SECONDS_MIN * 2.0**failures
    # Concurrent calls fail together, so even a brief outage can cause many failures.
    outage_limit = BACKOFF_SECONDS_MIN + BACKOFF_SHARE * outage_seconds
    return min(exponential, outage_limit, BACKOFF_SECONDS_MAX)


def with_jitter(seconds: float) -> float:
    """Add random jitter to a wait, so that calls that were rejected together do not all retry together."""
    return seconds * jitter.uniform(1.0, 1.5)


async def wait_for_quota(refusal: ClientError) -> None:
    """Pause before reopening a stream that was rejected because the user has too many streams open.

    Meanwhile another stream may close, or the member may notice a broken stream and stop counting it.
    """
    # Use `logging`, because structlog writes to stdout by default and could mix with the program's own output.
    log = logging.getLogger("kvstore.client.endpoints")
    log.warning("a stream was refused and will be retried: %s", refusal.message)
    await asyncio.sleep(with_jitter(QUOTA_RETRY_SECONDS))


def _now() -> float:
    return asyncio.get_running_loop().time()

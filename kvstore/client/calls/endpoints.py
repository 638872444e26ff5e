"""Chooses a member: the one that last responded, or else the others in turn, with backoff after failures."""

import asyncio
import logging
import os
import random
import weakref
from collections.abc import Callable, Collection, Sequence
from functools import cached_property
from typing import Any, Final

from kvstore.client.calls.balancer import SAMPLES
from kvstore.client.calls.credentials import Credentials
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.hangs import Query
from kvstore.client.errors import ClientError
from kvstore.common.client_urls import parse_endpoints
from kvstore.rpc.wire.deadlines import Deadlines

BACKOFF_SECONDS_MIN: Final = 0.05
BACKOFF_SECONDS_MAX: Final = 2.0
QUOTA_RETRY_SECONDS: Final = 2.0
BACKOFF_SHARE: Final = 0.1  # a backoff grows by at most this fraction of the time that its endpoint has been failing
FAILURES_MAX: Final = 16  # the count of failures is an exponent, so it must not grow forever
STAY_SECONDS: Final = 10.0  # how long the client accepts an unhealthy member after failing to reach a healthy one


class EndpointPool:
    """The endpoints of a client."""

    def __init__(
        self, urls: str | Sequence[str], make_channel: Callable[[str], Any], credentials: Credentials | None = None
    ) -> None:
        urls = parse_endpoints(urls).endpoints
        if not urls:
            raise ValueError("a client needs at least one endpoint")

        self._make_channel = make_channel
        self.credentials = credentials
        self.connect_hooks: list[Callable[[], None]] = []
        self._by_url = {url: self._new_endpoint(url) for url in urls}
        self.endpoints = list(self._by_url.values())
        self.given = list(self._by_url)  # the URLs that the program has configured
        self._preferred = 0  # the index of the endpoint that is tried first
        self._stays_until = 0.0  # until this loop time, the client accepts an unhealthy member; 0 if it never had to
        self.is_closed = False  # True once the client is closed; calls then stop waiting for a connection

    def _new_endpoint(self, url: str) -> Endpoint:
        # The closure must not capture `self`. The finalizer in `close_when_dropped` holds the endpoints, so a reference
        # from an endpoint would keep the pool alive forever.
        hooks = self.connect_hooks

        def run_hooks() -> None:
            for hook in hooks:
                hook()

        return Endpoint(url, self._make_channel, self.credentials, run_hooks)

    def _endpoint_for(self, url: str) -> Endpoint:
        if url not in self._by_url:
            self._by_url[url] = self._new_endpoint(url)
        return self._by_url[url]

    @cached_property
    def timers(self) -> Deadlines:
        """The timers after which slow attempts are hedged."""
        return Deadlines(asyncio.get_running_loop())

    def has_cancelled_call(self) -> bool:
        """Return whether a `CancelledError` comes from closing the channels, rather than from cancelling this task."""
        task = asyncio.current_task()
        return self.is_closed and task is not None and not task.cancelling()

    def learn(self, urls: Sequence[str], removed: Collection[str] = ()) -> None:
        """Add discovered endpoints to the configured ones, replacing those that were discovered earlier.

        If a configured endpoint uses https, only https endpoints are added.

        removed: the configured endpoints that are no longer members.
        """
        configured = [url for url in self.given if url not in removed]
        addresses = {url.removeprefix("http://") for url in configured}
        discovered = [url for url in dict.fromkeys(urls) if url.removeprefix("http://") not in addresses]
        if any(url.startswith("https://") for url in self.given):
            discovered = [url for url in discovered if url.startswith("https://")]

        preferred = self.preferred
        if configured or discovered:
            self.endpoints = [self._endpoint_for(url) for url in configured + discovered]
        self._preferred = self._index(preferred)

    async def forget(self, urls: Collection[str]) -> None:
        """Stop redialling former members."""
        for url in urls:
            endpoint = self._by_url.get(url)
            if endpoint is None or endpoint in self.endpoints:
                continue
            if not endpoint.is_open:
                del self._by_url[url]
                await endpoint.close()

    def _index(self, endpoint: Endpoint) -> int:
        # `learn` may have removed the endpoint while a call was using it.
        return self.endpoints.index(endpoint) if endpoint in self.endpoints else 0

    def only(self, url: str) -> "EndpointPool":
        """Return a pool with only this endpoint, sharing its connection. The endpoint need not be in this pool."""
        pool = EndpointPool([url], self._make_channel, self.credentials)
        pool.endpoints = [self._endpoint_for(pool.given[0])]
        return pool

    @property
    def preferred(self) -> Endpoint:
        return self.endpoints[self._preferred]

    @property
    def may_have_alternative(self) -> bool:
        """False if every attempt is known to reach the same member."""
        return len(self.endpoints) > 1 or self.endpoints[0].balancer.may_be_present

    def hangs_at(self, endpoint: Endpoint, probe_seconds: float = 0.0) -> bool:
        """Return whether probes have shown that a member hangs at this endpoint while another member works.

        This also starts new probes in the background, at most once in `probe_seconds`.
        """
        if len(self.endpoints) == 1:
            endpoint.balancer.probe(probe_seconds)
            return endpoint.balancer.has_hung_member()
        witnesses: list[Query] = [other.query for other in self.in_preferred_order(avoid=[endpoint])]
        endpoint.detector.probe([endpoint.query], witnesses, probe_seconds)
        return endpoint.detector.hangs

    def has_alternative(self) -> bool:
        """Return whether a second attempt may reach a better member."""
        return len(self.endpoints) > 1 or self.hangs_at(self.preferred)

    @property
    def wants_diversion(self) -> bool:
        """Whether requests should ask an unhealthy member to refuse them, so that they move to another member."""
        return not self._stays_until or self._stays_until < _now()

    def stay_with(self, unfit: Endpoint) -> None:
        """Keep using an unhealthy member for a while, because no healthy member could be reached."""
        if not unfit.balancer.is_present:  # behind a load balancer, the next request may reach a better member
            self._stays_until = _now() + STAY_SECONDS
        self.prefer(unfit)

    def prefer(self, endpoint: Endpoint) -> None:
        endpoint.retry_at = 0.0
        self._preferred = self._index(endpoint)

    def pick(self, avoid: Collection[Endpoint] = ()) -> Endpoint:
        """Return the next endpoint that is not backing off, or else the one whose backoff ends first."""
        preferred = self.endpoints[self._preferred]
        if preferred.retry_at == 0 and not avoid:  # the common case, which needs no clock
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
        # Concurrent calls fail together, so the number of failures says little about the length of the outage.
        outage_limit = BACKOFF_SECONDS_MIN + BACKOFF_SHARE * (_now() - endpoint.failing_since)
        backoff = min(BACKOFF_SECONDS_MIN * 2.0**endpoint.failures, outage_limit, BACKOFF_SECONDS_MAX)
        endpoint.balancer.samples_left = SAMPLES  # check again whether the endpoint is a load balancer
        endpoint.failures = min(endpoint.failures + 1, FAILURES_MAX)
        endpoint.retry_at = _now() + backoff * random.uniform(0.5, 1.0)
        self._preferred = (self._index(endpoint) + 1) % len(self.endpoints)

    def wait_seconds(self, avoid: Collection[Endpoint] = ()) -> float:
        """Return the seconds until any endpoint may be tried again."""
        earliest = min(endpoint.retry_at for endpoint in self.in_preferred_order(avoid))
        return max(0.0, earliest - _now())

    async def close(self) -> None:
        await _close(self._by_url)

    def close_when_dropped(self, loop: asyncio.AbstractEventLoop) -> None:
        """Close the connections on their loop when this pool is garbage-collected, but not in a forked child."""
        endpoints = self._by_url
        pid = os.getpid()

        def close() -> None:
            if pid == os.getpid():
                asyncio.run_coroutine_threadsafe(_close(endpoints), loop)

        finalizer = weakref.finalize(self, close)
        finalizer.atexit = False


async def _close(endpoints: dict[str, Endpoint]) -> None:
    for endpoint in endpoints.values():
        # Stop all probes before closing any channel, because a probe also opens the channels of other endpoints.
        endpoint.detector.close()
    for endpoint in list(endpoints.values()):
        await endpoint.close()


def with_jitter(seconds: float) -> float:
    """Add random jitter to a wait, so that calls that were rejected together do not all retry together."""
    return seconds * random.uniform(1.0, 1.5)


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

"""Finds out what the cluster supports, and makes idempotency keys (kvstore/common/idempotency.py).

etcd ignores a key, and would apply a retried write again. So before the first attempt, the client queries a member for
the cluster's features, and it retries the write only if the whole cluster honours keys.

A response holds only for the connection that carried it, since the next one may lead to another cluster.
"""

import asyncio
import functools
import os
import sys
import time
from typing import Any, Final, NamedTuple, final

from kvstore.client.calls.endpoint import Endpoint, Link
from kvstore.client.calls.kept_keys import kept_keys
from kvstore.client.calls.statuses import has_no_route, rpc_error, to_client_error
from kvstore.client.errors import Overloaded, Unavailable
from kvstore.common.idempotency import KEY_LENGTH_MAX, is_out_of_time, timed_key
from kvstore.common.rpcs import KEYED_METHODS
from kvstore.pb.peer_pb2 import FeaturesRequest, FeaturesResponse

# How long a member's features and time are cached. Refreshing them limits clock drift, and detects another cluster
# behind a proxy.
REFRESH_SECONDS: Final = 60.0
# Number of random digits in a generated key, at four bits each. A key only has to be unique per user and millisecond,
# so this is enough.
RANDOM_DIGITS: Final = 20
# The alphabet of generated keys. These characters have long Huffman codes, so HTTP/2 sends the key uncompressed.
# Decompressing the key would make a put 10% more expensive for the member.
_ALPHABET: Final = "!()?+|#>$[]~^}<{"
_BYTE_TO_DIGIT: Final = _ALPHABET.encode() * 16  # a table of 256 entries for `bytes.translate`


class Limits(NamedTuple):
    """A member's limits on a transaction. A limit is 0 if it is unknown."""

    txn_ops: int
    request_bytes: int


NO_LIMITS: Final = Limits(txn_ops=0, request_bytes=0)


class _Forks:
    """Counts forks, so that a forked process does not generate the same idempotency keys as its parent."""

    count = 0

    @classmethod
    def add(cls) -> None:
        cls.count += 1


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_Forks.add)


@final
class KeySource:
    """Generates idempotency keys, and caches what the cluster supports."""

    def __init__(self) -> None:
        self.is_supported = False
        self.cluster_id = 0
        self.limits = NO_LIMITS
        self._log_time_offset = 0.0  # seconds by which the cluster's log time is ahead of the monotonic clock
        self._fresh_until = float("-inf")
        self._link: Link | None = None  # the connection that has reported all of this
        self.queries: dict[Endpoint, asyncio.Event] = {}  # each is set when the query in flight has finished
        self._prefix = ""  # the timestamp and random digits that the latest keys share
        self._prefix_ms = 0  # the log time in that prefix
        self._prefix_forks = 0  # the count of forks when that prefix was drawn
        # How many keys have used the prefix. It starts at the maximum, so that the first key draws a new prefix.
        self._keys_with_prefix = len(_ALPHABET)

    def holds_for(self, endpoint: Endpoint) -> bool:
        """Return whether the features were reported over the endpoint's current connection."""
        link = endpoint.link
        return link is self._link and link.is_open

    def is_fresh(self, endpoint: Endpoint) -> bool:
        return self.holds_for(endpoint) and time.monotonic() < self._fresh_until

    def forget(self) -> None:
        self._link = None

    async def refresh(self, endpoint: Endpoint, timeout: float) -> None:
        """Query a connected member for its features. Raises Unavailable or Overloaded if it cannot respond now."""
        finished = self.queries.setdefault(endpoint, asyncio.Event())
        try:
            await self._query(endpoint, timeout)
        finally:
            if not finished.is_set():
                del self.queries[endpoint]
                finished.set()

    async def _query(self, endpoint: Endpoint, timeout: float) -> None:
        query = functools.partial(endpoint.query_features, FeaturesRequest(), timeout)
        try:
            features, link = await endpoint.balancer.send_query(query)
        except rpc_error() as failure:
            error = to_client_error(failure, endpoint.url, mutation=False)
            # A proxy without a route for this query probably passes only etcd's API. But if the query has worked
            # before, the missing route is a temporary failure.
            is_never_routed = has_no_route(failure) and not self.is_supported
            if isinstance(error, Unavailable | Overloaded) and not is_never_routed:
                raise error from None
            # This is etcd, or a proxy that passes only etcd's API.
            self._note(FeaturesResponse(), endpoint.link)
        else:
            endpoint.balancer.sample(features)
            self._note(features, link)

    def _note(self, features: FeaturesResponse, link: Link) -> None:
        self.is_supported = features.retention_ms > 0  # `retention_ms` is how long the cluster remembers keys
        self.limits = Limits(features.max_txn_ops, features.max_request_bytes)
        if features.HasField("header"):  # calls under way still need the earlier id and time
            self.cluster_id = features.header.cluster_id
            self._log_time_offset = features.log_time_ms / 1000 - time.monotonic()
        self._link = link
        self._fresh_until = time.monotonic() + REFRESH_SECONDS

    def key_for(self, request: object) -> str:
        """Return a new idempotency key, or the one that a retry loop has kept for this request (kept_keys.py)."""
        kept = kept_keys.get()
        if kept is None:
            return self.new_key()

        kept.keys = {key: earlier for key, earlier in kept.keys.items() if not self.has_expired(key)}
        for key, earlier in kept.keys.items():
            if earlier == request:
                return key
        key = self.new_key()
        kept.keys[key] = request
        return key

    def has_expired(self, key: str) -> bool:
        """Return whether the cluster refuses this generated key, so that no copy with it can be applied any more."""
        log_time_ms = int((time.monotonic() + self._log_time_offset) * 1000)
        return is_out_of_time(key, log_time_ms)

    def new_key(self) -> str:
        """Return a new idempotency key: a timestamp, random digits, and a one-digit counter.

        Random digits cost a system call, so up to 16 keys of the same millisecond share them.
        """
        log_time_ms = int((time.monotonic() + self._log_time_offset) * 1000)
        is_outdated = log_time_ms != self._prefix_ms or self._prefix_forks != _Forks.count
        if is_outdated or self._keys_with_prefix == len(_ALPHABET):
            digits = os.urandom(RANDOM_DIGITS).translate(_BYTE_TO_DIGIT).decode()
            self._prefix = timed_key(max(0, log_time_ms), digits)
            self._prefix_ms = log_time_ms
            self._prefix_forks = _Forks.count
            self._keys_with_prefix = 0
        self._keys_with_prefix += 1
        return self._prefix + _ALPHABET[self._keys_with_prefix - 1]


@functools.cache
def takes_key(request_type: Any) -> bool:
    """Return whether the RPC with this request type honours an idempotency key."""
    message = request_type.DESCRIPTOR
    return any(
        method.input_type is message and f"/{service.full_name}/{method.name}" in KEYED_METHODS
        for service in message.file.services_by_name.values()
        for method in service.methods
    )


def check_key(key: str) -> None:
    """Raise ValueError if the key is invalid. HTTP/2 strips leading and trailing spaces, so they are rejected."""
    is_text = isinstance(key, str) and key.isascii() and key.isprintable()
    if not (is_text and 0 < len(key) <= KEY_LENGTH_MAX and key == key.strip()):
        raise ValueError(
            f"an idempotency key must be a text of 1 to {KEY_LENGTH_MAX} printable ASCII characters "
            f"without spaces at its ends, not {key!r:.200}"
        )

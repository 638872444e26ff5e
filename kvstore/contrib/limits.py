"""A storage for the `limits` library, and so for Flask-Limiter and slowapi. Importing this module registers it.

    import kvstore.contrib.limits

    limiter = Limiter(get_remote_address, app=app, storage_uri="kvstore://db1:2379,db2:2379,db3:2379")

Every hit is decided by one increment with a maximum, so concurrent hits are counted exactly, without a lock. A window
ends when the cluster expires its key, so a wrong clock on a client admits no extra hits.

The keys of one limit, after the prefix:

    KEY#fixed                      the counter of a fixed window
    KEY#moving                     the total of a moving window
    KEY#moving/TIME/RANDOM         the amount of one hit in that window
    KEY#sliding0, KEY#sliding1     the two counters of a sliding window
"""

import secrets
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import floor
from pathlib import Path
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, cast
from urllib.parse import parse_qsl, quote, unquote

from limits import storage
from limits.aio import storage as aio
from limits.errors import ConfigurationError

from kvstore.client import Client, ClientError, GetResult, KeyValue, OutOfBounds, TtlResult, txn
from kvstore.client.blocking import loop_thread
from kvstore.client.durations import duration_ms
from kvstore.contrib.endpoints import check_endpoints, check_tls
from kvstore.rpc import ChannelTls
from kvstore.tasks.connections import Connections

__all__ = ["AsyncKvstoreStorage", "KvstoreStorage"]

P = ParamSpec("P")
R = TypeVar("R")

EXPIRED_TTL: Final = 0.001  # the TTL that a read reports for a key that has just expired
TLS_FILES: Final = ("ca_file", "cert_file", "key_file")
OPTIONS: Final = ("key_prefix", "timeout", "user", "password", "token_file", *TLS_FILES)


@dataclass(frozen=True, slots=True)
class _Counter:
    """A counter that expires. If its key does not exist, all numbers are 0."""

    key: str
    count: int = 0
    ttl: float = 0
    revision: int = 0

    @staticmethod
    def of(key: str, stored: GetResult, expiry: TtlResult) -> "_Counter":
        if not stored.kvs:
            return _Counter(key)
        if expiry.ttl is None or expiry.ttl <= EXPIRED_TTL:
            return _Counter(key)
        kv = stored.kvs[0]
        return _Counter(key, int(kv.value), expiry.ttl, kv.mod_revision)


@dataclass(frozen=True, slots=True)
class _MovingWindow:
    hits: Sequence[KeyValue]  # the oldest first
    total: int = 0  # the amount of all hits, including those that have expired
    create_revision: int = 0  # the revision at which the key of the total was created

    @property
    def used(self) -> int:
        return sum(int(hit.value) for hit in self.hits)


class AsyncKvstoreStorage(aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport):
    """The storage for `limits.aio`. Any event loop can use it.

    uri: `async+kvstore://[USER:PASSWORD@]HOST:PORT[,HOST:PORT...][?OPTION=VALUE...]`, or `async+kvstores://` for TLS.
    options: `key_prefix`, `timeout`, `user`, `password`, `token_file`, `ca_file`, `cert_file` and `key_file`, also in
        the URI.
    """

    STORAGE_SCHEME = ["async+kvstore", "async+kvstores"]  # noqa: RUF012

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        try:
            self._prefix, self._connections = _connect(uri, options)
        except ValueError as error:
            raise ConfigurationError(f"invalid kvstore storage: {error}") from None

    @property
    def base_exceptions(self) -> type[Exception]:
        return ClientError

    @property
    def _client(self) -> Client:
        return self._connections.client()

    def _key(self, key: str, part: str = "") -> str:
        # Keys contain text from requests. Quoting keeps one limit's key from being a prefix of another's.
        return f"{self._prefix}{quote(key, safe='/:', errors='surrogatepass')}#{part}"

    async def check(self) -> bool:
        with suppress(ClientError):
            await self._client.get(self._key(""))  # any read shows that the cluster serves this user
            return True
        return False

    async def reset(self) -> int:
        return (await self._client.delete(self._prefix, prefix=True)).deleted

    async def clear(self, key: str) -> None:
        await self._client.delete(self._key(key), prefix=True)

    # A fixed window is a counter that expires.

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return await self._client.increment(self._key(key, "fixed"), amount, ttl=expiry)

    async def get(self, key: str) -> int:
        [counter] = await self._counters(self._key(key, "fixed"))
        return counter.count

    async def get_expiry(self, key: str) -> float:
        return (await self._client.ttl(self._key(key, "fixed")) or 0) + time.time()

    # A moving window stores one expiring key per hit, plus a running total that does not shrink when a hit expires.
    # Suppose that the limit is 10, and that a read finds 7 unexpired hits and a total of 50. Then 3 hits are free, so
    # the caller increments the total with a maximum of 53. Of all callers that have read this state, at most 3 succeed.

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        total_key = self._key(key, "moving")
        while True:
            window = await self._moving_window(key, expiry)
            free = limit - window.used
            if amount > free:
                return False
            if amount <= 0:
                return True

            # The maximum would be wrong if the total had expired, and had begun again at 0, since the read.
            is_same_total = txn.create_revision(total_key).equals(window.create_revision)
            hit: list[txn.AnyRequest] = [
                txn.increment(total_key, amount, maximum=window.total + free),
                txn.put(f"{total_key}/{time.time():.6f}/{secrets.token_hex(6)}", str(amount), ttl=expiry),
                txn.expire(total_key, expiry),
            ]
            # OutOfBounds means that concurrent hits used up the limit. Retry, as older hits may have expired since.
            with suppress(OutOfBounds):
                result = await self._client.txn([is_same_total], hit)
                if result.succeeded:
                    return True

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        window = await self._moving_window(key, expiry)
        start = _time_of(window.hits[0]) if window.hits else time.time()
        return start, window.used

    async def _moving_window(self, key: str, expiry: int) -> _MovingWindow:
        total_key = self._key(key, "moving")
        kvs = (await self._client.get(total_key, prefix=True)).kvs
        # The total sorts first, so the second key is the oldest hit.
        may_have_expired_hit = len(kvs) > 1 and _time_of(kvs[1]) + expiry <= time.time()
        if may_have_expired_hit:
            # A plain read may briefly show an expired key, but a transaction that writes never does. So read the hits
            # again, together with a write that changes nothing.
            empty_write = txn.expire(f"{total_key}/", ttl=None)  # this key never exists
            result = await self._client.txn(then=[txn.get(total_key, prefix=True), empty_write])
            kvs = cast(GetResult, result.responses[0]).kvs

        if not kvs or kvs[0].key != total_key.encode():  # there is no total
            return _MovingWindow(kvs)
        total, *hits = kvs
        return _MovingWindow(hits, int(total.value), total.create_revision)

    # A sliding window alternates between two counters. Each lives for two periods: first as the current counter, and
    # then as the previous one. With a period of 60 s, a counter with a TTL of 75 s is the current one. If the previous
    # counter has 8 hits and a TTL of 15 s, a quarter of its period is still inside the window, so it counts as 2 hits.

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        while True:
            previous, current = await self._sliding_window(key, expiry)
            # The previous period counts in proportion to how much of it is still inside the window.
            maximum = limit - floor(previous.count * previous.ttl / expiry)
            if current.count + amount > maximum:
                return False

            period_left = previous.ttl or expiry  # without a previous counter, a new one gets a whole period
            hit = txn.increment(current.key, amount, maximum=maximum, ttl=period_left + expiry)
            is_same_period = txn.mod_revision(previous.key).equals(previous.revision)
            with suppress(OutOfBounds):
                result = await self._client.txn([is_same_period], [hit])
                if result.succeeded:
                    return True

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        previous, current = await self._sliding_window(key, expiry)
        return previous.count, previous.ttl, current.count, current.ttl

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await self._client.delete(self._key(key, "sliding"), prefix=True)

    async def _sliding_window(self, key: str, expiry: int) -> tuple[_Counter, _Counter]:
        """Return the previous and the current counter."""
        counters = await self._counters(self._key(key, "sliding0"), self._key(key, "sliding1"))
        shorter, longer = sorted(counters, key=lambda counter: counter.ttl)
        if longer.ttl > expiry:  # this counter is in its first period, so it is the current one
            return shorter, longer
        return longer, shorter  # the current period has had no hit yet

    async def _counters(self, *keys: str) -> list[_Counter]:
        """Read counters and their TTLs atomically."""
        result = await self._client.txn(then=[*map(txn.get, keys), *map(txn.ttl, keys)])
        values: Any = result.responses[: len(keys)]
        ttls: Any = result.responses[len(keys) :]
        return list(map(_Counter.of, keys, values, ttls))


def _time_of(hit: KeyValue) -> float:
    *_, unix_time, _random = hit.key.split(b"/")
    return float(unix_time)


def _blocking(
    method: Callable[Concatenate[AsyncKvstoreStorage, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate["KvstoreStorage", P], R]:
    def call(self: "KvstoreStorage", /, *args: P.args, **kwargs: P.kwargs) -> R:
        return loop_thread().run(method(self._storage, *args, **kwargs))

    return call


class KvstoreStorage(storage.Storage, storage.MovingWindowSupport, storage.SlidingWindowCounterSupport):
    """The blocking storage, for `kvstore://` and `kvstores://`. Threads and forked processes can share it.

    The arguments are those of `AsyncKvstoreStorage`.
    """

    STORAGE_SCHEME = ["kvstore", "kvstores"]  # noqa: RUF012

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._storage = AsyncKvstoreStorage(uri, **options)

    @property
    def base_exceptions(self) -> type[Exception]:
        return ClientError

    check = _blocking(AsyncKvstoreStorage.check)
    reset = _blocking(AsyncKvstoreStorage.reset)
    clear = _blocking(AsyncKvstoreStorage.clear)
    incr = _blocking(AsyncKvstoreStorage.incr)
    get = _blocking(AsyncKvstoreStorage.get)
    get_expiry = _blocking(AsyncKvstoreStorage.get_expiry)
    acquire_entry = _blocking(AsyncKvstoreStorage.acquire_entry)
    get_moving_window = _blocking(AsyncKvstoreStorage.get_moving_window)
    acquire_sliding_window_entry = _blocking(AsyncKvstoreStorage.acquire_sliding_window_entry)
    get_sliding_window = _blocking(AsyncKvstoreStorage.get_sliding_window)
    clear_sliding_window = _blocking(AsyncKvstoreStorage.clear_sliding_window)


def _connect(uri: str, keywords: dict[str, Any]) -> tuple[str, Connections]:
    """Return the key prefix and the connections that a URI and options describe. Raises `ValueError`."""
    scheme, _, rest = uri.partition("://")
    location, _, query = rest.partition("?")
    if "@" in query:  # the password contains "?"; fail now, before another error leaks part of it
        raise ValueError("percent-encode the characters ? and @ in the URI's password and options")
    credentials, _, hosts = location.rpartition("@")
    user, _, password = credentials.partition(":")

    options: dict[str, Any] = {"user": unquote(user), "password": unquote(password)}
    options.update(parse_qsl(query, keep_blank_values=True))
    options.update(keywords)
    if unknown := options.keys() - set(OPTIONS):
        raise ValueError(f"there is no option {min(unknown)}; the options are {', '.join(OPTIONS)}")
    hosts, _, path = hosts.partition("/")
    if path:
        raise ValueError("the URI cannot have a path; use key_prefix to separate applications")

    prefix = options.pop("key_prefix", "limits/")
    if not prefix:
        raise ValueError("key_prefix cannot be empty, because a reset would delete all keys of the store")

    files: dict[str, Any] = {name: Path(options.pop(name)) for name in TLS_FILES if name in options}
    if scheme.lower().endswith("s"):  # kvstores://
        options["tls"] = ChannelTls(**files)
        check_tls(options["tls"])
    elif files:
        raise ValueError(f"{min(files)} needs the scheme {scheme}s")
    if "timeout" in options:
        options["timeout"] = duration_ms("timeout", options["timeout"]) / 1000
    check_endpoints(hosts)
    return prefix, Connections(lambda: hosts, options)

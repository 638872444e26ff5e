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

In a fixed window, each hit costs one write. In the other two, a hit costs a read, and a write if it is allowed. The
moving window takes one more write if its oldest hit has just expired. No hit is refused while there is room.

The credentials in the URI are percent-encoded. Its options can also be given as `storage_options`:
- `key_prefix`, by default `limits/`, precedes all keys. `reset()` deletes everything under it.
- `timeout`, by default 5, is the seconds that a request may take, including retries and the wait for a new leader.
  After it, a hit raises `ClientError`, or `StorageError` with `wrap_exceptions`.
- `user`, `password` and `token_file` are the credentials.
- `ca_file` is the CA to trust, and `cert_file` and `key_file` are a client certificate.
- `credentials` is a folder from `kvstore key credentials`, which has those three files.
"""

import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Concatenate
from urllib.parse import quote

from limits import storage
from limits.aio import storage as aio
from limits.errors import ConfigurationError

from kvstore.client import Client, ClientError
from kvstore.client.background_loop import loop_thread
from kvstore.contrib.limits.counters import SlidingWindow, read_counters
from kvstore.contrib.limits.moving import MovingWindow
from kvstore.contrib.limits.uris import read_settings
from kvstore.tasks.connections import Connections

__all__ = ["AsyncKvstoreStorage", "KvstoreStorage"]


class AsyncKvstoreStorage(aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport):
    """The storage for `limits.aio`. Any event loop can use it.

    uri: `async+kvstore://[USER:PASSWORD@]HOST:PORT[,HOST:PORT...][?OPTION=VALUE...]`, or `async+kvstores://` for TLS.
    options: `key_prefix`, `timeout`, `user`, `password`, `token_file`, `ca_file`, `cert_file`, `key_file` and
        `credentials`, also in the URI.
    """

    STORAGE_SCHEME = ["async+kvstore", "async+kvstores"]  # noqa: RUF012

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        try:
            settings = read_settings(uri, options)
            self._prefix = settings.key_prefix
            self._connections = Connections(lambda: settings.endpoints, settings.client_options)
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

    # A fixed window is a counter that expires. In all methods, `expiry` is the length of the window in seconds.

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return await self._client.increment(self._key(key, "fixed"), amount, ttl=expiry)

    async def get(self, key: str) -> int:
        [counter] = await read_counters(self._client, self._key(key, "fixed"))
        return counter.count

    async def get_expiry(self, key: str) -> float:
        return (await self._client.ttl(self._key(key, "fixed")) or 0) + time.time()

    # A moving window counts exactly the hits of the last period.

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await self._moving_window(key, expiry).acquire(amount, limit)

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return await self._moving_window(key, expiry).start_and_usage()

    def _moving_window(self, key: str, expiry: int) -> MovingWindow:
        return MovingWindow(self._client, self._key(key, "moving"), period=expiry)

    # A sliding window estimates those hits from two counters.

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await self._sliding_window(key, expiry).acquire(amount, limit)

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        previous, current = await self._sliding_window(key, expiry).read()
        return previous.count, previous.ttl, current.count, current.ttl

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await self._client.delete(self._key(key, "sliding"), prefix=True)

    def _sliding_window(self, key: str, expiry: int) -> SlidingWindow:
        return SlidingWindow(self._client, self._key(key, "sliding"), period=expiry)


def _blocking[**P, R](
    method: Callable[Concatenate[AsyncKvstoreStorage, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[KvstoreStorage, P], R]:
    def call(self: KvstoreStorage, /, *args: P.args, **kwargs: P.kwargs) -> R:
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

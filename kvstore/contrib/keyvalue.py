"""A store for py-key-value-aio. An entry is the library's JSON at the key `COLLECTION/KEY`.

This module needs the extra `keyvalue`.

Any text works as a collection or key; `/` and `%` are percent-encoded. The store connects on first use, so it can be
created at import time, and each event loop gets its own connections. The library also compares an entry's expiry time
with the reader's clock.

`get_many`, `put_many` and `delete_many` take any number of keys, send concurrent requests, and are not atomic.
`destroy_collection` and `destroy` are atomic. `keys` and `collections` read no values. Without a `limit`, they warn if
there are over 10,000 names.

A failed call raises one of the library's errors, which is also an instance of the client's error:
- `StoreConnectionError` if no member responded in time. After a write, check `outcome_unknown`.
- `ValueTooLargeError` if the entry exceeds the request limit.
- `InvalidTTLError` if the TTL is over 100 years.
- `KeyValueStoreError` for any other refusal, such as a missing permission or a full quota.
"""

from collections.abc import Callable, Coroutine, Sequence
from datetime import datetime
from functools import wraps
from typing import Any, Final, Self, Unpack

from key_value.aio import errors
from key_value.aio.stores.base import (
    BaseContextManagerStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseEnumerateCollectionsStore,
    BaseEnumerateKeysStore,
    ManagedEntry,
)

from kvstore.client import Client
from kvstore.client.durations import InvalidOption, duration_ms
from kvstore.client.errors import ClientError, RequestTooLarge, Unavailable
from kvstore.contrib.errors import also_as
from kvstore.contrib.key_paths import Scan, folder, map_concurrently, root, segment, text_of
from kvstore.tasks.app import ClientOptions
from kvstore.tasks.connections import Connections

_TTL_MIN_SECONDS: Final = 0.001
# The library's exception class for each error. The first matching entry applies.
_ERRORS: Final[dict[type[Exception], type[Exception]]] = {
    Unavailable: errors.StoreConnectionError,
    RequestTooLarge: errors.ValueTooLargeError,
    InvalidOption: errors.InvalidTTLError,  # the TTL is the only option that this store passes
    ClientError: errors.KeyValueStoreError,
    UnicodeDecodeError: errors.DeserializationError,
}


def _library_errors[**P, R](method: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
    @wraps(method)
    async def call(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return await method(*args, **kwargs)
        except tuple(_ERRORS) as error:
            library_class = next(_ERRORS[kind] for kind in _ERRORS if isinstance(error, kind))
            raise also_as(library_class, error) from error

    return call


class KvstoreStore(
    BaseEnumerateKeysStore,
    BaseEnumerateCollectionsStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseContextManagerStore,
):
    """A py-key-value store whose entries the cluster deletes when their TTL ends.

    cluster: the members' addresses. Threads, event loops and forked processes can then share the store. If you pass a
        `Client` instead, the store works only on that client's event loop, and does not close the client.
    prefix: the prefix of all keys that the store reads and writes. `destroy` deletes only these keys.
    default_collection: the collection of calls that name none.
    options: `timeout`, `tls`, `user`, `password` and `token_file`, as for `Client`.
    """

    def __init__(
        self,
        cluster: str | Sequence[str] | Client,
        *,
        prefix: str = "keyvalue/",
        default_collection: str | None = None,
        **options: Unpack[ClientOptions],
    ) -> None:
        if not isinstance(cluster, Sequence | Client):
            raise TypeError(f"expected endpoints or a Client, not {type(cluster).__name__}")
        for name in options:
            if isinstance(cluster, Client):
                raise TypeError(f"pass {name} to the Client, or give the store endpoints instead")
            if name not in ClientOptions.__annotations__:
                raise TypeError(f"KvstoreStore has no option {name!r}")
        if "timeout" in options:
            options["timeout"] = duration_ms("timeout", options["timeout"]) / 1000
        self._cluster = cluster if isinstance(cluster, Client) else Connections(lambda: cluster, options)
        self._prefix = root(prefix)
        super().__init__(
            client_provided_by_user=isinstance(cluster, Client), default_collection=default_collection, stable_api=True
        )

    @property
    def _client(self) -> Client:
        return self._cluster if isinstance(self._cluster, Client) else self._cluster.client()

    # Connections are tracked here and not on the library's exit stack. All event loops share that stack, and each
    # client must be closed on its own loop.

    async def __aenter__(self) -> Self:
        if isinstance(self._cluster, Connections):
            self._cluster.enter()
        return await super().__aenter__()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the running event loop's connections. The store reconnects if it is used again."""
        if isinstance(self._cluster, Connections):
            await self._cluster.leave()
        await super().close()

    def _key(self, collection: str, key: str) -> bytes:
        return self._prefix + folder(collection) + segment(key)

    @_library_errors
    async def _get_managed_entry(self, *, collection: str, key: str) -> ManagedEntry | None:
        value = (await self._client.get(self._key(collection, key))).value
        return None if value is None else self._serialization_adapter.load_json(json_str=value.decode())

    async def _get_managed_entries(self, *, collection: str, keys: Sequence[str]) -> list[ManagedEntry | None]:
        return await map_concurrently(lambda key: self._get_managed_entry(collection=collection, key=key), keys)

    async def _put_managed_entry(self, *, collection: str, key: str, managed_entry: ManagedEntry) -> None:
        await self._put(collection, {key: managed_entry})

    async def _put_managed_entries(
        self,
        *,
        collection: str,
        keys: Sequence[str],
        managed_entries: Sequence[ManagedEntry],
        ttl: float | None,
        created_at: datetime,
        expires_at: datetime | None,
    ) -> None:
        await self._put(collection, dict(zip(keys, managed_entries, strict=True)))

    @_library_errors
    async def _put(self, collection: str, entries: dict[str, ManagedEntry]) -> None:
        # Serialize all entries first, so that nothing is written if one is invalid.
        values = {key: self._serialization_adapter.dump_json(entry=entry) for key, entry in entries.items()}

        async def put(key: str) -> None:
            ttl = entries[key].ttl
            if ttl is not None:
                ttl = max(ttl, _TTL_MIN_SECONDS)  # this is the remaining time, which may have run out already
            await self._client.put(self._key(collection, key), values[key], ttl=ttl)

        await map_concurrently(put, list(entries))

    @_library_errors
    async def _delete_managed_entry(self, *, key: str, collection: str) -> bool:
        return (await self._client.delete(self._key(collection, key))).deleted > 0

    async def _delete_managed_entries(self, *, keys: Sequence[str], collection: str) -> int:
        return sum(await map_concurrently(lambda key: self._delete_managed_entry(key=key, collection=collection), keys))

    @_library_errors
    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        prefix = self._prefix + folder(collection)
        scan = Scan(self._client, prefix, expected=limit or None, keys_only=True)
        keys: list[str] = []
        while not limit or len(keys) < limit:
            kv = await anext(scan, None)
            if kv is None:
                break
            keys.append(text_of(kv.key.removeprefix(prefix)))
        return keys

    @_library_errors
    async def _get_collection_names(self, *, limit: int | None = None) -> list[str]:
        """List the collections by reading one key of each, and skipping its other keys."""
        scan = Scan(self._client, self._prefix, expected=1, keys_only=True)
        names: list[str] = []
        while not limit or len(names) < limit:
            kv = await anext(scan, None)
            if kv is None:
                break
            collection, _, _ = kv.key.removeprefix(self._prefix).partition(b"/")
            name = text_of(collection)
            names.append(name)
            scan.skip(self._prefix + folder(name))
        return names

    @_library_errors
    async def _delete_collection(self, *, collection: str) -> bool:
        return (await self._client.delete(self._prefix + folder(collection), prefix=True)).deleted > 0

    @_library_errors
    async def _delete_store(self) -> bool:
        await self._client.delete(self._prefix, prefix=True)
        return True

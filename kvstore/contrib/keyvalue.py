"""A store for py-key-value-aio. An entry is the library's JSON at the key `COLLECTION/KEY`.

This module needs the extra `keyvalue`.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Final

from key_value.aio.stores.base import (
    BaseContextManagerStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseEnumerateCollectionsStore,
    BaseEnumerateKeysStore,
    ManagedEntry,
)

from kvstore.client import Client
from kvstore.contrib.key_paths import Scan, folder, map_concurrently, root, segment, text_of

LIST_LIMIT: Final = 10_000  # the default of the library's own stores
_TTL_MIN_SECONDS: Final = 0.001


class KvstoreStore(
    BaseEnumerateKeysStore,
    BaseEnumerateCollectionsStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseContextManagerStore,
):
    """A py-key-value store whose entries the cluster deletes when their TTL ends. Use it on one event loop at a time.

    cluster: the members' addresses, or a `Client` for TLS, credentials and timeouts. The store closes only a client
        that it has created.
    prefix: the prefix of all keys that it reads and writes. `destroy` deletes only these.
    default_collection: the collection of calls that name none.
    """

    def __init__(
        self, cluster: str | Sequence[str] | Client, *, prefix: str = "keyvalue/", default_collection: str | None = None
    ) -> None:
        if not isinstance(cluster, Sequence | Client):
            raise TypeError(f"expected endpoints or a Client, not {type(cluster).__name__}")
        self._cluster = cluster
        self._own_client: Client | None = None
        self._prefix = root(prefix)
        super().__init__(
            client_provided_by_user=isinstance(cluster, Client), default_collection=default_collection, stable_api=True
        )

    @property
    def _client(self) -> Client:
        """The library sets a store up only once, but allows its use after `close`, so the client is made on demand."""
        if isinstance(self._cluster, Client):
            return self._cluster
        if self._own_client is None:
            self._own_client = Client(self._cluster)
            self._exit_stack.push_async_callback(self._disconnect, self._own_client)
        return self._own_client

    async def _disconnect(self, client: Client) -> None:
        self._own_client = None
        await client.close()

    def _key(self, collection: str, key: str) -> bytes:
        return self._prefix + folder(collection) + segment(key)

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

    async def _put(self, collection: str, entries: dict[str, ManagedEntry]) -> None:
        # Serialize all entries first, so that nothing is written if one is invalid.
        values = {key: self._serialization_adapter.dump_json(entry=entry) for key, entry in entries.items()}

        async def put(key: str) -> None:
            left = entries[key].ttl
            ttl = None if left is None else max(left, _TTL_MIN_SECONDS)
            await self._client.put(self._key(collection, key), values[key], ttl=ttl)

        await map_concurrently(put, list(entries))

    async def _delete_managed_entry(self, *, key: str, collection: str) -> bool:
        return (await self._client.delete(self._key(collection, key))).deleted > 0

    async def _delete_managed_entries(self, *, keys: Sequence[str], collection: str) -> int:
        return sum(await map_concurrently(lambda key: self._delete_managed_entry(key=key, collection=collection), keys))

    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        prefix, limit = self._prefix + folder(collection), limit or LIST_LIMIT
        scan = Scan(self._client, prefix, expected=limit, keys_only=True)
        keys: list[str] = []
        while len(keys) < limit and (kv := await anext(scan, None)):
            keys.append(text_of(kv.key.removeprefix(prefix)))
        return keys

    async def _get_collection_names(self, *, limit: int | None = None) -> list[str]:
        scan = Scan(self._client, self._prefix, expected=1, keys_only=True)
        names: list[str] = []
        while len(names) < (limit or LIST_LIMIT) and (kv := await anext(scan, None)):
            names.append(text_of(kv.key.removeprefix(self._prefix).partition(b"/")[0]))
            scan.skip(self._prefix + folder(names[-1]))
        return names

    async def _delete_collection(self, *, collection: str) -> bool:
        return (await self._client.delete(self._prefix + folder(collection), prefix=True)).deleted > 0

    async def _delete_store(self) -> bool:
        await self._client.delete(self._prefix, prefix=True)
        return True

"""LangGraph's store interface. An item is a JSON object at the key `LABEL/LABEL//KEY`.

The empty segment separates a namespace's own items from those of the namespaces below it.

The item "tea" in the namespace ("users", "ada") is stored like this, with its TTL in seconds or null:

    users/ada//tea    {"value": {...}, "created_at": "...", "updated_at": "...", "ttl": 3600}
"""

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple

from langgraph.store.base import (
    BaseStore,
    GetOp,
    Item,
    ListNamespacesOp,
    Op,
    PutOp,
    Result,
    SearchItem,
    SearchOp,
    TTLConfig,
)

from kvstore.client import Client, GetResult, KeyValue, txn
from kvstore.client.logs import warn
from kvstore.contrib.key_paths import Scan, folder, map_concurrently, root, segment, text_of
from kvstore.contrib.langgraph.connection import Cluster, Connection
from kvstore.contrib.langgraph.filters import fixed_prefix, namespace_matches, value_filter


class _Stored(NamedTuple):
    """An item as it was read from the cluster."""

    kv: KeyValue
    fields: dict[str, Any]

    @staticmethod
    def of(kv: KeyValue) -> _Stored:
        return _Stored(kv, json.loads(kv.value))


class KvstoreStore(BaseStore):
    """A LangGraph store for synchronous and asynchronous graphs, with TTLs and without semantic search.

    cluster: the members' addresses, or a `SyncClient` for TLS, credentials and timeouts.
    prefix: the prefix of all keys that the store reads and writes.
    ttl: LangGraph's `default_ttl` in minutes and `refresh_on_read`. The cluster itself deletes expired items.
    """

    supports_ttl = True

    def __init__(self, cluster: Cluster, *, prefix: str = "langgraph/store/", ttl: TTLConfig | None = None) -> None:
        _check_ttl_config(ttl)
        self.ttl_config = ttl
        self._connection = Connection(cluster, _Items, root(prefix))

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        batch = _checked(ops)
        return self._connection.run(lambda items: items.run(batch))

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        batch = _checked(ops)
        return await self._connection.arun(lambda items: items.run(batch))


class _Items:
    """Reads and writes the items under a prefix."""

    def __init__(self, client: Client, prefix: bytes) -> None:
        self._client = client
        self._prefix = prefix

    async def run(self, batch: list[Op]) -> list[Result]:
        """Run a batch. As in LangGraph's own stores, all reads come first, and the last write of an item wins."""
        writes = {self._key(op): _fields_to_store(op) for op in batch if isinstance(op, PutOp)}
        results = await map_concurrently(self._read, batch)
        await map_concurrently(lambda key: self._write(key, writes[key]), list(writes))
        return results

    def _key(self, op: GetOp | PutOp) -> bytes:
        return self._prefix + folder(*op.namespace) + b"/" + segment(op.key)

    def _parse_key(self, key: bytes) -> tuple[tuple[str, ...], str]:
        """Return the namespace and the name of the item at this key."""
        *labels, _empty_segment, name = key.removeprefix(self._prefix).split(b"/")
        return tuple(map(text_of, labels)), text_of(name)

    async def _write(self, key: bytes, fields: dict[str, Any] | None) -> None:
        """Store an item, or delete it if `fields` is None. An item that exists keeps its time of creation."""
        if fields is None:
            await self._client.delete(key)
            return
        is_absent = txn.version(key).equals(0)
        create = txn.put(key, json.dumps(fields), ttl=fields["ttl"])
        result = await self._client.txn(when=[is_absent], then=[create], otherwise=[txn.get(key)])
        existing = result.responses[0]
        if isinstance(existing, GetResult):  # the item exists, so nothing was written
            created = {"created_at": json.loads(existing.kvs[0].value)["created_at"]}
            await self._client.put(key, json.dumps(fields | created), ttl=fields["ttl"])

    async def _read(self, op: Op) -> Result:
        match op:
            case GetOp():
                return await self._get(op)
            case SearchOp():
                return await self._refresh_and_convert(SearchItem, await self._search(op), op.refresh_ttl)
            case ListNamespacesOp():
                return await self._namespaces(op)
            case PutOp():  # a put has no result, and `run` writes it afterwards
                return None
        raise TypeError(f"unknown store operation: {type(op).__name__}")

    async def _get(self, op: GetOp) -> Item | None:
        result = await self._client.get(self._key(op))
        if not result.kvs:
            return None
        [item] = await self._refresh_and_convert(Item, [_Stored.of(result.kvs[0])], op.refresh_ttl)
        return item

    async def _refresh_and_convert[ItemType: Item](
        self, kind: type[ItemType], matches: list[_Stored], refresh_ttl: bool
    ) -> list[ItemType]:
        """Return the matches as LangGraph's items. With `refresh_ttl`, first restart their TTLs."""
        if refresh_ttl:
            expiring = [stored for stored in matches if stored.fields["ttl"]]
            await map_concurrently(self._refresh, expiring)
        return [self._convert(kind, stored) for stored in matches]

    def _convert[ItemType: Item](self, kind: type[ItemType], stored: _Stored) -> ItemType:
        namespace, key = self._parse_key(stored.kv.key)
        return kind(
            namespace=namespace,
            key=key,
            value=stored.fields["value"],
            created_at=datetime.fromisoformat(stored.fields["created_at"]),
            updated_at=datetime.fromisoformat(stored.fields["updated_at"]),
        )

    async def _refresh(self, stored: _Stored) -> None:
        """Renew the TTL only if the item is unchanged, since a newer value may have another TTL, or none."""
        kv = stored.kv
        is_unchanged = txn.mod_revision(kv.key).equals(kv.mod_revision)
        await self._client.txn([is_unchanged], [txn.expire(kv.key, stored.fields["ttl"])])

    async def _search(self, op: SearchOp) -> list[_Stored]:
        """Return up to `op.limit` items that pass the filter, after skipping `op.offset` of them."""
        accepts = value_filter(op.filter or {})
        prefix = self._prefix + folder(*op.namespace_prefix)
        start = prefix
        to_skip = op.offset
        if to_skip > 0 and not op.filter:  # without a filter, items can be skipped without reading their values
            async for skipped in Scan(self._client, prefix, expected=to_skip, keys_only=True):
                start = skipped.key + b"\0"  # the smallest key after it
                to_skip -= 1
                if not to_skip:
                    break

        scan = Scan(self._client, prefix, start=start, expected=op.limit)
        matches: list[_Stored] = []
        while len(matches) < op.limit:
            kv = await anext(scan, None)
            if kv is None:
                break
            stored = _Stored.of(kv)
            if not accepts(stored.fields["value"]):
                continue
            if to_skip > 0:
                to_skip -= 1
            else:
                matches.append(stored)
        return matches

    async def _namespaces(self, op: ListNamespacesOp) -> list[tuple[str, ...]]:
        """List namespaces by reading one key of each and skipping its other keys."""
        conditions = op.match_conditions or ()
        scan = Scan(self._client, self._prefix + folder(*fixed_prefix(conditions)), expected=1, keys_only=True)
        namespaces: list[tuple[str, ...]] = []
        while len(namespaces) < op.offset + op.limit:
            kv = await anext(scan, None)
            if kv is None:
                break
            namespace, _ = self._parse_key(kv.key)
            # Skip the namespace's own items, but not the namespaces below it.
            scan.skip(self._prefix + folder(*namespace) + b"/")
            if all(namespace_matches(namespace, condition) for condition in conditions):
                truncated = namespace[: op.max_depth]  # None keeps all labels
                namespaces.append(truncated)
                if len(truncated) == op.max_depth:  # all deeper namespaces would be cut to the same one
                    scan.skip(self._prefix + folder(*truncated))
        return namespaces[op.offset :]


def _checked(ops: Iterable[Op]) -> list[Op]:
    """Return the operations as a list, and warn if one asks for semantic search."""
    batch = list(ops)
    if any(isinstance(op, SearchOp) and op.query for op in batch):
        warn("KvstoreStore has no semantic search, so `query` neither selects nor ranks items")
    return batch


def _check_ttl_config(config: object) -> None:
    """Reject unknown TTL settings. LangGraph ignores a misspelt name, and the items would then never expire."""
    if config is None:
        return
    if not isinstance(config, Mapping):
        raise TypeError(f'ttl must be a dict such as {{"default_ttl": 60}}, in minutes, not {config!r}')
    for name in config:
        if name not in TTLConfig.__annotations__:
            raise ValueError(f"ttl has no setting {name!r}; use default_ttl or refresh_on_read")


def _fields_to_store(op: PutOp) -> dict[str, Any] | None:
    """Validate an item and return its fields, or None for a deletion. This runs before the batch writes anything."""
    if op.value is None:
        return None
    if op.ttl is not None and not op.ttl > 0:  # unlike `<= 0`, this also rejects NaN
        raise ValueError(f"ttl must be a positive number of minutes, not {op.ttl!r}")
    now = datetime.now(UTC).isoformat()
    value = json.loads(json.dumps(dict(op.value)))  # makes a deep copy, and raises now if the value is not JSON data
    ttl_seconds = None if op.ttl is None else op.ttl * 60
    return {"value": value, "created_at": now, "updated_at": now, "ttl": ttl_seconds}

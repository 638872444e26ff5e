"""The two indexes by which checkpoints are listed. Each entry holds the `Summary` of a checkpoint.

    by-namespace/THREAD/NAMESPACE/ID    for queries of one namespace of a thread
    by-thread/THREAD/ID/NAMESPACE       for all other queries

ID is encoded so that the newest checkpoint sorts first. A descending read would be slow, because a member reads the
whole range to sort it.
"""

from collections.abc import AsyncIterator

from kvstore.client import Client, txn
from kvstore.client.types import prefix_end
from kvstore.contrib.key_paths import Scan, folder, segment, text_of
from kvstore.contrib.langgraph.checkpoints import Address, Query, Summary, decode_id, encode_id


class Indexes:
    """Reads the indexes, and builds the operations that update them in the caller's transaction."""

    def __init__(self, client: Client, prefix: bytes) -> None:
        self._client = client
        self._by_namespace = prefix + b"by-namespace/"
        self._by_thread = prefix + b"by-thread/"

    def insertion(self, address: Address, summary: Summary) -> list[txn.Request]:
        value = summary.encode()
        return [txn.put(key, value) for key in self._keys(address)]

    def deletion(self, address: Address) -> list[txn.Request]:
        return [txn.delete(key) for key in self._keys(address)]

    def thread_deletion(self, thread: str) -> list[txn.Request]:
        return [txn.delete(index + folder(thread), prefix=True) for index in (self._by_namespace, self._by_thread)]

    async def addresses(self, thread: str) -> list[Address]:
        """Return the addresses of a thread's checkpoints, the newest first."""
        return [address async for address, _ in self.find(Query(thread))]

    async def find(self, query: Query) -> AsyncIterator[tuple[Address, Summary]]:
        """Yield the entries that match the query's thread, namespace, id and `before`."""
        async for entry in self._scan(query):
            address = self._address_of(entry.key)
            if query.matches_address(address):
                yield address, Summary.decode(entry.value)

    def _scan(self, query: Query) -> Scan:
        """Return a scan of the narrowest range that has all the query's entries."""
        if query.thread is None:
            return Scan(self._client, self._by_thread, expected=query.limit)

        if query.namespace is None:
            ids_prefix = self._by_thread + folder(query.thread)
        else:
            ids_prefix = self._by_namespace + folder(query.thread, query.namespace)

        prefix = ids_prefix if query.id is None else ids_prefix + encode_id(query.id)
        if query.before is None:
            return Scan(self._client, prefix, expected=query.limit)
        first_older_key = prefix_end(ids_prefix + encode_id(query.before))
        return Scan(self._client, prefix, start=first_older_key, expected=query.limit)

    def _keys(self, address: Address) -> tuple[bytes, bytes]:
        thread = segment(address.thread)
        namespace = segment(address.namespace)
        id_ = encode_id(address.id)
        return (
            b"%b%b/%b/%b" % (self._by_namespace, thread, namespace, id_),
            b"%b%b/%b/%b" % (self._by_thread, thread, id_, namespace),
        )

    def _address_of(self, key: bytes) -> Address:
        if key.startswith(self._by_thread):
            thread, id_, namespace = key.removeprefix(self._by_thread).split(b"/")
        else:
            thread, namespace, id_ = key.removeprefix(self._by_namespace).split(b"/")
        return Address(text_of(thread), text_of(namespace), decode_id(id_))

"""A checkpointer and a store for LangGraph. Both serve synchronous and asynchronous graphs.

    graph = builder.compile(checkpointer=KvstoreSaver("127.0.0.1:2379"), store=KvstoreStore("127.0.0.1:2379"))

This package needs the extra `langgraph`.

Threads, event loops and forked processes can share both objects. An asynchronous graph takes a `SyncClient` too, and
does not block on it. Failures raise the client's errors, since LangGraph has none for storage. The default prefixes are
`langgraph/checkpoints/` and `langgraph/store/`.

`KvstoreSaver`:
- Any text works as a thread id or namespace. The writes that a task saves in one call are atomic, however many there
  are. LangGraph's beta `TranscriptChannel` is not supported, and raises `TypeError`.
- A value above 512 KiB, or above a lower `--max-request-bytes`, is uploaded in parts and published by one transaction.
  If the writer crashes, the cluster deletes its parts after 10 minutes, which is also the longest that an upload may
  take. The default `--max-txn-ops` allows about 3,700 parts.
- `get_tuple` takes two requests for the latest checkpoint, and one for a given id. Split values and the writes of more
  than 31 tasks take more.
- `list` goes newest first within a thread, and thread by thread if none is given. It reads only the checkpoints that
  are consumed. A `filter` also reads the metadata of those that it skips.
- `delete_thread` is one transaction. `prune` keeps the latest checkpoint of each namespace, and the ancestors from
  which its delta channels are rebuilt.
- If `copy_thread` is interrupted, the target is an earlier state of the thread; call it again.
- `delete_for_runs` reads the metadata of all checkpoints of all threads, so pass many runs at once.

`KvstoreStore`:
- Renewing a TTL is a write. `refresh_ttl=False`, or `refresh_on_read` in the argument `ttl`, turns it off.
- `search` and `list_namespaces` follow the byte order of the stored keys, and stop reading at `limit`. That order is
  stable, but not by age and not always alphabetical: the namespace `("a-b",)` precedes `("a",)`.
- A `filter` also reads the items that do not match. It supports `$eq`, `$ne`, `$gt`, `$gte`, `$lt` and `$lte`. As in
  LangGraph's `InMemoryStore`, the last four compare numeric strings as numbers, so `"10"` is greater than `9` and
  `"9"`, but does not equal `10`. Other strings, such as ISO dates, are ordered as text.
- A search with a `query` issues a warning. The writes of a `batch` are not one transaction.
"""

from kvstore.contrib.langgraph.saver import KvstoreSaver
from kvstore.contrib.langgraph.store import KvstoreStore

__all__ = ["KvstoreSaver", "KvstoreStore"]

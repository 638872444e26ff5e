"""The blocking client, for Django, Flask and scripts. It has the methods of Client, without `await`.

    with SyncClient("127.0.0.1:2379") as client:
        client.put("config/color", "green")
        with client.lock("jobs/nightly"):
            ...
        with client.watch("config/", prefix=True) as watch:
            for event in watch.events(): ...

Threads and forked processes can share one client. Each process opens its own connections.

Each class of this package wraps an asyncio object, which lives on a background event loop
(../background_loop.py). wrappers.py makes the blocking methods, and direct_gets.py is a shortcut past that loop.
"""

# Importing `preload` loads the lazily imported modules now, because a later import could deadlock a forked child.
from kvstore.client import preload  # noqa: F401
from kvstore.client.sync.call_groups import SyncAuthCalls, SyncTaskCalls
from kvstore.client.sync.client import SyncClient
from kvstore.client.sync.history import SyncDifferences, SyncPast, SyncPastKeys
from kvstore.client.sync.leases import SyncElection, SyncKeepAlive, SyncLock, SyncSession
from kvstore.client.sync.streams import SyncConsumer, SyncSubscription, SyncView, SyncWatch

__all__ = [
    "SyncAuthCalls",
    "SyncClient",
    "SyncConsumer",
    "SyncDifferences",
    "SyncElection",
    "SyncKeepAlive",
    "SyncLock",
    "SyncPast",
    "SyncPastKeys",
    "SyncSession",
    "SyncSubscription",
    "SyncTaskCalls",
    "SyncView",
    "SyncWatch",
]

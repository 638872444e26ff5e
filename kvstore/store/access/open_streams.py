"""Counts the streams and watches that each client has open on this member, for user_quotas.py."""

from collections.abc import Sized
from contextlib import AbstractContextManager, nullcontext
from typing import Final, NamedTuple, final

from kvstore.common.slots import Slots
from kvstore.rpc.server.rate_limits import Sender


class SlotLimits(NamedTuple):
    """The maximum number of open streams of one method. These limits apply even without a quota."""

    per_client: int
    total: int


SLOTS: Final = SlotLimits(per_client=1_000, total=2_000)
SLOTS_BY_METHOD: Final = {
    "/kvstore.v1.History/Diff": SlotLimits(per_client=16, total=32),  # each may take 5 MB of memory
    # Work streams have no limit here, because callers without a login could exhaust it and lock workers out. The
    # applier limits the number of workers instead.
    "/kvstore.v1.Tasks/Work": None,
}


class Client(NamedTuple):
    """Whoever a limit applies to: a user, or a single connection if the caller has no user."""

    user: str
    connection: str  # the connection's address if there is no user, and otherwise ""

    @staticmethod
    def of(user: str, sender: Sender) -> Client:
        return Client(user, connection="" if user else sender.peer)


@final
class StreamSlots:
    """Limits the number of open streams of each method."""

    def __init__(self) -> None:
        self._by_method: dict[str, Slots] = {}

    def take(self, method: str, client_name: str) -> AbstractContextManager[object]:
        """Return a context that occupies one of the method's slots, if their number is limited."""
        limits = SLOTS_BY_METHOD.get(method, SLOTS)
        if limits is None:
            return nullcontext()
        if method not in self._by_method:
            self._by_method[method] = Slots(limits.per_client, limits.total)
        return self._by_method[method].take(client_name)


@final
class OpenWatches:
    """Counts the watches of each client.

    Each watch stream registers its own collection of watches, so the count follows as watches come and go. Such a
    collection cannot be hashed, so its `id()` identifies the stream.
    """

    def __init__(self) -> None:
        self._streams_by_client: dict[Client, dict[int, Sized]] = {}
        self._client_by_stream: dict[int, Client] = {}

    def clients(self) -> list[Client]:
        return list(self._streams_by_client)

    def count(self, client: Client) -> int:
        streams = self._streams_by_client.get(client, {})
        return sum(map(len, streams.values()))

    def client_of(self, watches: Sized) -> Client | None:
        return self._client_by_stream.get(id(watches))

    def register(self, client: Client, watches: Sized) -> None:
        """Count a stream's watches for this client, and no longer for any other."""
        self.unregister(watches)
        self._client_by_stream[id(watches)] = client
        self._streams_by_client.setdefault(client, {})[id(watches)] = watches

    def unregister(self, watches: Sized) -> None:
        client = self._client_by_stream.pop(id(watches), None)
        if client is None:
            return
        streams = self._streams_by_client[client]
        del streams[id(watches)]
        if not streams:
            del self._streams_by_client[client]

"""The base of the classes that make up `TaskCalls`."""

from kvstore.client.calls import Calls
from kvstore.pb.peer_pb2 import FeaturesRequest


class TaskCallsBase:
    """Holds the functions that send a request and retry it."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._read = calls.read
        self._write = calls.repeat

    async def _lacks_level(self, level: int, timeout: float | None) -> bool:
        """Whether the cluster is below this feature level, as during an upgrade."""
        return bool((await self._read(lambda e: e.peers.Features, FeaturesRequest(), timeout)).level < level)

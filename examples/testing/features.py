"""Feature flags: a small program that keeps them in a store."""

from kvstore.client import SyncClient


class Features:
    def __init__(self, endpoints: str) -> None:
        self._client = SyncClient(endpoints)

    def turn_on(self, name: str) -> None:
        self._client.put(f"features/{name}", "on")

    def are_on(self) -> list[str]:
        found = self._client.get("features/", prefix=True, keys_only=True)
        return [kv.key.decode().removeprefix("features/") for kv in found.kvs]

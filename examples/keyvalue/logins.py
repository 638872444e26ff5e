"""Login sessions in any py-key-value store. Only `open_logins` knows that the store is kvstore."""

import secrets

from key_value.aio.protocols import AsyncKeyValue

from kvstore.contrib.keyvalue import KvstoreStore

SESSION_SECONDS = 3600


class Logins:
    def __init__(self, store: AsyncKeyValue) -> None:
        self.store = store

    async def log_in(self, user: str) -> str:
        token = secrets.token_urlsafe()
        await self.store.put(token, {"user": user}, collection="logins", ttl=SESSION_SECONDS)
        return token

    async def user_of(self, token: str) -> str | None:
        session = await self.store.get(token, collection="logins")
        return session["user"] if session else None

    async def log_out(self, token: str) -> None:
        await self.store.delete(token, collection="logins")


def open_logins(endpoints: str) -> Logins:
    return Logins(KvstoreStore(endpoints, prefix="shop/sessions/"))

"""Projects the ledger into SQLite. `python projection.py` keeps balances.sqlite up to date."""

import asyncio
import json
import sqlite3
from contextlib import aclosing, suppress

from accounts import PREFIX

from kvstore.client import CaughtUp, Client, Event, KeyValue
from kvstore.client.errors import Compacted

SCHEMA = """
    PRAGMA secure_delete = ON;
    CREATE TABLE IF NOT EXISTS entries (key TEXT PRIMARY KEY, account TEXT, owner TEXT, amount INTEGER);
    CREATE TABLE IF NOT EXISTS position AS SELECT 0 AS revision;
    CREATE VIEW IF NOT EXISTS balances AS
        SELECT account, max(owner) AS owner, sum(amount) AS balance FROM entries GROUP BY account;
"""


class Projection:
    """Commits whole revisions together with its position, so no query sees half of a transfer, even after a crash."""

    def __init__(self, client: Client, database: sqlite3.Connection) -> None:
        self.client = client
        self.database = database
        database.executescript(SCHEMA)

    @property
    def revision(self) -> int:
        return self.database.execute("SELECT revision FROM position").fetchone()[0]

    async def run(self) -> None:
        while True:
            await self.catch_up()
            with suppress(Compacted):  # the history has what the watch has missed
                async with self.client.watch(PREFIX, prefix=True, start_revision=self.revision + 1) as watch:
                    async for response in watch:  # a response has only whole revisions
                        with self.database:
                            for event in response.events:
                                self._apply(event)
                                self._advance(event.kv.mod_revision)

    async def catch_up(self) -> None:
        """Replay the history after the stored position."""
        async with aclosing(self.client.follow(PREFIX, prefix=True, from_revision=self.revision + 1)) as changes:
            with self.database:
                async for change in changes:
                    if isinstance(change, CaughtUp):
                        self._advance(change.revision)
                        return
                    self._apply(change.event)

    async def rebuild(self) -> None:
        """Start again from the keys, which include the events that are older than the history."""
        state = await self.client.state_at(PREFIX, prefix=True)
        with self.database:
            self.database.execute("DELETE FROM entries")
            async for kv in state:
                self._insert(kv)
            self._advance(state.revision)

    def _apply(self, event: Event) -> None:
        if event.type == "DELETE":
            self.database.execute("DELETE FROM entries WHERE key = ?", [event.kv.key.decode()])
        else:
            self._insert(event.kv)

    def _insert(self, kv: KeyValue) -> None:
        if not kv.value:  # the value has been erased, and a later change deletes or replaces the key
            return
        key = kv.key.decode()
        account, _, _ = key.removeprefix(PREFIX).rpartition("/")
        fields = json.loads(kv.value)
        row = [key, account, fields.get("owner"), fields.get("amount", 0)]
        self.database.execute("REPLACE INTO entries VALUES (?, ?, ?, ?)", row)

    def _advance(self, revision: int) -> None:
        self.database.execute("UPDATE position SET revision = ?", [revision])


async def main() -> None:
    async with Client() as client:
        await Projection(client, sqlite3.connect("balances.sqlite")).run()


if __name__ == "__main__":
    asyncio.run(main())

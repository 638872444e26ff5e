"""The commands of a ledger. Each account is a stream of events in JSON."""

import json

from kvstore.client import Client, VersionConflict
from kvstore.tasks import App

PREFIX = "accounts/"


async def open_account(client: Client, account: str, owner: str, deposit: int) -> None:
    # Personal data has an event of its own, so that erasing it changes no balance.
    await client.append(PREFIX + account, json.dumps({"owner": owner}), json.dumps({"amount": deposit}), expected=0)


async def load(client: Client, account: str) -> tuple[int, int]:
    """Return the account's balance and version."""
    balance = version = 0
    async for event in client.read_stream(PREFIX + account):
        balance += json.loads(event.value).get("amount", 0)
        version = event.number
    return balance, version


async def transfer(app: App, source: str, target: str, amount: int) -> None:
    known_version = 0  # `load` returns too low a version if the last event has been deleted
    while True:
        balance, version = await load(app.client, source)
        if not 0 < amount <= balance:
            raise ValueError(f"cannot transfer {amount} from a balance of {balance}")
        try:
            async with app.transaction() as change:
                change.append(PREFIX + source, json.dumps({"amount": -amount}), expected=max(version, known_version))
                change.append(PREFIX + target, json.dumps({"amount": amount}))
            return
        except VersionConflict as conflict:
            known_version = conflict.actual  # another writer came first, so check the balance again


async def forget_owner(client: Client, account: str) -> None:
    key = f"{PREFIX}{account}/{1:016}"
    await client.delete(key)
    await client.erase_history(key)

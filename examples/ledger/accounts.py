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
    balance = 0
    version = await client.append(PREFIX + account)  # this only reads the version, which counts deleted events too
    async for event in client.read_stream(PREFIX + account):
        balance += json.loads(event.value).get("amount", 0)
        version = max(version, event.number)
    return balance, version


async def transfer(app: App, source: str, target: str, amount: int) -> None:
    while True:
        balance, version = await load(app.client, source)
        if not 0 < amount <= balance:
            raise ValueError(f"cannot transfer {amount} from a balance of {balance}")
        try:
            async with app.transaction() as change:
                change.append(PREFIX + source, json.dumps({"amount": -amount}), expected=version)
                change.append(PREFIX + target, json.dumps({"amount": amount}))
            return
        except VersionConflict:
            continue  # another writer came first, so check the balance again


async def forget_owner(client: Client, account: str) -> None:
    key = f"{PREFIX}{account}/{1:016}"
    await client.delete(key)
    await client.erase_history(key)  # only root may erase

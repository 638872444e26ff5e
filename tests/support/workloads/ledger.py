"""An event-sourced ledger: a transfer appends to the streams of two accounts, and a projection follows them all.

Each event has the balance that its writer has computed, so a stale `expected` that commits breaks the running sum.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from itertools import count
from typing import Final, NamedTuple, final

from kvstore.client import CaughtUp, Change, Client, VersionConflict, txn
from kvstore.tasks import App
from tests.support.workloads.base import OUTAGES, Workload, persistently, unless_at_a_learner

PREFIX: Final = "ledger/accounts/"
ACCOUNTS: Final = (f"{PREFIX}ann", f"{PREFIX}bob", f"{PREFIX}eve")
_OPENING_BALANCE: Final = 100


class Posting(NamedTuple):
    """One account's part of a transfer."""

    account: str
    event: str
    expected: int


async def open_accounts(client: Client) -> None:
    event = json.dumps({"id": "opening", "amount": _OPENING_BALANCE, "balance": _OPENING_BALANCE})
    with suppress(VersionConflict):  # an earlier try has opened them
        await client.txn(then=[txn.append(account, event, expected=0) for account in ACCOUNTS])


async def prepare(client: Client, account: str, id_: str, amount: int, page_size: int = 100) -> Posting:
    events = [event async for event in client.read_stream(account, page_size=page_size)]
    balance = amount + sum(json.loads(event.value)["amount"] for event in events)
    return Posting(account, json.dumps({"id": id_, "amount": amount, "balance": balance}), events[-1].number)


async def rebuild(client: Client) -> list[Change]:
    """Return what a new projection receives until it has caught up."""
    changes = []
    async with aclosing(client.follow(PREFIX, prefix=True)) as items:
        async for item in items:
            if isinstance(item, CaughtUp):
                break
            changes.append(item)
    return changes


def audit(changes: list[Change]) -> list[str]:
    """Return what is wrong with a projection: each revision must leave the sum of the balances as it was opened."""
    problems = []
    balances: Counter[str] = Counter()
    versions: Counter[str] = Counter()
    totals = {}  # by revision
    for change in changes:
        account, _, number = change.event.kv.key.decode().rpartition("/")
        event = json.loads(change.event.kv.value)
        versions[account] += 1
        balances[account] += event["amount"]
        totals[change.revision] = balances.total()
        if int(number) != versions[account]:
            problems.append(f"event {versions[account]} of {account} has the number {number}")
        if event.get("balance", balances[account]) != balances[account]:
            problems.append(f"{account} has {balances[account]} after {event}")
    if set(totals.values()) != {_OPENING_BALANCE * len(ACCOUNTS)}:
        problems.append(f"the balances add up to {sorted(set(totals.values()))}")
    return problems[:5]


@final
class Ledger(Workload):
    name = "ledger"
    marks = ("ledger_conflict", "ledger_rebuilt_after_pruning")

    async def set_up(self) -> None:
        self._apps = [self.app() for _ in range(3)]
        self._root = self.client("root")
        self._numbers = count()
        self._live: list[Change] = []
        self._allowed_counts = {"opening": {len(ACCOUNTS)}}  # by id: how many of its events the ledger may have
        await persistently(lambda: self._root.keep_history(PREFIX))
        await persistently(lambda: open_accounts(self._root))

    async def run(self) -> None:
        self.testbed.supervise("projection", self._project)
        await asyncio.gather(*map(self._repeat, [self._race, self._race, self._add_note, self._audit_rebuild]))

    async def check(self) -> None:
        rebuilt = await persistently(lambda: rebuild(self._root))
        self.expect(not audit(rebuilt), f"a transfer was not atomic\nin the end, {audit(rebuilt)}")
        counts = Counter(json.loads(change.event.kv.value)["id"] for change in rebuilt)
        for id_, allowed in self._allowed_counts.items():
            self.expect(
                counts[id_] in allowed, f"transfer {id_} was not stored once: {counts[id_]} events, not {allowed}"
            )

        async def unprojected() -> list[Change]:
            return rebuilt[len(self._live) :]

        await self.until_none(unprojected)
        self.expect(rebuilt == self._live, "the rebuilt projection differs from the live one")
        for account in ACCOUNTS:
            await persistently(partial(self._compare_stream, account))
        # Some members may have got their history from a snapshot.
        for member in (await persistently(self._root.member_list)).members:
            if member.client_urls:
                client = self.client(endpoints=list(member.client_urls), timeout=5)
                with suppress(*OUTAGES), unless_at_a_learner():
                    self.expect(await rebuild(client) == self._live, f"{member.name} rebuilds another projection")
        if (await persistently(self._root.history_retention)).whole_revision > rebuilt[0].revision:
            self.mark("ledger_rebuilt_after_pruning")

    async def _repeat(self, step: Callable[[App], Awaitable[None]]) -> None:
        while not self.testbed.is_stopping:
            with suppress(*OUTAGES):
                await step(self.rng.choice(self._apps))
            await self.think(3)

    # Readers

    async def _project(self) -> None:
        """Follow the ledger, and resume after the last change, which may lie within a revision."""
        offset = (self._live[-1].revision, self._live[-1].sub) if self._live else (0, 0)
        with suppress(*OUTAGES):
            async for item in self.client().follow(PREFIX, prefix=True, from_revision=offset[0]):
                if isinstance(item, Change) and (item.revision, item.sub) > offset:
                    self._live.append(item)

    async def _audit_rebuild(self, app: App) -> None:
        live = list(self._live)
        rebuilt = await rebuild(app.client)
        self.expect(not audit(rebuilt), f"a transfer is not atomic in a rebuilt projection\n{audit(rebuilt)}")
        self.expect(rebuilt[: len(live)] == live, "a rebuilt projection does not begin with the live one")
        await self.think(10)

    async def _compare_stream(self, account: str) -> None:
        kvs = [change.event.kv for change in self._live if change.event.kv.key.startswith(account.encode())]
        projected = [(number, kv.value, kv.mod_revision) for number, kv in enumerate(kvs, 1)]
        after = self.rng.below(len(kvs))
        events = self._root.read_stream(account, after=after, page_size=7)
        read = [(event.number, event.value, event.revision) async for event in events]
        self.expect(read == projected[after:], f"the stream {account} differs from the projection after {after}")

    # Writers. Each way to commit returns whether it has committed, or raises.

    async def _race(self, app: App) -> None:
        await asyncio.gather(*map(self._transfer, [app, *self.rng.sample(self._apps, self.rng.below(2))]))

    async def _transfer(self, app: App) -> None:
        id_ = f"transfer {next(self._numbers)}"
        source, target = self.rng.sample(list(ACCOUNTS), 2)
        amount = self.rng.between(1, 30)
        commit = self.rng.choice([self._commit_txn, self._commit_change, self._commit_puts])
        with suppress(*OUTAGES):
            debit = await prepare(app.client, source, id_, -amount, page_size=10)
            credit = await prepare(app.client, target, id_, amount)
            await self._record(id_, 2, commit(app, [debit, credit]))

    async def _add_note(self, app: App) -> None:
        """Append without `expected`, so that only the idempotency key keeps a retry from appending again."""
        id_ = f"note {next(self._numbers)}"
        events = [json.dumps({"id": id_, "amount": 0})] * self.rng.between(1, 3)
        await self._record(id_, len(events), app.client.append(self.rng.choice(ACCOUNTS), *events))

    async def _record(self, id_: str, event_count: int, commit: Awaitable[object]) -> None:
        try:
            self._allowed_counts[id_] = {event_count if await commit else 0}
        except (*OUTAGES, VersionConflict) as error:
            self._allowed_counts[id_] = {0, event_count} if error.outcome_unknown else {0}
            if isinstance(error, VersionConflict):
                self.expect(error.actual > error.expected, f"a version has gone back: {error}")
                self.mark("ledger_conflict")

    async def _commit_txn(self, app: App, postings: list[Posting]) -> bool:
        appends = [txn.append(account, event, expected=expected) for account, event, expected in postings]
        return (await app.client.txn(then=appends)).succeeded

    async def _commit_change(self, app: App, postings: list[Posting]) -> bool:
        async with app.transaction(must_commit=False) as change:
            change.increment("ledger/changes")
            for account, event, expected in postings:
                change.append(account, event, expected=expected)
        return bool(change.succeeded)

    async def _commit_puts(self, app: App, postings: list[Posting]) -> bool:
        """Write the events as any client of etcd can, which leaves the version keys behind."""
        puts = [txn.put(f"{account}/{expected + 1:016}", event) for account, event, expected in postings]
        return (await app.client.txn([txn.version(put.key).equals(0) for put in puts], puts)).succeeded

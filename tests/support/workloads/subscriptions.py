"""A consumer group and an ordered subscription read the same messages, while their consumers fail, leave and die.

`done` writes a *receipt* for its message. The receipt's version counts its commits, its value names the delivery, and
its revision gives the order. Half of the group's consumers take batches.
"""

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from kvstore.client import Client, Message, txn
from kvstore.client.errors import MessagesPruned, Overloaded, SessionExpired
from kvstore.pb.tasks_pb2 import Task
from tests.support.workloads.base import OUTAGES, Workload, persistently

GROUP: Final = "subscriptions.group"
ORDERED: Final = "subscriptions.ordered"
TOPICS: Final = ("subscriptions.eu.orders", "subscriptions.us.orders", "subscriptions.eu.prices")
KEYS: Final = "subscriptions/keys/"
PREFIXES: Final = tuple(f"kvstore/topics/{topic}/" for topic in TOPICS)
SOURCES: Final = (  # each with the prefixes of the keys that it selects
    ({"topic": TOPICS[0]}, PREFIXES[:1]),
    ({"topic": "subscriptions.*.orders"}, PREFIXES[:2]),
    ({"key": KEYS, "prefix": True}, (KEYS,)),
)
POISONS: Final = ("reject", "raise", "die")
BACKLOG_MAX: Final = 40

Id = tuple[int, str]  # the revision and the full key of a message


class PoisonError(Exception):
    pass


@dataclass
class Handling:
    """What one subscription has done with one message. Moments and deliveries are numbered by one counter."""

    plan: str
    sub: int
    delivered_at: int
    acknowledged_at: float = math.inf
    outcomes: dict[int, bool] = field(default_factory=dict)  # what `done` has returned, by delivery


class Delivered(NamedTuple):
    item: Any
    id: Id
    number: int
    handling: Handling

    @property
    def is_first(self) -> bool:
        return self.number == self.handling.delivered_at


class Subscriptions(Workload):
    name = "subscriptions"
    marks = ("message_redelivered", "done_refused", "dead_letter_retried", "subscription_gap", "batch_done")

    async def set_up(self) -> None:
        rng = self.rng
        self._client = self.client()
        self._numbers = count(1)
        self._sent: dict[bytes, str] = {}  # the key of each value that may have been published
        self._stored: dict[Id, bytes] = {}  # the values that a publisher or a consumer knows to be published
        self._handled: dict[str, dict[Id, Handling]] = {GROUP: {}, ORDERED: {}}
        self._gaps: dict[str, set[int]] = {GROUP: set(), ORDERED: set()}
        self._source, self._prefixes = rng.choice(SOURCES)
        self._keys = rng.sample(["", "a", "b", "c"], rng.between(2, 4))
        self._plans = ["done", *rng.sample(["ack", "ack", "fail", "compare", "twice", "task", "leave"], 2)]
        limited = rng.choice([*TOPICS, TOPICS[-1]])
        self._may_drop = self._source.get("topic") == limited
        is_limited = PREFIXES[TOPICS.index(limited)] in self._prefixes
        keeps_dead_letters = not is_limited and "wrong_clock" not in self.testbed.faults
        self._has_poison = keeps_dead_letters and rng.chance(0.6)
        self._rare_plans = [rng.choice(POISONS) if self._has_poison else "slow" for _ in range(4)]

        options = {"retries": 2} if self._has_poison else {"retries": math.inf, "run_timeout": rng.choice([0, 1])}
        for name in self._handled:
            create = partial(self._client.set_subscription, name, ordered=name == ORDERED, backoff=0.02)
            await persistently(partial(create, **self._source, **options))
        async with self.client("root") as root:
            await persistently(lambda: root.set_topic_limits(limited, max_messages=3))
            if rng.chance(0.5):  # pruning treats a prefix with a quota separately
                await persistently(lambda: root.set_prefix_quota("kvstore/topics/subscriptions.", max_keys=10**6))

    async def run(self) -> None:
        for number, name in enumerate([GROUP, GROUP, ORDERED, ORDERED]):
            self.testbed.supervise(f"consumer{number}", partial(self._consume, name))
        await asyncio.gather(*[self.testbed.start(f"publisher{number}", self._produce) for number in range(2)])

    async def _produce(self) -> None:
        ways = self.rng.sample([self._publish, self._publish_with_id, self._publish_together, self._transact], 2)
        async with self.client() as client:
            while not self.testbed.is_stopping:
                backlog = len(self._stored) - min(map(len, self._handled.values()))
                with suppress(*OUTAGES):
                    if backlog < BACKLOG_MAX or self._may_drop:
                        send = self._transact if "key" in self._source else self.rng.choice(ways)
                        await send(client, self.rng.choice([TOPICS[0], *TOPICS]), self.rng.choice(self._keys))
                    running, _ = await client.tasks.find(f"kvstore/subscription/{GROUP}", "running")
                    keys = [task.payload for task in running if task.payload.decode() not in ("", *PREFIXES)]
                    self.expect(len(set(keys)) == len(keys), f"two messages of one key are assigned at once\n{running}")
                await self.think(6)

    def _new_value(self, key: str) -> bytes:
        value = b"%d" % next(self._numbers)
        self._sent[value] = key
        return value

    def _note_stored(self, revision: int, key: str, value: bytes) -> None:
        if key.startswith(self._prefixes):
            known = self._stored.setdefault((revision, key), value)
            self.expect(
                known == value, f"a message has changed: {key} at revision {revision} was {known}, and is {value}"
            )

    async def _publish(self, client: Client, topic: str, key: str) -> None:
        value = self._new_value(f"kvstore/topics/{topic}/{key}")
        try:
            published = await client.publish(topic, value, key=key, headers=self.rng.choice([None, {"a": "b"}]))
            self._note_stored(published.revision, self._sent[value], value)
        except OUTAGES as error:
            if not error.outcome_unknown:
                del self._sent[value]

    async def _publish_together(self, client: Client, topic: str, _key: str) -> None:
        await asyncio.gather(*[self._publish(client, name, "") for name in (topic, *TOPICS)])

    async def _publish_with_id(self, client: Client, topic: str, key: str) -> None:
        value = self._new_value(f"kvstore/topics/{topic}/{key}")
        began = self.testbed.now()
        for _ in range(3):
            with suppress(*OUTAGES):
                if self.testbed.now() - began > 60:  # a jump of time may outlast the id
                    return
                is_known = value in self._stored.values()
                published = await client.publish(topic, value, key=key, id=value.decode())
                self.expect(published.repeated or not is_known, f"message {value} was published twice with one id")
                self._note_stored(published.revision, self._sent[value], value)
            await self.think(1)

    async def _transact(self, client: Client, topic: str, key: str) -> None:
        values = {name: self._new_value(f"kvstore/topics/{topic}/{name}") for name in (key, "d")}
        puts = [self._new_value(KEYS + name) for name in values]
        writes = [txn.message(topic, value, key=name) for name, value in values.items()]
        result = await client.txn(then=writes + [txn.put(self._sent[value], value) for value in puts])
        for value in (*values.values(), *puts):
            self._note_stored(result.header.revision, self._sent[value], value)
        if self.rng.chance(0.2) and (deletion := await client.delete(KEYS + key)).deleted:
            self._note_stored(deletion.header.revision, KEYS + key, b"")

    async def _consume(self, name: str) -> None:
        # A start must not move a subscription that exists.
        options = self.rng.choice([{}, self._source, self._source | {"only_new": True}])
        options = options | {"ttl": 10 if self.testbed.is_gentle else 3, "on_gap": self._note_gap}
        with suppress(*OUTAGES, SessionExpired, PoisonError):
            async with self.client() as client:
                prefetch = self.rng.choice([1, 3, 10])
                consume = partial(client.consume, prefetch=prefetch)
                async with (consume if name == GROUP else client.subscribe)(name, **options) as consumer:
                    try:
                        if name == GROUP and self.rng.chance(0.5):
                            await self._consume_batches(client, consumer, min(prefetch, 5))
                        else:
                            async for item in consumer:
                                await self._handle(name, client, consumer, [item])
                    except OUTAGES as error:
                        is_expected = isinstance(error, Overloaded) or "may have committed" in str(error)
                        self.expect(is_expected, f"{name} has not waited through an outage\n{error!r}")

    async def _consume_batches(self, client: Client, consumer: Any, size: int) -> None:
        async for batch in consumer.batches(size):
            keys = [(message.topic, message.key) for message in batch if message.key]
            self.expect(
                len(batch) <= size and len(set(keys)) == len(keys),
                f"a batch has more than {size} messages, or a key twice\n{batch}",
            )
            await self._handle(GROUP, client, consumer, batch)
            if len(batch) < size and not self.testbed.is_stopping:
                await self.think(3)  # lets messages gather

    def _note_gap(self, gap: MessagesPruned) -> None:
        self.expect(self._may_drop, gap.message)
        self.mark("subscription_gap")
        self._gaps[gap.subscription].update(range(gap.first_revision, gap.last_revision + 1))

    def _note_delivery(self, name: str, item: Any) -> Delivered:
        message = item if name == GROUP else Message.of(item)
        revision, key = id_ = message.change.revision, message.change.event.kv.key.decode()
        self.expect(key.startswith(self._prefixes), f"{name} has delivered {id_}, to which it does not subscribe")
        self._note_stored(revision, key, message.value)
        delivery = next(self._numbers)
        if id_ not in self._handled[name]:
            is_rare = self._rare_plans and not self.testbed.is_stopping and self.rng.chance(0.1)
            plan = self._rare_plans.pop() if is_rare else self.rng.choice(self._plans)
            self._handled[name][id_] = Handling(plan, message.change.sub, delivery)
        else:
            self.mark("message_redelivered")
        handling = self._handled[name][id_]
        self.testbed.note(f"{name} delivers {id_} as {delivery}, to {handling.plan}")
        return Delivered(item, id_, delivery, handling)

    async def _handle(self, name: str, client: Client, consumer: Any, items: list[Any]) -> None:
        batch = [self._note_delivery(name, item) for item in items]
        if any(delivered.handling.plan != "ack" for delivered in batch):
            await self.think(0.4)
        succeeded = []
        for delivered in batch:
            item, id_, _, handling = delivered
            match handling.plan:
                case "raise":
                    raise PoisonError(f"poison {id_}")
                case "die":
                    await client.close()
                    return
                case "reject":
                    await consumer.failed(item, f"poison {id_}", final=self.rng.chance(0.5))
                case "fail" if delivered.is_first:
                    await consumer.failed(item, "try again", delay=self.rng.choice([None, 0.3]))
                case "leave" if self.rng.chance(0.3) and not self.testbed.is_stopping:
                    raise SessionExpired("this error counts against no message")
                case "ack":
                    handling.acknowledged_at = min(handling.acknowledged_at, next(self._numbers))
                    await consumer.ack(item)
                case "slow" if delivered.is_first:
                    await asyncio.sleep(self.rng.choice([1, 2]))
                    succeeded.append(delivered)
                case _:
                    succeeded.append(delivered)
        if succeeded:
            await self._commit(name, consumer, succeeded)

    async def _commit(self, name: str, consumer: Any, batch: list[Delivered]) -> None:
        writes = []
        tasks = []
        for _, (revision, key), delivery, handling in batch:
            receipt = f"subscriptions/{name}/{revision} {key}"
            writes.append(txn.increment(receipt, delivery) if delivery % 2 else txn.put(receipt, str(delivery)))
            if handling.plan == "task":
                tasks.append(Task(queue=name, name="idle", payload=receipt.encode()))
        items = [delivered.item for delivered in batch]
        done = partial(consumer.done, items if len(items) > 1 else items[0], writes)
        plans = [delivered.handling.plan for delivered in batch]

        if "compare" in plans:
            is_done = await done([txn.version(receipt).equals(99)])
            self.expect(not is_done, f"{name} has acknowledged despite a false comparison\n{batch}")
        for delivered in batch:
            delivered.handling.acknowledged_at = min(delivered.handling.acknowledged_at, next(self._numbers))
        is_done = await done(tasks=tasks)
        for delivered in batch:
            delivered.handling.outcomes[delivered.number] = is_done
        if not is_done:
            self.mark("done_refused")
            return
        if len(batch) > 1:
            self.mark("batch_done")
        if "twice" in plans:
            await done(tasks=tasks)

    async def check(self) -> None:
        await self.until_none(self._backlogs)
        retried = {name: await self._retry_dead_letters(name) for name in self._handled}
        await self.until_none(self._backlogs)
        for name in self._handled:
            await persistently(partial(self._check_receipts, name, retried[name]))
        for (revision, key), value in self._stored.items():
            is_deletion = not value and key.startswith(KEYS)
            self.expect(
                is_deletion or self._sent.pop(value, "") == key,
                f"message {value} at {revision} was stored twice, or after a refusal",
            )
        for prefix in self._prefixes:  # this finds the messages of which neither a publisher nor a consumer has heard
            for kv in (await persistently(partial(self._client.get, prefix, prefix=True))).kvs:
                known = sum(key == kv.key.decode() and at >= kv.create_revision for at, key in self._stored)
                self.expect(
                    known == kv.version or self._may_drop, f"not each message of a key was delivered\n{known} of {kv}"
                )

    async def _backlogs(self) -> list[Any]:
        ours = [info for info in await self._client.tasks.subscriptions() if info.name in self._handled]
        return [info for info in ours if info.waiting or info.running or info.delayed or info.has_more]

    async def _retry_dead_letters(self, name: str) -> list[Id]:
        """Cure the poison messages and have them delivered again."""
        retried = []
        for letter in [letter async for letter in self._client.dead_letters(name)]:
            assert letter.message is not None, f"{name} has lost the message of {letter}"
            id_ = letter.message.change.revision, letter.key.decode()
            handling = self._handled[name].setdefault(id_, Handling("done", 0, 0))
            may_lose_consumers = not self.testbed.is_gentle or "kill_program" in self.testbed.faults
            is_unlucky = self._has_poison and may_lose_consumers and "poison" not in letter.error
            self.expect(
                handling.plan in POISONS or is_unlucky,
                f"{name} has dead-lettered a healthy message\n{handling}: {letter}",
            )
            self.expect(
                letter.attempts > 2 or handling.plan == "reject",
                f"{name} has dead-lettered a message that had retries left\n{letter}",
            )
            handling.plan = "done"
            await self._client.tasks.retry(letter.id)
            self.mark("dead_letter_retried")
            retried.append(id_)
        return retried

    async def _check_receipts(self, name: str, retried: list[Id]) -> None:
        prefix = f"subscriptions/{name}/"
        receipts = {kv.key.decode(): kv for kv in (await self._client.get(prefix, prefix=True)).kvs}
        tasks = [task.payload.decode() async for task in self._client.tasks.find_all(queue=name)]
        handled = self._handled[name]
        lost = [id_ for id_ in self._stored if id_ not in handled and id_[0] not in self._gaps[name]]
        self.expect(not lost, f"{name} has lost messages\n{lost}")
        may_forget = not self.testbed.has_true_time or "time_jump" in self.testbed.faults
        acknowledged_at: dict[str, float] = {}  # both are those of the previous message in each sequence
        committed_at: dict[str, int] = {}
        for revision, key in sorted(handled, key=lambda id_: (id_[0], handled[id_].sub)):
            handling = handled[revision, key]
            receipt = receipts.get(f"{prefix}{revision} {key}")
            about = f"{name}, {key} at {revision}, {handling}, {receipt}"
            for delivery, is_done in handling.outcomes.items():
                has_committed = receipt is not None and int(receipt.value) == delivery
                self.expect(
                    is_done == has_committed or (has_committed and may_forget),
                    f"`done` has returned the wrong outcome\n{about}",
                )
            if receipt is not None:
                self.expect(receipt.version == 1, f"a message's writes were committed twice\n{about}")
                self.expect(
                    tasks.count(receipt.key.decode()) == (handling.plan == "task"),
                    f"a message's tasks were not submitted exactly once\n{about}",
                )
            elif handling.plan != "ack":
                self.expect(revision in self._gaps[name], f"a message's writes were never committed\n{about}")
                continue

            if (revision, key) in retried or (name == GROUP and key in PREFIXES):
                continue
            sequence = key if name == GROUP else ""
            self.expect(
                handling.delivered_at > acknowledged_at.get(sequence, 0),
                f"a message was delivered before its predecessor was acknowledged\n{about}",
            )
            acknowledged_at[sequence] = handling.acknowledged_at
            if receipt is not None:
                self.expect(
                    receipt.mod_revision > committed_at.get(sequence, 0),
                    f"a message was committed before its predecessor\n{about}",
                )
                committed_at[sequence] = receipt.mod_revision

"""The programs that outlive every cluster, and the checks of the numbers and changes that they get."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from itertools import count
from typing import Final, final

from kvstore.client import Client, txn
from kvstore.client.errors import ClientError, MessagesPruned, UnrelatedCluster
from kvstore.pb.tasks_pb2 import Task
from raft.testing.loop import Process
from tests.sim.member.environment import Environment

KINDS: Final = ("lock", "election", "task", "lease")
_ADDRESSES: Final = ["m1:2379", "m2:2379", "m3:2379"]
_TTL: Final = 3600  # so that leases outlast the recoveries


@final
class Programs:
    def __init__(self, env: Environment) -> None:
        self._env = env
        self._rng = env.options.stream("programs")
        self._names = map(str, count())
        self.issued: dict[str, dict[int, str]] = {kind: {} for kind in KINDS}  # each number, and what got it
        self._to_pass: Counter[str] = Counter()  # the highest token of the clusters that are lost
        self._task_to_pass: dict[str, int] = {}  # the same, as of each task's submission
        self._has_committed = asyncio.Event()

    def start(self) -> None:
        for step in (self._lock, self._elect, self._grant, self._submit, self._work, self._send, self._subscribe):
            Process(self._env.loop, step.__name__).spawn(self._repeat(step))

    def note_loss(self) -> None:
        for kind, numbers in self.issued.items():
            self._to_pass[kind] = max(numbers, default=0)

    async def next_commit(self) -> None:
        """Wait until the subscriber has committed another change, and checked those before it."""
        self._has_committed.clear()
        await self._has_committed.wait()

    async def _repeat(self, step: Callable[[Client], Awaitable[None]]) -> None:
        client = Client(_ADDRESSES, timeout=5)
        while True:
            try:
                await step(client)
            except UnrelatedCluster as error:
                self._env.complain(f"a client refuses a recovered cluster\n{error}")
            except MessagesPruned as error:
                self._env.complain(f"a subscriber has a gap\n{error}")
            except ClientError:
                pass
            await asyncio.sleep(self._rng.log_uniform(0.2, 3))

    def _note(self, kind: str, number: int, holder: str, to_pass: int) -> None:
        if self.issued[kind].setdefault(number, holder) != holder:
            self._env.complain(f"the number of a {kind} repeats\n{number}")
        elif number <= to_pass:
            self._env.complain(f"the token of a {kind} is below one of a lost cluster\n{number} after {to_pass}")

    async def _lock(self, client: Client) -> None:
        name, to_pass = next(self._names), self._to_pass["lock"]
        async with client.lock(f"locks/{name}", ttl=_TTL) as lock:
            self._note("lock", lock.revision, name, to_pass)

    async def _elect(self, client: Client) -> None:
        name, to_pass = next(self._names), self._to_pass["election"]
        async with client.election(f"elections/{name}", ttl=_TTL) as election:
            await election.campaign(name)
            self._note("election", election.revision, name, to_pass)

    async def _grant(self, client: Client) -> None:
        self._note("lease", (await client.lease_grant(_TTL)).id, next(self._names), to_pass=0)

    async def _submit(self, client: Client) -> None:
        name = next(self._names)
        self._task_to_pass[name] = self._to_pass["task"]
        await client.tasks.submit([Task(id=name, queue="q", name="n")])

    async def _work(self, client: Client) -> None:
        worker = await client.lease_grant(10)
        with suppress(TimeoutError):
            async with asyncio.timeout(5), aclosing(aiter(client.tasks.work(worker.id, ["q"], 10))) as responses:
                async for response in responses:
                    for attempt in response.attempts:
                        name = attempt.task.id
                        self._note("task", attempt.token, name, self._task_to_pass[name])
                        await client.tasks.complete(name, attempt.token)
        await client.lease_revoke(worker.id)

    async def _send(self, client: Client) -> None:
        await client.put(f"sent/{next(self._names)}", "")
        await asyncio.sleep(4)

    async def _subscribe(self, client: Client) -> None:
        async with client.subscribe("ordered", "sent/", prefix=True, ttl=20) as changes:
            async for change in changes:
                await asyncio.sleep(self._rng.log_uniform(0.5, 6))
                key = change.event.kv.key
                if await changes.done(change, [txn.put(b"done/" + key, "")]):
                    self._env.marks["change_committed"] += 1
                    await self._check_commits(client)
                    self._has_committed.set()

    async def _check_commits(self, client: Client) -> None:
        """The changes that this cluster has committed must be an unbroken run of those that it has."""
        found = await client.txn([], [txn.get("sent/", prefix=True), txn.get("done/", prefix=True)])
        sent = [kv.key for kv in sorted(found.responses[0].kvs, key=lambda kv: kv.create_revision)]
        done = {kv.key.removeprefix(b"done/") for kv in found.responses[1].kvs}
        if lost := done.difference(sent):
            self._env.complain(f"a subscriber has committed a change that is lost\n{lost}")
        elif done:
            first = min(map(sent.index, done))  # earlier ones may be older than the subscription
            if skipped := set(sent[first : first + len(done)]) - done:
                self._env.complain(f"an unread change has vanished\n{skipped}")

"""One seed: callers append unique tokens to a replicated list while members crash, pause, and are replaced.

The final list shows what was applied. A token is in it once at the position that `execute` returned, never if the
command was reported as not applied, and at most once otherwise. Positions and reads must also follow real time.

The list begins with tokens that only the first members know. A job on each leader appends tokens that are bound to its
term, and these must be in the order of their terms. A watcher at each member must reach the final list.
"""

import asyncio
import logging
import random
import time
import zlib
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from unittest import mock

from raft import ChangeRefused, DeadlineExceeded, Member, NotLeader, PeerRefused, State, Stopped
from raft.member.machine import Machine
from raft.testing.members import SimulatedCluster

FAULT_SECONDS = 30
MARKS = (
    "not applied",
    "outcome unknown",
    "retry with a key",
    "exception",
    "result from a snapshot",
    "lost disk refused",
    "bound command applied",
    "bound command refused after a wait",
    "joined for the first state",
)
FIRST_TOKENS = [-1, -2, -3]
UNAVAILABLE = (ConnectionError, Stopped, KeyError)  # the member was killed or removed, or is not running


class Refused(Exception):
    pass


class Tokens(State):
    def __init__(self, tokens: list[int]) -> None:
        self.tokens = list(tokens)

    def apply(self, token: int) -> int:
        self.tokens.append(token)
        if token % 10 == 0:
            raise Refused(len(self.tokens))
        return len(self.tokens)


@dataclass
class Outcome:
    seed: int
    seconds: float = 0.0
    real_seconds: float = 0.0
    commits: int = 0
    reads: int = 0
    hash: int = 0
    injected: Counter[str] = field(default_factory=Counter)
    marks: Counter[str] = field(default_factory=Counter)
    violation: str = ""

    @property
    def ok(self) -> bool:
        return not self.violation


class World:
    def __init__(self, outcome: Outcome) -> None:
        self.outcome = outcome
        self.random = random.Random(outcome.seed)
        size = self.random.choice([3, 3, 5])
        first_tokens = iter([FIRST_TOKENS] * (founders := self.random.choice([1, size])))
        self.cluster = SimulatedCluster(
            lambda: Tokens(next(first_tokens, [])),
            founders,
            seed=outcome.seed,
            check=False,
            checkpoint_seconds=self.random.choice([0.5, 3]),
        )
        self.addresses = [f"node{number}:7000" for number in range(1, size + 1)]
        self.terms: dict[int, int] = {}  # of the bound tokens
        self.watched: dict[Member[Tokens], int] = {}  # the latest length that each member's watcher has got
        self.positions: dict[int, int] = {}  # by token, as `execute` has returned them
        self.not_applied: set[int] = set()
        self.tokens = 0
        self.seen = 0  # the greatest length of the list that any completed call has observed
        self.is_calm = False

    async def main(self) -> None:
        founders = self.cluster.addresses
        for address in founders:
            await self.cluster.members[address].read(lambda state: None, timeout=30)
            self.begin_jobs(address)
        for address in self.addresses[len(founders) :]:
            await self.start(address, join=founders[0])
            await self.cluster.members[founders[0]].add(address)
            tokens = await self.cluster.members[address].read(lambda state: state.tokens[: len(FIRST_TOKENS)])
            assert tokens == FIRST_TOKENS, "a member that has joined lacks the first state"
            self.outcome.marks["joined for the first state"] += 1
        callers = [asyncio.create_task(self.call_repeatedly()) for _ in range(8)]
        calm_at = self.cluster.loop.time() + FAULT_SECONDS
        while self.cluster.loop.time() < calm_at:
            await self.inject()
        self.is_calm = True
        await asyncio.gather(*callers)
        members = [self.cluster.members[address] for address in self.addresses]
        lists = [await member.read(lambda state: list(state.tokens), timeout=30) for member in members]
        final = lists[-1]  # a command whose caller has given up may still be applied between two of these reads
        assert all(one == final[: len(one)] for one in lists), "the members have different states"
        assert final[: len(FIRST_TOKENS)] == FIRST_TOKENS, "the first state was lost"
        terms = [self.terms[token] for token in final if token in self.terms]
        assert terms == sorted(terms), "a bound command was applied after one of a later term"
        await asyncio.sleep(3)
        assert all(self.watched.get(member, 0) >= len(final) for member in members), "a watcher has missed a change"
        assert len(set(final)) == len(final), "a command was applied twice"
        assert not self.not_applied.intersection(final), "a command was applied, although its caller was told otherwise"
        assert all(final[at - 1 : at] == [token] for token, at in self.positions.items()), "a result was wrong"
        assert all(member.members == sorted(self.addresses) for member in members), "the members differ"
        self.outcome.commits, self.outcome.hash = len(final), zlib.crc32(repr(final).encode())

    async def start(self, address: str, **options: object) -> None:
        await self.cluster.starting(address, **options)
        self.begin_jobs(address)

    def begin_jobs(self, address: str) -> None:
        for job in (self.watch, self.lead):
            self.cluster.processes[address].spawn(job(self.cluster.members[address]))

    async def watch(self, member: Member[Tokens]) -> None:
        with suppress(Stopped):
            async for length in member.watch(lambda state: len(state.tokens), timeout=None):
                assert length > self.watched.get(member, 0), "a watcher has got a result again, or an older one"
                self.watched[member] = length

    async def lead(self, member: Member[Tokens]) -> None:
        """Run a job that, like a thread, goes on until one of its commands is refused."""
        with suppress(Stopped):
            while not self.is_calm:
                with suppress(NotLeader):
                    async with member.leadership() as term:
                        pass
                    while not self.is_calm:
                        await self.execute_bound(member, term)
                        await asyncio.sleep(self.random.expovariate(20))

    async def execute_bound(self, member: Member[Tokens], term: int) -> None:
        token = self.tokens = self.tokens + 1
        self.terms[token] = term
        was_leader = member.is_leader
        try:
            self.positions[token] = await member.execute(token, term=term, timeout=None)
        except Refused as error:
            self.positions[token] = error.args[0]
        except NotLeader:
            self.not_applied.add(token)
            self.outcome.marks["bound command refused after a wait"] += was_leader
            raise
        self.outcome.marks["bound command applied"] += 1

    async def call_repeatedly(self) -> None:
        while not self.is_calm:
            await asyncio.sleep(self.random.expovariate(10))
            before = self.seen
            address = self.random.choice(self.addresses)
            with suppress(DeadlineExceeded, *UNAVAILABLE):
                if self.random.random() < 0.2:
                    read = self.cluster.members[address].read(lambda state: len(state.tokens), timeout=1)
                    length = await self.cluster.at(address, read)
                    self.outcome.reads += 1
                    assert length >= before, "a read was stale"
                else:
                    length = await self.execute(address)
                    assert length > before, "a command was ordered before one that had already completed"
                self.seen = max(self.seen, length)

    async def execute(self, address: str) -> int:
        token = self.tokens = self.tokens + 1
        key = self.random.choice(["", str(token)])
        timeout = self.random.choice([0.003, 0.5, 20])
        while True:
            try:
                call = self.cluster.members[address].execute(token, timeout=timeout, idempotency_key=key)
                self.positions[token] = await self.cluster.at(address, call)
                assert token % 10, "an exception was lost"
            except Refused as error:
                self.outcome.marks["exception"] += 1
                self.positions[token] = error.args[0]
            except (DeadlineExceeded, *UNAVAILABLE) as error:
                if key:
                    self.outcome.marks["retry with a key"] += 1
                    await asyncio.sleep(0.1)
                    address = self.random.choice(self.addresses)
                    timeout = 2
                    continue
                if isinstance(error, DeadlineExceeded):
                    self.outcome.marks["outcome unknown" if error.outcome_unknown else "not applied"] += 1
                    self.not_applied.update([] if error.outcome_unknown else [token])
                raise
            return self.positions[token]

    async def inject(self) -> None:
        cluster = self.cluster
        choose = self.random.choice
        leaders = [address for address in self.addresses if cluster.members[address].is_leader]
        victim = choose(choose([leaders, self.addresses]) or self.addresses)
        fault = choose(["crash", "crash all", "stop", "pause", "partition", "one way", "loss", "lost disk"])
        self.outcome.injected[fault] += 1
        down = {"crash": [victim], "stop": [victim], "crash all": self.addresses}.get(fault, [])
        if fault == "stop":
            await cluster.at(victim, cluster.members[victim].stop())
        elif fault == "pause":
            cluster.pause(victim)
        elif fault in {"partition", "one way"}:
            cluster.partition({victim, choose(self.addresses)}, one_way=fault == "one way")
        elif fault == "loss":
            cluster.loss = 0.3
        elif fault == "lost disk":
            await self.replace(victim)
        for address in down:
            cluster.kill(address)
        await asyncio.sleep(choose([0.05, 1, 4]))
        cluster.heal()
        cluster.loss = 0
        for address in down:
            await self.start(address, peers=self.addresses)
        await asyncio.sleep(choose([0, 0.3, 2]))

    async def replace(self, victim: str) -> None:
        """Lose a member's disk, and replace the member by one at the same address or at a new one."""
        cluster = self.cluster
        await cluster.members[victim].read(lambda state: None, timeout=30)  # the cluster has finished its bootstrap
        helper = self.random.choice([address for address in self.addresses if address != victim])
        await cluster.members[helper].read(lambda state: None, timeout=30)
        cluster.kill(victim, lose_disk=True)
        try:
            await cluster.starting(victim, peers=self.addresses)
        except PeerRefused:
            self.outcome.marks["lost disk refused"] += 1
        else:
            raise AssertionError("a member that has lost its disk was not refused")
        bystanders = [address for address in self.addresses if address not in (victim, helper)]
        if len(bystanders) > 1:
            # A member that only sends misses the results of its commands, and resends them after the change.
            cluster.partition(self.random.choice(bystanders), one_way=True)
            await asyncio.sleep(3)
        while True:
            with suppress(ChangeRefused):  # a new leader may not be connected to a majority yet
                await cluster.members[helper].remove(victim, timeout=30)
                break
            await asyncio.sleep(0.1)
        cluster.heal()
        new = self.addresses[self.addresses.index(victim)] = self.random.choice([victim, f"new{self.tokens}:7000"])
        await self.start(new, join=helper)
        await cluster.members[helper].add(new)


def run(seed: int) -> Outcome:
    outcome = Outcome(seed)
    began = time.perf_counter()
    restore = Machine.restore

    def counted_restore(machine: Machine, state: bytes) -> None:
        waiting = [call for call in machine._outbox.waiting.values() if not call.outcome.done()]
        restore(machine, state)
        outcome.marks["result from a snapshot"] += sum(call.outcome.done() for call in waiting)

    with (
        mock.patch.object(Machine, "restore", counted_restore),
        mock.patch.object(logging.getLogger("raft"), "level", 60),
    ):
        world = World(outcome)
        try:
            try:
                world.cluster.run(world.main())
            finally:
                outcome.seconds = world.cluster.loop.time()
                world.cluster.close()
        except AssertionError as error:
            outcome.violation = str(error) or "an assertion has failed"
        except Exception as error:  # every exception is a finding
            outcome.violation = f"the run has ended with an unexpected {type(error).__name__}\n{error}"
    outcome.real_seconds = time.perf_counter() - began
    return outcome

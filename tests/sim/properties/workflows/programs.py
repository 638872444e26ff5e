"""Generates programs, and interprets them with the operations of a workflow or of plain asyncio."""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass

from kvstore.tasks import NonRetryable

LONGEST_MS = 10**8  # durations are random up to this, so that two events hardly ever coincide
LEAVES = ("step", "step", "step", "invoice", "invoice", "flaky", "fail", "sleep", "durable_sleep", "signal")
SINGLE = ("timeout", "wait_for", "shield", "saga", "saga", "catch")
SEVERAL = ("sequence", "sequence", "gather", "gather_all", "as_completed", "wait_first", "wait_all", "group")
SHARING = ("semaphore", "semaphore_as_completed", "lock", "event", "queue")


class Broken(NonRetryable):
    pass


@dataclass(frozen=True)
class Node:
    kind: str
    label: str  # its path from the root
    seconds: float
    children: tuple[Node, ...] = ()

    def walk(self):
        yield self
        for child in self.children:
            yield from child.walk()

    def __str__(self):
        lines = [f"{self.kind} {self.label} {self.seconds}"]
        return "\n  ".join(lines + [str(child).replace("\n", "\n  ") for child in self.children])


def generate(rng: random.Random, label="r", depth=3) -> Node:
    seconds = rng.randrange(1, LONGEST_MS) / 1000
    if not depth or (label != "r" and rng.random() < 0.3):
        return Node(rng.choice(LEAVES), label, seconds)
    kind = rng.choice(SINGLE + SEVERAL + SHARING)
    count = 1 if kind in SINGLE else rng.choice([2, 2, 3, 4])
    return Node(kind, label, seconds, tuple(generate(rng, f"{label}{at}", depth - 1) for at in range(count)))


class Interpreter:
    """`world` has the operations `step`, `sleep` and `wait_for`, and `as_completed`."""

    compensated = (Exception, asyncio.CancelledError)  # what a saga catches

    def __init__(self, world):
        self.world = world
        self.passed = []  # the labels of the nodes that have returned
        self.decisions = {}  # by label: how each node has ended
        self.final = None  # the decisions when the function has ended

    async def main(self, node):
        try:
            value = await self.run(node)
        except (Broken, TimeoutError, ExceptionGroup) as error:
            if self.is_cancellation(error):
                raise
            value = "raised"
        finally:
            self.final = dict(self.decisions)
        return [value, sorted(self.passed)]

    async def run(self, node):
        try:
            value = await self.evaluate(node)
        except BaseException as error:
            self.decide(node.label, type(error).__name__)
            raise
        self.decide(node.label, repr(value))
        self.passed.append(node.label)
        return value

    async def evaluate(self, node):
        return await getattr(self, node.kind)(node)

    def decide(self, label, end):
        if not self.is_closed():
            self.decisions[label] = end

    def is_closed(self):
        """A worker that drops a run interrupts its function, which is no part of the run's history."""
        return False

    def is_cancellation(self, _error):
        """Whether an `Exception` stands for a cancellation, as it did in the lenient mode of earlier releases."""
        return False

    def start(self, node):
        return [asyncio.create_task(self.run(child)) for child in node.children]

    # Leaves

    async def step(self, node):
        return await self.world.step(node.kind, node.label, node.seconds)

    flaky = fail = step

    async def invoice(self, node):
        """The first step is equal in all branches, and the second depends on its result."""
        number = await self.world.step("draw", f"{node.label}d", node.seconds / 3)
        return await self.world.step("book", node.label, node.seconds / 2, number)

    async def sleep(self, node):
        await asyncio.sleep(node.seconds)

    async def durable_sleep(self, node):
        await self.world.sleep(node.seconds)

    async def signal(self, node):
        return await self.world.wait_for(node.label)

    # One child

    async def timeout(self, node):
        with suppress(TimeoutError):
            async with asyncio.timeout(node.seconds):
                return await self.run(node.children[0])
        return "late"

    async def wait_for(self, node):
        return await self.world.with_timeout(self.run(node.children[0]), 2 * node.seconds)

    async def shield(self, node):
        task = self.start(node)[0]
        with suppress(TimeoutError):
            async with asyncio.timeout(node.seconds):
                return await asyncio.shield(task)
        return ["late", await task]

    async def saga(self, node):
        try:
            return await self.run(node.children[0])
        except self.compensated:
            await self.world.step("undo", f"{node.label}u", node.seconds)
            self.decide(f"{node.label}u", "undone")
            raise

    async def catch(self, node):
        try:
            return await self.run(node.children[0])
        except Broken, TimeoutError:
            return "caught"

    # Several children

    async def sequence(self, node):
        return [await self.run(child) for child in node.children]

    async def gather(self, node):
        return await asyncio.gather(*map(self.run, node.children))

    async def gather_all(self, node):
        outcomes = await asyncio.gather(*map(self.run, node.children), return_exceptions=True)
        return ["error" if isinstance(one, BaseException) else one for one in outcomes]

    async def as_completed(self, node):
        return [await one for one in self.world.as_completed(map(self.run, node.children), 3 * node.seconds)]

    async def wait_first(self, node, when=asyncio.FIRST_COMPLETED):
        tasks = self.start(node)
        done, pending = await asyncio.wait(tasks, timeout=2 * node.seconds, return_when=when)
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)
        return [task.result() if task in done else "lost" for task in tasks]

    async def wait_all(self, node):
        return await self.wait_first(node, asyncio.ALL_COMPLETED)

    async def group(self, node):
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.run(child)) for child in node.children]
        return [task.result() for task in tasks]

    def limited(self, node, slots):
        async def one(child):
            async with slots:
                return await self.run(child)

        return [one(child) for child in node.children]

    async def semaphore(self, node):
        return await asyncio.gather(*self.limited(node, asyncio.Semaphore(2)))

    async def semaphore_as_completed(self, node):
        return [await one for one in self.world.as_completed(self.limited(node, asyncio.Semaphore(2)), None)]

    async def lock(self, node):
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one) for one in self.limited(node, asyncio.Lock())]
        return [task.result() for task in tasks]

    async def event(self, node):
        """A background task sets an event. Only a cancellation ends that task without doing so."""
        event = asyncio.Event()

        async def setter():
            await self.handled(node.children[0])
            event.set()

        task = asyncio.create_task(setter())
        await event.wait()
        return [task.done(), *[await self.run(child) for child in node.children[1:]]]

    async def queue(self, node):
        queue = asyncio.Queue()
        values = []

        async def consume():
            while True:
                values.append(await self.handled(await queue.get()))
                queue.task_done()

        consumers = [asyncio.create_task(consume()) for _ in range(2)]
        for child in node.children:
            queue.put_nowait(child)
        await queue.join()
        for consumer in consumers:
            consumer.cancel()
        return values

    async def handled(self, node):
        try:
            return await self.run(node)
        except Exception as error:
            if self.is_cancellation(error):
                raise
            return "error"

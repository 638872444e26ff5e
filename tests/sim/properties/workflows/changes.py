"""Deploys a random change of a program's code at a random moment of its run."""

import asyncio
import random
from dataclasses import replace
from types import SimpleNamespace

from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.check import _check
from tests.sim.properties.workflows.checks import described, faults, signal_times
from tests.sim.properties.workflows.programs import LONGEST_MS, Interpreter, generate
from tests.sim.properties.workflows.worlds import Durable, Violation, run_virtually

ANY = ()
# Each change, with the kinds of nodes to which it applies.
CHANGES = {
    "step_before": ANY,
    "step_after": ANY,
    "step_beside": ANY,
    "value_before": ANY,
    "sleep_before": ANY,
    "wait_before": ANY,
    "timeout_around": ANY,
    "other_duration": ("sleep", "durable_sleep", "timeout", "wait_for"),
    "other_arguments": ("step",),
    "other_order": ("sequence",),
    "removal": ("step", "sleep", "durable_sleep", "signal"),
}


class Changing(Interpreter):
    """After the deploy, one node has other code. It returns the same value, so only decisions can differ."""

    async def evaluate(self, node):
        world = self.world
        is_changed = world.is_deployed and node.label == world.changed_label
        if is_changed and (not world.is_patched or await wf.patched("change")):
            return await getattr(self, world.change)(node, super().evaluate)
        return await super().evaluate(node)

    async def added_step(self, node):
        await self.world.step("added", "added", node.seconds * 0.9)

    async def step_before(self, node, old):
        await self.added_step(node)
        return await old(node)

    async def step_after(self, node, old):
        value = await old(node)
        await self.added_step(node)
        return value

    async def step_beside(self, node, old):
        self.beside = asyncio.create_task(self.added_step(node))
        return await old(node)

    async def value_before(self, node, old):
        await wf.uuid("added")
        return await old(node)

    async def sleep_before(self, node, old):
        await wf.sleep(node.seconds * 0.9)
        return await old(node)

    async def wait_before(self, node, old):
        await wf.wait_for("added")
        return await old(node)

    async def timeout_around(self, node, old):
        async with asyncio.timeout(LONGEST_MS / 10):
            return await old(node)

    async def other_duration(self, node, old):
        return await old(replace(node, seconds=node.seconds * 1.7))

    async def other_arguments(self, node, _old):
        return await self.world.step(node.kind, node.label, node.seconds, "other")

    async def other_order(self, node, old):
        return (await old(replace(node, children=node.children[::-1])))[::-1]

    async def removal(self, node, _old):
        return None if "sleep" in node.kind else node.label


class Deploying(Durable):
    """`past` has the decisions of the old code up to its last entry or suspension."""

    is_deployed = False
    deploy_before = None  # the number of an attempt
    past = None

    async def next_attempt(self):
        if self.attempts == self.deploy_before:
            self.is_deployed = True
            self.records_before = self.records()
            self.calls_before = self.calls.copy()
            app = SimpleNamespace(functions=self.app.functions, client=self)
            self.verdict = (await _check(app, SimpleNamespace(id="run", name=self.function.name))).verdict
        return await super().next_attempt()

    async def _definition(self, _id):
        return self.function.task()

    def note_progress(self):
        if not self.is_deployed:
            self.past = dict(self.interpreter.decisions)

    def records(self):
        return sum(entry.kind < entry.SIGNAL for entry in self.entries)


def check_change(seed):
    """Return the change, and what has become of the run."""
    rng = random.Random(seed)
    change = rng.choice(list(CHANGES))
    way = rng.choice(["replayed", "replayed", "handed over", "mixed"])

    def make_world():
        return Deploying(node, signals, cancel_at, faults(way, random.Random(seed)), None, Changing)

    while True:
        node = generate(rng)
        signals = signal_times(node, rng) | {"added": rng.randrange(1, 3 * LONGEST_MS) / 1000}
        cancel_at = rng.randrange(1, 2 * LONGEST_MS) / 1000 if rng.random() < 0.2 else 0
        targets = [part.label for part in node.walk() if part.kind in (CHANGES[change] or [part.kind])]
        unchanged = make_world()
        run_virtually(unchanged.outcome())
        if targets and unchanged.attempts > 1:
            break
    world = make_world()
    world.change = change
    world.changed_label = rng.choice(targets)
    world.is_patched = rng.random() < 0.3
    world.deploy_before = rng.randint(2, unchanged.attempts)
    name = "patched" if world.is_patched else change
    try:
        return name, check_outcome(world, run_virtually(world.outcome()))
    except Violation as violation:
        context = f"seed {seed}, {way}, {change} at {world.changed_label} after {world.records_before} records"
        raise Violation(f"{name}, {violation}\n{context}:\n{described(node, world)}") from None


def check_outcome(world, outcome):
    is_stopped = "went astray" in str(outcome)
    if twice := [label for label, times in world.commits.items() if times > 1]:
        raise Violation(f"committed twice: {twice}")
    if is_stopped and world.is_patched:
        raise Violation(f"stopped: {outcome}")
    if world.verdict != ("astray" if is_stopped else "ok"):
        raise Violation(f"wrong verdict: {world.verdict}, but the outcome is {outcome}")
    if is_stopped:
        if (world.records(), world.calls) != (world.records_before, world.calls_before):
            raise Violation("an effect before the stop")
        return "stopped"
    decisions = world.interpreter.decisions
    past = world.past or {}
    changed = {
        label: (old, decisions.get(label))
        for label, old in past.items()
        if decisions.get(label) != old
        and (label in decisions or not old.startswith("Cancelled"))  # a node may be cancelled before it begins
    }
    if not changed:
        return "went on"
    raise Violation(f"another past: {changed}")

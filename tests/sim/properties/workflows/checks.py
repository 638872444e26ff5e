"""Runs the program of one seed in each way, and raises `Violation` if a property does not hold."""

import asyncio
import gc
import logging
import random
from contextlib import contextmanager
from unittest.mock import patch

from kvstore.tasks import workflows as wf
from tests.sim.properties.workflows.programs import LONGEST_MS, Interpreter, Node, generate
from tests.sim.properties.workflows.worlds import Durable, Kind, Plain, PlainTask, Violation, run_virtually

WAYS = ("replayed", "cached", "crashed", "handed over", "mixed")
# A crash ends an interrupted step at the very time of another event, so the two may have either order.
HEAD_STARTS = (0, 2e-3, -2e-3)
SOURCES = ("clock chooses a step", "clock chooses arguments", "random argument", "order of a set", "item of a set")


@contextmanager
def quiet_engine():
    """The stand-in for the cluster tells the engine of new entries, so that virtual days need no polls."""
    logging.disable()
    try:
        with patch("kvstore.tasks.workflows.run.POLL_SECONDS", 1e9):
            yield
    finally:
        gc.collect()  # a failed task that nobody has awaited is logged when it is freed
        logging.disable(logging.NOTSET)


@contextmanager
def cache_for(way):
    if way not in ("cached", "mixed"):
        yield None
        return
    with patch("kvstore.tasks.workflows.cache.ENTRIES_MIN", 1):
        yield wf.cache.RunCache()


def faults(way, rng):
    """Return the function that says whether to inject a fault at a point. It does so at most once for each."""
    seen = set()
    kinds = {"crashed": ("before", "after"), "handed over": ("stop",)}.get(way, ())

    def fault(point):
        is_new = point not in seen
        seen.add(point)
        return is_new and (point[0] in kinds or (way == "mixed" and rng.random() < 0.2))

    return fault


def signal_times(node, rng):
    return {one.label: rng.randrange(1, 3 * LONGEST_MS) / 1000 for one in node.walk() if one.kind == "signal"}


def check(seed, ways=WAYS):
    """Returns the journal of the first way."""
    rng = random.Random(seed)
    node = generate(rng)
    signals = signal_times(node, rng)
    cancel_at = rng.randrange(1, 2 * LONGEST_MS) / 1000 * (rng.random() < 0.7)
    journals = []
    for way in ways:
        with cache_for(way) as cache:
            world = Durable(node, signals, cancel_at, faults(way, rng), cache)
            try:
                check_run(world, node, run_virtually(world.outcome()))
            except Violation as violation:
                context = f"seed {seed}, {way}, cancelled at {cancel_at}"
                raise Violation(f"{violation}\n{context}:\n{described(node, world)}") from None
        journals.append(world.entries)
    return journals[0]


def described(node, world):
    lines = [str(node)]
    for entry in world.entries:
        kind = entry.Kind.Name(entry.kind)
        lines.append(f"{entry.number} {entry.time_ms} {kind} {entry.name} {entry.data[:30]} {entry.numbers}")
    return "\n".join(lines)


def check_run(world, node, outcome):
    if twice := [label for label, times in world.commits.items() if times > 1]:
        raise Violation(f"committed twice: {twice}")
    if twice := [label for label, times in world.calls.items() if times > 1 + world.excused[label]]:
        raise Violation(f"repeated without a crash: {twice}")
    if world.problems:
        raise Violation(world.problems[0])
    check_outcome(world, node, outcome)


def check_outcome(world, node, outcome):
    """The function and each of its nodes end as they do in a plain task that is cancelled at the same time."""

    async def plain(head_start):
        program = Interpreter(Plain(step_ends(world, head_start), world.signals))
        program.compensated = world.interpreter.compensated
        loop = asyncio.get_running_loop()
        loop.set_task_factory(lambda _, coroutine, **options: PlainTask(coroutine, loop=loop, **options))
        task = asyncio.create_task(program.main(node))
        if world.cancel_at:
            loop.call_at(world.cancel_at, task.cancel)
        await asyncio.wait([task])
        program.is_cancellation = lambda _: True  # a remaining task must not swallow the cancellation of a closing loop
        return "cancelled" if task.cancelled() else task.result(), program.final

    durable = outcome, world.interpreter.final
    if all(durable != run_virtually(plain(head_start)) for head_start in HEAD_STARTS):
        raise Violation(f"other outcome: {durable}, but plain asyncio gives {run_virtually(plain(0))}")


def step_ends(world, head_start):
    return {label: (end - head_start * is_cut, is_cut) for label, (end, is_cut) in world.ends.items()}


def check_resume(seed):
    """Unchanged code must not go astray when a cancelled run is resumed, or a completed one is rerun from a step."""
    rng = random.Random(seed)
    node = generate(rng)
    cancel_at = rng.randrange(1, 2 * LONGEST_MS) / 1000
    world = Durable(node, signal_times(node, rng), cancel_at, faults("replayed", rng))

    async def twice():
        is_cancelled = await world.outcome() == "cancelled"
        firsts = {entry.key: entry for entry in reversed(world.entries)}.values()
        steps = [entry.number for entry in firsts if entry.kind == Kind.STEP]
        is_rerun = steps and not is_cancelled
        world.append(Kind(kind=Kind.RESUME, numbers=[rng.choice(steps)] if is_rerun else []))
        world.cancel_at = 0
        return "rerun" if is_rerun else "resumed", await world.outcome()

    how, outcome = run_virtually(twice())
    if "went astray" in str(outcome):
        raise Violation(f"{how} in vain: {outcome}\nseed {seed}:\n{described(node, world)}")
    return how, "went on"


class Careless(Interpreter):
    """Has nodes that behave differently in each replay."""

    async def planted(self, node):
        source = SOURCES[int(node.seconds)]
        replay = self.world.starts
        step = self.world.step
        items = [f"{node.label}s{at}" for at in range(3)]
        turn = self.world.attempts % 3  # each process has its own order for a set of strings
        items = items[turn:] + items[:turn]
        if source == "clock chooses a step":
            value = await step(f"path{replay % 2}", node.label, 9)
        elif source == "order of a set":
            value = [await step("step", item, 9) for item in items]
        else:
            value = await step("step", node.label, 9, items[0] if source == "item of a set" else replay)
        await asyncio.sleep(99)
        return value


def check_careless(seed):
    """Plant non-determinism in a program. Return its source, and how the run has ended."""
    rng = random.Random(seed)
    source = seed % len(SOURCES)

    def planted(node, label):
        if node.label == label:
            return Node("planted", label, source)
        return Node(node.kind, node.label, node.seconds, tuple(planted(child, label) for child in node.children))

    while True:
        node = generate(rng)
        node = planted(node, rng.choice([one.label for one in node.walk() if not one.children]))
        world = Durable(
            node,
            signal_times(node, rng),
            0,
            faults(rng.choice(["replayed", "handed over"]), rng),
            None,
            Careless,
        )
        outcome = run_virtually(world.outcome())
        label = next(one.label for one in node.walk() if one.kind == "planted")
        if any(one.startswith(label) for one in world.calls):
            break
    is_stopped = isinstance(outcome, str) and "went astray" in outcome
    if max(world.calls.values()) > 1 and not is_stopped:
        raise Violation(f"repeated in silence: {world.calls}\nseed {seed}, {SOURCES[source]}:\n{node}")
    return SOURCES[source], "stopped after a repeat" if max(
        world.calls.values()
    ) > 1 else "stopped" if is_stopped else "unharmed"

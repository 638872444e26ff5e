"""Runs generated programs in lenient mode. upgrades.py calls this in a process that has the code of release 0.7."""

import pickle
import random
import sys
from collections import Counter
from dataclasses import dataclass

from kvstore.tasks import TaskCancelled
from kvstore.tasks.attempt.outcome import leaves
from tests.sim.properties.workflows.changes import CHANGES, Changing
from tests.sim.properties.workflows.checks import faults, quiet_engine, signal_times
from tests.sim.properties.workflows.programs import LONGEST_MS, Node, generate
from tests.sim.properties.workflows.worlds import Durable, run_virtually


@dataclass
class Program:
    node: Node
    signals: dict[str, float]
    cancel_at: float
    change: str = ""  # the change of an earlier deploy, if there was one
    changed_label: str = ""
    is_patched: bool = False


@dataclass
class Recording:
    """A run before one of its attempts, and how the lenient code has ended it from there."""

    program: Program
    seconds: float
    entries: list[bytes]
    seen: int
    commits: Counter
    ends: dict
    past: dict  # how the nodes had ended at the run's last entry or suspension
    outcome: object = None
    final_commits: Counter | None = None


class ProgramWorld(Durable):
    """Runs a `Program` with the interpreter `Changing`, or a subclass."""

    is_deployed = False

    def __init__(self, program, fault, interpreter):
        super().__init__(program.node, program.signals, program.cancel_at, fault, None, interpreter)
        self.program = program
        self.change = program.change
        self.changed_label = program.changed_label
        self.is_patched = program.is_patched


class Lenient(Changing):
    compensated = Exception

    def is_cancellation(self, error):
        return any(isinstance(leaf, TaskCancelled) for leaf in leaves(error))


class Recorder(ProgramWorld):
    """Takes a `Recording` before each attempt that follows the deploy."""

    def __init__(self, program, fault, deploy_before, calm_from=None):
        super().__init__(program, fault, Lenient)
        self.deploy_before = deploy_before
        self.calm_from = calm_from  # the attempt from which on no fault is injected
        self.past = {}
        self.recordings = {}

    def note_progress(self):
        self.past = dict(self.interpreter.decisions)

    async def next_attempt(self):
        if self.attempts == self.calm_from:
            self.fault = lambda _: False
        if self.attempts > self.deploy_before and any(entry.key for entry in self.entries):
            entries = [entry.SerializeToString() for entry in self.entries]
            self.recordings[self.attempts] = Recording(
                self.program, self.clock(), entries, self.seen, +self.commits, dict(self.ends), self.past
            )
        self.is_deployed = self.attempts >= self.deploy_before
        return await super().next_attempt()


def draw_program(rng):
    node = generate(rng)
    signals = signal_times(node, rng) | {"added": rng.randrange(1, 3 * LONGEST_MS) / 1000}
    program = Program(node, signals, rng.randrange(1, 2 * LONGEST_MS) / 1000 if rng.random() < 0.4 else 0)
    change = rng.choice(list(CHANGES))
    targets = [part.label for part in node.walk() if part.kind in (CHANGES[change] or [part.kind])]
    if targets and rng.random() < 0.35:
        program.change, program.changed_label, program.is_patched = change, rng.choice(targets), rng.random() < 0.3
    return program


def record(seed):
    rng = random.Random(seed)
    way = rng.choice(["replayed", "handed over", "mixed"])
    while True:
        program = draw_program(rng)
        deploy_before = rng.randint(2, 6) if program.change else 1
        trial = Recorder(program, faults(way, random.Random(seed)), deploy_before)
        if "went astray" not in str(run_virtually(trial.outcome())) and trial.recordings:
            break

    attempt = rng.choice(list(trial.recordings))
    world = Recorder(program, faults(way, random.Random(seed)), deploy_before, calm_from=attempt)
    outcome = run_virtually(world.outcome())
    recording = world.recordings[attempt]
    recording.outcome = outcome
    recording.final_commits = +world.commits
    return recording


def print_recordings(first, count):
    """Write the pickled recordings of these seeds to standard output."""
    with quiet_engine():
        pickle.dump([record(seed) for seed in range(first, first + count)], sys.stdout.buffer)

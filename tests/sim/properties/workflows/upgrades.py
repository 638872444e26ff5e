"""`python -m tests.sim.properties.workflows.upgrades FIRST COUNT`: resumes runs that release 0.7 has left in lenient
mode.

Each run is resumed twice: with sagas that catch only `Exception`, as they did, and with sagas that catch a cancellation
too. Its end is compared with the one that the lenient code has given it. No step may commit twice, a run that stops
must have had no effect, `kvstore replay` must have said so, and each other end must have one of the known reasons.
"""

import asyncio
import gc
import pickle
import subprocess
import sys
from collections import Counter
from types import SimpleNamespace

from kvstore.tasks.workflows.check import _check
from tests.sim.properties.workflows import lenient_recorder
from tests.sim.properties.workflows.changes import Changing
from tests.sim.properties.workflows.checks import check_outcome, described, quiet_engine
from tests.sim.properties.workflows.worlds import Kind, Violation, run_virtually, sleep_until
from tests.support.builds import ROOT, build_of, commit_of
from tests.support.cluster import clean_environment

RELEASE = "0cc62a4f"


class Narrow(Changing):
    compensated = Exception


HANDLERS = {"same source": Narrow, "wider handlers": Changing}


def recordings(first, count):
    path = f"{build_of(commit_of(RELEASE))}:{ROOT}"
    program = f"from {lenient_recorder.__name__} import print_recordings; print_recordings({first}, {count})"
    command = [sys.executable, "-P", "-c", program]
    return pickle.loads(subprocess.check_output(command, env=clean_environment() | {"PYTHONPATH": path}))


class Resumed(lenient_recorder.ProgramWorld):
    is_deployed = True

    def __init__(self, recording, interpreter):
        super().__init__(recording.program, lambda _: False, interpreter)
        self.recording = recording
        self.entries = [Kind.FromString(entry) for entry in recording.entries]
        self.last = {entry.key: entry.number for entry in self.entries if entry.kind < Kind.SIGNAL}
        self.seen = recording.seen
        self.commits = recording.commits.copy()
        self.ends = dict(recording.ends)

    async def _definition(self, _id):
        return self.function.task()

    async def resume(self):
        """Return the verdict of `kvstore replay`, and then the run's outcome."""
        await self.catch_up()
        app = SimpleNamespace(functions=self.app.functions, client=self)
        verdict = (await _check(app, SimpleNamespace(id="run", name=self.function.name))).verdict
        outcome = await self.outcome()
        self.signals, self.cancel_at = self.program.signals, self.program.cancel_at
        return verdict, outcome

    async def catch_up(self):
        """Go to the time of the recording, and leave only the events that are still to come."""
        await sleep_until(self.recording.seconds)
        self.loop = asyncio.get_running_loop()
        arrived = {entry.name for entry in self.entries if entry.kind == Kind.SIGNAL}
        self.signals = {name: at for name, at in self.signals.items() if name not in arrived}
        if any(entry.kind == Kind.CANCEL for entry in self.entries):
            self.cancel_at = 0


def situation(recording):
    kinds = [Kind.FromString(entry).kind for entry in recording.entries]
    if Kind.CANCEL in kinds and any(kind < Kind.SIGNAL for kind in kinds[kinds.index(Kind.CANCEL) :]):
        return "being cancelled"
    if recording.program.change:
        return "guarded change" if recording.program.is_patched else "unguarded change"
    return "unchanged"


def check_resumed(recording, interpreter):
    """Return what has become of the run."""
    world = Resumed(recording, interpreter)
    verdict, outcome = run_virtually(world.resume())
    try:
        return _judge(recording, world, verdict, outcome)
    except Violation as violation:
        context = f"{recording.program}\nresumed after entry {len(recording.entries)}, in place of {recording.outcome}"
        raise Violation(f"{violation}\n{context}:\n{described(recording.program.node, world)}") from None


def _judge(recording, world, verdict, outcome):
    if twice := [label for label, times in world.commits.items() if times > 1]:
        raise Violation(f"committed twice: {twice}")
    is_stopped = "went astray" in str(outcome)
    if is_stopped != (verdict == "astray"):
        raise Violation(f"wrong verdict: {verdict}, but the outcome is {outcome}")
    if is_stopped:
        written = [entry for entry in world.entries[len(recording.entries) :] if entry.kind < Kind.SIGNAL]
        if written or world.calls:
            raise Violation(f"an effect before the stop: {written}")
        return "stops"
    if (outcome, +world.commits) == (recording.outcome, recording.final_commits):
        return "goes on"
    return f"ends differently, {_reason(recording, world, outcome)}"


def _reason(recording, world, outcome):
    """Return why the run has ended otherwise than under lenient code, which must be that its code says so."""
    if not recording.program.change:
        check_outcome(world, recording.program.node, outcome)  # it has ended as a plain asyncio task does
    decisions = world.interpreter.decisions
    ended = {label: end for label, end in recording.past.items() if not end.startswith("Cancelled")}
    changed = [label for label, end in ended.items() if decisions.get(label) != end]
    is_cancelled = any(entry.kind == Kind.CANCEL for entry in world.entries)
    if is_cancelled and not changed and situation(recording) != "being cancelled":
        return "as it is cancelled later, by asyncio's rules"

    has_compensated_more = any(label.endswith("u") for label in world.calls.keys() - recording.final_commits.keys())
    if has_compensated_more and not isinstance(world.interpreter, Narrow):
        return "as a saga compensates for a timeout or a lost race"
    if changed:
        raise Violation(f"another past: {changed}")

    changed_label = recording.program.changed_label
    is_unrecorded = not any(label.startswith(changed_label) for label in recording.commits)
    if changed_label and is_unrecorded and not is_cancelled:
        return "as a changed call without a record counts as not reached"
    raise Violation(f"another end: {outcome}")


def main():
    first, count = map(int, sys.argv[1:3])
    counts = Counter()
    examples = {}
    recorded = recordings(first, count)
    gc.freeze()  # the programs leave much garbage, and each collection would visit all modules
    with quiet_engine():
        for seed, recording in enumerate(recorded, start=first):
            for handlers, interpreter in HANDLERS.items():
                try:
                    end = check_resumed(recording, interpreter)
                except Violation as violation:
                    end = f"VIOLATION {str(violation).partition(':')[0]}"
                    print(f"seed {seed}, {handlers}: {violation if count == 1 else end}")
                row = f"{handlers}; {situation(recording)}: {end}"
                counts[row] += 1
                examples.setdefault(row, seed)
    for row in sorted(counts):
        print(f"{counts[row]:5} {row} (seed {examples[row]})")
    sys.exit(any("VIOLATION" in row for row in counts))


if __name__ == "__main__":
    main()

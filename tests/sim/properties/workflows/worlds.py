"""Runs a program as a workflow, on a stand-in for the cluster that has no latency, or with plain asyncio."""

import asyncio
import inspect
import json
import selectors
from collections import Counter
from contextlib import suppress
from contextvars import ContextVar
from copy import copy
from itertools import count
from math import inf

from kvstore.client.errors import StaleAttempt
from kvstore.pb import tasks_pb2 as pb
from kvstore.tasks import App, Attempt, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.attempt import call as attempt_call
from kvstore.tasks.attempt.outcome import Success
from kvstore.tasks.workflows.run import current_run
from tests.sim.properties.workflows.programs import Broken, Interpreter

# upgrades.py also runs this module with release 0.7, which has another name for the class.
FunctionCall = getattr(attempt_call, "FunctionCall", None) or attempt_call.Call

Kind = pb.JournalEntry
HORIZON_SECONDS = 10**8  # a program that is still running then hangs
ATTEMPTS_MAX = 5000
GAP_SECONDS = 1e-5  # plain asyncio ends interrupted steps this far apart, in the order of their entries
_step = ContextVar("step")  # the label and the duration, which are no arguments of equal steps


class Violation(AssertionError):
    pass


class VirtualLoop(asyncio.SelectorEventLoop):
    """Jumps to its next timer."""

    def __init__(self):
        self.now = 1.0
        super().__init__(selector := selectors.SelectSelector())
        selector.select = self._jump
        self._clock_resolution = 1e-6

    def time(self):
        return self.now

    def _jump(self, seconds):
        self.now += HORIZON_SECONDS if seconds is None else seconds
        return []


def run_virtually(coroutine):
    async def limited():
        async with asyncio.timeout(HORIZON_SECONDS):
            return await coroutine

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.get_loop().set_exception_handler(lambda *_: None)
        try:
            return runner.run(limited())
        except TimeoutError:
            raise Violation("hang: the run holds its worker for ever") from None


async def sleep_until(seconds):
    await asyncio.sleep(min(seconds - asyncio.get_running_loop().time(), 2 * HORIZON_SECONDS))


class PlainTask(asyncio.Task):
    """Differs from asyncio in one rule, as workflows do: a `TaskGroup` that fails does not cancel its parent again."""

    def cancelling(self):
        return 0 if inspect.currentframe().f_back.f_globals is vars(asyncio.taskgroups) else super().cancelling()


class Plain:
    """Plain asyncio. `ends` has the time at which each step ends, and whether that is the end of its interruption."""

    def __init__(self, ends, signals):
        self.ends = ends
        self.signals = signals

    async def step(self, kind, label, _seconds, *_):
        end, is_interrupted = self.ends.get(label, (inf, False))
        try:
            await sleep_until(inf if is_interrupted else end)
        except asyncio.CancelledError:
            while is_interrupted and asyncio.get_running_loop().time() < end - GAP_SECONDS / 2:
                with suppress(asyncio.CancelledError):
                    await sleep_until(end)
            raise
        if kind == "fail":
            raise Broken
        return label

    sleep = staticmethod(asyncio.sleep)

    async def wait_for(self, name):
        await sleep_until(self.signals[name])
        await asyncio.sleep(3e-6 + self.signals[name] / 1e9)  # even a signal that is there takes a moment, in its order
        return name

    async def with_timeout(self, coroutine, seconds):
        return await asyncio.wait_for(coroutine, seconds)

    def as_completed(self, coroutines, timeout):
        """Start them in their order, which is one of those that a set may have."""
        return asyncio.as_completed(list(map(asyncio.ensure_future, coroutines)), timeout=timeout)


class Durable:
    """The operations of a workflow, its steps, and the cluster. `fault(point)` says whether to inject one there."""

    def __init__(self, node, signals, cancel_at, fault, cache=None, interpreter=Interpreter):
        self.seen = 0  # of the last suspension
        self.signals = signals
        self.cancel_at = cancel_at
        self.fault = fault
        self.cache = cache
        self.client = self.tasks = self
        self.entries = []
        self.last = {}
        self.token = 0
        self.is_stopping = False
        self.calls = Counter()
        self.commits = Counter()
        self.excused = Counter()
        self.in_progress = Counter()
        self.ends = {}
        self.problems = []
        self.run = self.attempt = None
        self.notified = asyncio.Event()
        self.numbers = count(1)
        self.starts = 0
        self.unread = 0

        async def main():
            self.starts += 1
            run = current_run()
            program = interpreter(self)
            program.is_closed = lambda: run.is_closed
            if not run.journal.store.is_dry:
                self.run = run
                self.interpreter = program
            try:
                return await program.main(node)
            finally:
                if not (run.is_closed or run.journal.store.is_dry):  # a run from the cache is not the latest
                    self.interpreter = program

        self.app = App()
        self.function = self.app.workflow(main)

    # Operations

    async def step(self, kind, label, seconds, *arguments):
        _step.set((label, seconds))
        step = wf.step.using(name=kind)
        return await (step(self.draw) if kind == "draw" else step(self.work, kind, label, *arguments))

    sleep = staticmethod(wf.sleep)
    wait_for = staticmethod(wf.wait_for)

    def with_timeout(self, coroutine, seconds):
        return asyncio.wait_for(coroutine, seconds)

    def as_completed(self, coroutines, timeout):
        return asyncio.as_completed(coroutines, timeout=timeout)

    # Steps

    async def draw(self) -> int:
        await self.work("draw", _step.get()[0])
        return next(self.numbers)

    async def work(self, kind, label, *_) -> str:
        token = current().token
        seconds = _step.get()[1]
        if token != self.token:
            await asyncio.Event().wait()  # its worker has crashed
        if kind == "flaky" and current().number == 1:
            raise OSError
        if kind == "undo" and (early := [one for one in +self.in_progress if one.endswith("!")]):
            self.problems.append(f"overtaken: {label} has started before the end of {early}")
        self.calls[label] += 1
        self.in_progress[label] += 1
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            if token == self.token:
                self.in_progress[f"{label}!"] += 1
                await asyncio.sleep(seconds / 7)
                self.in_progress[f"{label}!"] -= 1
            raise
        finally:
            self.in_progress[label] -= token == self.token
        if kind == "fail":
            raise Broken
        return label

    # The cluster

    def clock(self):
        return self.loop.time()

    def append(self, entry):
        self.entries.append(stored := copy(entry))
        stored.number, stored.time_ms = len(self.entries), int(1000 * self.clock())
        return stored

    async def _journal_page(self, _id, after):
        return pb.TaskJournalResponse(entries=self.entries[after:], now_ms=int(1000 * self.clock()), seen=self.seen)

    async def _append_entry(self, request):
        entry = request.checkpoint.entry
        label = _step.get([""])[0]
        self.may_crash(request.token, ("before", entry.key, entry.kind))
        if self.last.get(entry.key, 0) != request.checkpoint.after:
            return pb.TaskCompleteResponse(completed=True, repeated=True)
        stored = self.append(entry)
        self.last[entry.key] = stored.number
        if entry.kind != Kind.CANCELLING:
            self.note_progress()
        if entry.kind == Kind.STEP or entry.state:
            self.commits[label] += entry.kind == Kind.STEP
            self.ends[label] = self.clock() + GAP_SECONDS * bool(entry.state) * stored.number, bool(entry.state)
            self.is_stopping |= self.fault(("stop", entry.key))
        self.may_crash(request.token, ("after", entry.key, entry.kind))
        return pb.TaskCompleteResponse(completed=True, number=stored.number, time_ms=stored.time_ms)

    def note_progress(self):
        """Called when the cluster learns how far the function has come."""

    def may_crash(self, token, point):
        if token == self.token and self.fault(point):
            self.token += 1
            self.excused |= Counter({one: calls for one, calls in self.calls.items() if not self.commits[one]})
            self.in_progress.clear()
        if token != self.token:
            raise StaleAttempt("the worker has crashed")

    async def notify(self, seconds, entry):
        await sleep_until(seconds)
        self.append(entry)
        self.notified.set()
        if self.attempt is not None and self.run is not None:  # in place of the engine's polls
            await self.run.journal.refresh()

    async def outcome(self):
        """Run attempts until the run has finished, and return its result, or "cancelled"."""
        self.loop = asyncio.get_running_loop()
        events = [
            (at, Kind(kind=Kind.SIGNAL, name=name, data=json.dumps(name).encode())) for name, at in self.signals.items()
        ]
        events += [(self.cancel_at, Kind(kind=Kind.CANCEL))] if self.cancel_at else []
        senders = [asyncio.create_task(self.notify(*event)) for event in events]
        try:
            for self.attempts in range(1, ATTEMPTS_MAX):
                if (outcome := await self.next_attempt()) is not None:
                    return outcome
            raise Violation("hang: the run makes no progress")
        finally:
            for sender in senders:
                sender.cancel()
            if self.cache is not None:
                await self.cache.close()

    async def next_attempt(self):
        self.token = self.token + 1
        self.is_stopping = False
        attempt = self.attempt = Attempt("run", 1, lambda _: None, token=self.token, app=self)
        attempt._is_stopping = lambda: self.is_stopping
        attempt._run_cache = None if self.fault(("other worker", self.token)) else self.cache
        outcome = await asyncio.create_task(FunctionCall(self.app, self.function, attempt, b"", ()).run_async())
        self.attempt = None
        if attempt.token != self.token:
            return None
        if isinstance(outcome, Success):
            return json.loads(outcome.result)
        if outcome.suspension is None:
            return "cancelled" if outcome.is_cancelled else f"failed: {outcome.error}"
        self.seen = max(self.seen, outcome.suspension.seen)
        if not self.is_stopping:
            self.note_progress()
        if outcome.suspension.seen == len(self.entries):
            self.notified.clear()
            with suppress(TimeoutError):
                until = outcome.suspension.until_ms
                async with asyncio.timeout_at(until / 1000 + 1e-4 if until else None):
                    await self.notified.wait()
        return None

"""The app that the workers of the workflows workload run.

Each execution of a step draws a random amount, adds it to the step's own key, and returns it. So the key's version
counts the commits, and its value tells which execution has committed. The execution also appends a line to a file.
That is its outside effect, which survives the worker's death.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

from kvstore.tasks import App, Worker, current, workflows
from kvstore.tasks.workflows import Cancelled, sync
from tests.support.consistency.history import CALL_SECONDS

PREFIX = "~run/"  # outside the key range that check_revisions compares with the calls
QUEUE = "runs"
SIGNAL = "item"
LAST_SIGNAL = 2  # a run's signals have one name, and the values from 0 to this one
CHILD = "-child"  # follows the parent's id in the id of its child
UNDO = "undo"  # the name of the compensation step
EXECUTIONS = "executions.log"  # each line has a step's key, its idempotency key, and its amount (0 if it raised)
CONCURRENCY = 80
TTL_SECONDS = 2
SLEEP_SECONDS = 0.2
SLOW_SECONDS = 0.1
RETRIED = {"retries": 2, "backoff": 0.05}

Outcome = dict[str, Any]  # what a run has seen: the results of its steps and of its child, and its signals

app = App(timeout=CALL_SECONDS, task_defaults={"queue": QUEUE, "retries": math.inf, "backoff": 0.1, "backoff_max": 1})


class Shape(NamedTuple):
    """What a run does besides its ten steps. The divisors are coprime, so all combinations occur."""

    sleeps: bool
    has_signals: bool
    has_child: bool
    is_sync: bool
    is_parallel: bool
    is_cancelled: bool
    failures: int  # how many tries of one of its steps raise

    @staticmethod
    def of(number: int) -> Shape:
        return Shape(
            sleeps=number % 2 == 0,
            has_signals=number % 3 == 0,
            has_child=number % 5 == 0,
            is_sync=number % 7 == 0,
            is_parallel=number % 11 < 3,
            is_cancelled=number % 13 == 0,
            failures=2 if number % 17 == 0 else 0,
        )


def held_path(folder: Path, pid: int) -> Path:
    """Return the file in which a worker keeps the number of runs that it is executing."""
    return folder / f"worker-{pid}.held"


class Traces:
    """The files in which this process tells what it does. Each write is one system call, so a kill cannot tear it."""

    def open(self, folder: Path) -> None:
        self._executions = os.open(folder / EXECUTIONS, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._held = os.open(held_path(folder, os.getpid()), os.O_WRONLY | os.O_CREAT)
        self._runs: list[None] = []  # unlike a number, a list can be changed by several threads

    def execution(self, key: str, amount: int) -> None:
        os.write(self._executions, f"{key} {current().idempotency_key} {amount}\n".encode())

    @contextmanager
    def holding(self) -> Iterator[None]:
        self._runs.append(None)
        os.pwrite(self._held, b"%8d" % len(self._runs), 0)
        try:
            yield
        finally:
            self._runs.pop()
            os.pwrite(self._held, b"%8d" % len(self._runs), 0)


traces = Traces()


def work(folder: Path, endpoints: list[str]) -> None:
    """The main function of a worker process."""
    traces.open(folder)
    app.endpoints = endpoints
    uvloop.run(Worker(app, concurrency=CONCURRENCY, ttl=TTL_SECONDS).run())


# Steps


def add(name: str, failures: int = 0) -> int:
    key = f"{current().id}/{name}"
    amount = random.randrange(1, 10**9)
    current().increment(PREFIX + key, amount)
    fails = current().number <= failures
    traces.execution(key, 0 if fails else amount)
    if fails:
        raise ConnectionError("this try is meant to fail")
    return amount


async def add_async(name: str, failures: int = 0) -> int:
    amount = add(name, failures)
    if name == "5":  # widens the gap between the outside effect and the commit, so that faults fall into it
        await asyncio.sleep(SLOW_SECONDS)
    return amount


async def undo(outcome: Outcome) -> None:
    """Compensate, by storing what the run believes that it has done."""
    key = f"{current().id}/{UNDO}"
    current().put(PREFIX + key, json.dumps(outcome))
    traces.execution(key, 1)


# Workflows. `run_async` and `run_sync` do the same.


@app.workflow(name="child")
async def run_child(is_endless: bool) -> Outcome:
    outcome: Outcome = {"steps": {}, "signals": []}
    with traces.holding():
        try:
            outcome["steps"]["0"] = await workflows.step(add_async, "0")
            if is_endless:
                await workflows.wait_for("never")
        except Cancelled:
            await workflows.step(undo, outcome)
            raise
    return outcome


@app.workflow(name="async")
async def run_async(number: int) -> Outcome:
    shape = Shape.of(number)
    outcome = {"steps": {}, "signals": []}

    async def steps(names: str, failures: int = 0) -> None:
        for name in names:
            outcome["steps"][name] = await workflows.step.using(**RETRIED)(add_async, name, failures)

    with traces.holding():
        try:
            await steps("01")
            if shape.sleeps:
                await workflows.sleep(SLEEP_SECONDS)
            await steps("2", shape.failures)
            await (asyncio.gather(*map(steps, "345")) if shape.is_parallel else steps("345"))
            while shape.has_signals and LAST_SIGNAL not in outcome["signals"]:
                outcome["signals"].append(await workflows.wait_for(SIGNAL))
            await steps("6")
            if shape.has_child:
                child = await workflows.child(run_child.using(id=f"{number}{CHILD}"), shape.is_cancelled)
            await steps("78")
            if shape.has_child:
                outcome["child"] = await child.result()
            await steps("9")
            if shape.has_signals:
                with suppress(TimeoutError):  # no further signal is sent, so this receives only a duplicate
                    outcome["signals"].append(await workflows.wait_for(SIGNAL, timeout=0))
            if shape.is_cancelled:
                await workflows.wait_for("never")
        except Cancelled:
            await workflows.sleep(SLEEP_SECONDS)
            await workflows.step(undo, outcome)
            raise
    return outcome


@app.workflow(name="sync")
def run_sync(number: int) -> Outcome:
    shape = Shape.of(number)
    outcome = {"steps": {}, "signals": []}

    def steps(names: str, failures: int = 0) -> None:
        for name in names:
            outcome["steps"][name] = sync.step.using(**RETRIED)(add, name, failures)

    with traces.holding():
        try:
            steps("01")
            if shape.sleeps:
                sync.sleep(SLEEP_SECONDS)
            steps("2", shape.failures)
            if shape.is_parallel:
                sync.gather(*[partial(steps, name) for name in "345"])
            else:
                steps("345")
            while shape.has_signals and LAST_SIGNAL not in outcome["signals"]:
                outcome["signals"].append(sync.wait_for(SIGNAL))
            steps("6")
            if shape.has_child:
                child = sync.child(run_child.using(id=f"{number}{CHILD}"), shape.is_cancelled)
            steps("78")
            if shape.has_child:
                outcome["child"] = child.result()
            steps("9")
            if shape.has_signals:
                with suppress(TimeoutError):
                    outcome["signals"].append(sync.wait_for(SIGNAL, timeout=0))
            if shape.is_cancelled:
                sync.wait_for("never")
        except Cancelled:
            sync.sleep(SLEEP_SECONDS)
            sync.step(undo, outcome)
            raise
    return outcome

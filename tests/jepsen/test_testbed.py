"""Tests that the testbed's faults take effect, and that whatever goes wrong in a program fails the run."""

import asyncio
import io
import json
import logging
import socket
from contextlib import closing

import pytest

from kvstore.tasks import Worker
from tests.jepsen import testbed
from tests.jepsen.checkers.programs import CHECKS_MIN, check_programs
from tests.jepsen.loop import Process, ProcessLoop
from tests.jepsen.record import Writer
from tests.support.workloads.base import Workload


def complaints_about(program, checks=CHECKS_MIN):
    """Run a workload that supervises `program` until that has ended. No program here connects to a member."""

    class Toy(Workload):
        name = "toy"
        expected_errors = ("planned",)

        async def run(self):
            ended = asyncio.Event()

            async def work():
                try:
                    await program(self)
                finally:
                    ended.set()

            self.testbed.supervise("worker", work)
            await ended.wait()

        async def check(self):
            for _ in range(checks):
                self.expect(True, "")

    file = io.StringIO()
    with closing(ProcessLoop()) as loop:
        real = testbed.RealTestbed(1, ["unix:unused"], [], Writer(file))
        loop.run_until_complete(real.run([Toy], lambda: asyncio.sleep(0)))
    return "\n".join(check_programs(["toy"], list(map(json.loads, file.getvalue().splitlines()))))


async def log_planned_error(_):
    logging.getLogger(__name__).error("planned")


async def log_other_error(_):
    logging.getLogger(__name__).error("surprise")


async def crash(_):
    raise KeyError("planned")


async def crash_in_background(_):
    await asyncio.wait([asyncio.create_task(crash(None))])


async def complain(workload):
    workload.expect(False, "a task is lost")


def test_crashing_worker_fails_the_run(monkeypatch):
    monkeypatch.setattr(Worker, "_run_session", crash)
    assert complaints_about(lambda toy: Worker(toy.app(), ["toy"]).run()).startswith("worker: raised KeyError")


@pytest.mark.parametrize(
    ("program", "why"),
    [
        (log_other_error, "worker: logged an error: surprise"),
        (crash_in_background, "KeyError"),
        (complain, "worker: toy: a task is lost"),
    ],
)
def test_error_or_complaint_fails_the_run(program, why):
    assert why in complaints_about(program)


def test_workload_passes_only_if_it_has_worked_and_finished():
    assert not complaints_about(log_planned_error)
    assert "toy did too little" in complaints_about(log_planned_error, checks=1)
    assert check_programs(["toy"], []) == ["toy did not finish"]


def test_paused_program_runs_later_and_killed_program_never():
    events = []

    async def echo(sock):
        reader, writer = await asyncio.open_connection(sock=sock)
        try:
            while line := await reader.readline():
                events.append(line)
                writer.write(line)
        finally:
            events.append("finally")

    async def main():
        ours, theirs = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=ours)
        process = Process("echo")
        task = process.context.run(asyncio.create_task, echo(theirs))
        for line in (b"before its start\n", b"while it reads\n"):
            writer.write(line)
            await process.pause(0.01)
            assert line not in events
            assert await reader.readline() == line

        process.kill()
        task.cancel()
        assert await reader.read() == b""
        assert "finally" not in events
        task._log_destroy_pending = False
        writer.close()

    with closing(ProcessLoop()) as loop:
        loop.run_until_complete(main())

"""Temporal, for `bench.workflows`. A step is an activity, since local activities are not recorded one by one."""

import asyncio
import uuid
from datetime import timedelta
from typing import Final

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from bench.workflows import program

QUEUE: Final = "bench"
STEP_TIMEOUT: Final = timedelta(seconds=10)  # an activity must have a timeout, and there is no default


@activity.defn
async def add_one(number: int) -> int:
    return number + 1


@activity.defn
async def stall() -> None:
    program.say(program.STALLED)
    await asyncio.sleep(program.STALL_SECONDS)


@workflow.defn
class Counting:
    @workflow.run
    async def run(self, steps: int) -> int:
        number = 0
        for _ in range(steps):
            number = await workflow.execute_activity(add_one, number, start_to_close_timeout=STEP_TIMEOUT)
        return number


@workflow.defn
class Stalling:
    @workflow.run
    async def run(self) -> None:
        await workflow.execute_activity(add_one, 0, start_to_close_timeout=STEP_TIMEOUT)
        await workflow.execute_activity(stall, start_to_close_timeout=STEP_TIMEOUT)


async def worker() -> None:
    async with Worker(
        await Client.connect(program.target()),
        task_queue=QUEUE,
        workflows=[Counting, Stalling],
        activities=[add_one, stall],
        workflow_runner=UnsandboxedWorkflowRunner(),  # the sandbox imports this module again for each run
    ):
        program.say(program.READY)
        await asyncio.Event().wait()


async def caller() -> None:
    client = await Client.connect(program.target())

    async def run(steps: int) -> int:
        return await client.execute_workflow(Counting.run, steps, id=uuid.uuid4().hex, task_queue=QUEUE)

    async def start_stalling() -> None:
        await client.start_workflow(Stalling.run, id=uuid.uuid4().hex, task_queue=QUEUE)

    await program.obey(run, start_stalling=start_stalling)


if __name__ == "__main__":
    program.main(worker=worker, caller=caller)

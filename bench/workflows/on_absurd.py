"""Absurd, for `bench.workflows`. A client has one connection, so many runs at once use several clients."""

import asyncio
import itertools
from functools import partial
from typing import Any, Final

from absurd_sdk import AsyncAbsurd, AsyncTaskContext
from absurdctl import BUNDLED_SCHEMA_SQL
from psycopg import AsyncConnection

from bench.workflows import program

TUNED_FOR: Final = program.tuned_for()
# Frequent polls shorten a single run, but take CPU time from many runs.
CONNECTIONS, POLL_SECONDS = (5, 0.025) if TUNED_FOR > 1 else (1, 0.001)


async def add_one(number: int) -> int:
    return number + 1


async def stall() -> None:
    program.say(program.STALLED)
    await asyncio.sleep(program.STALL_SECONDS)


async def counting(steps: int, context: AsyncTaskContext) -> int:
    number = 0
    for _ in range(steps):
        number = await context.step("add_one", partial(add_one, number))
    return number


async def stalling(_: Any, context: AsyncTaskContext) -> None:
    await context.step("add_one", partial(add_one, 0))
    await context.step("stall", stall)


async def connect() -> AsyncAbsurd:
    client = AsyncAbsurd(await AsyncConnection.connect(program.target(), autocommit=True))
    client.register_task("counting")(counting)
    client.register_task("stalling")(stalling)
    return client


async def install() -> None:
    async with await AsyncConnection.connect(program.target(), autocommit=True) as connection:
        await connection.execute(BUNDLED_SCHEMA_SQL)
        await AsyncAbsurd(connection).create_queue()
    program.say(program.READY)


async def worker() -> None:
    tuned = {"concurrency": program.AT_ONCE_MAX // CONNECTIONS, "poll_interval": POLL_SECONDS}
    settings = [tuned] * CONNECTIONS if TUNED_FOR else [{}]
    workers = [(await connect()).start_worker(**one) for one in settings]
    program.say(program.READY)
    await asyncio.gather(*workers)


async def caller() -> None:
    clients = itertools.cycle([await connect() for _ in range(CONNECTIONS)])

    async def run(steps: int) -> int:
        client = next(clients)
        spawned = await client.spawn("counting", steps)
        while True:  # `await_task_result` waits 50 ms or more between polls, and cannot be configured
            await asyncio.sleep(POLL_SECONDS)
            found = await client.fetch_task_result(spawned["task_id"])
            if found.state not in ("pending", "running"):
                return found.result

    async def start_stalling() -> None:
        await next(clients).spawn("stalling", None)

    await program.obey(run, start_stalling=start_stalling)


if __name__ == "__main__":
    program.main(install=install, worker=worker, caller=caller)

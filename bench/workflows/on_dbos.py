"""DBOS, for `bench.workflows`. Its functions are ordinary ones, because it runs its database calls in threads."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dbos import DBOS, DBOSClient

from bench.workflows import program

QUEUE: Final = "bench"
TUNED_FOR: Final = program.tuned_for()
# By the number of runs at once. Frequent polls shorten a single run, but take CPU time from many runs.
POLL_SECONDS: Final = {1: 0.01, program.AT_ONCE_MAX: 0.05}
POLLING: Final = {"polling_interval_sec": POLL_SECONDS[TUNED_FOR]} if TUNED_FOR else {}


@DBOS.step()
def add_one(number: int) -> int:
    return number + 1


@DBOS.step()
def stall() -> None:
    program.say(program.STALLED)
    time.sleep(program.STALL_SECONDS)


@DBOS.workflow()
def counting(steps: int) -> int:
    number = 0
    for _ in range(steps):
        number = add_one(number)
    return number


@DBOS.workflow()
def stalling() -> None:
    add_one(0)
    stall()


def launch() -> None:
    pool = {"sys_db_pool_size": program.AT_ONCE_MAX} if TUNED_FOR else {}
    DBOS(
        config={
            "name": "bench",
            "system_database_url": program.target(),
            "log_level": "ERROR",
            "enable_otlp": False,
            **pool,
        }
    )
    DBOS.launch()


def in_threads(run: Callable[[int], int]) -> program.Run:
    threads = ThreadPoolExecutor(program.AT_ONCE_MAX)
    return lambda steps: asyncio.wrap_future(threads.submit(run, steps))


async def worker() -> None:
    await asyncio.to_thread(launch)
    await DBOS.register_queue_async(QUEUE, **POLLING)
    program.say(program.READY)
    await asyncio.Event().wait()


async def caller() -> None:
    client = DBOSClient(system_database_url=program.target(), system_database_pool_size=program.AT_ONCE_MAX)

    def run(steps: int) -> int:
        return client.enqueue({"queue_name": QUEUE, "workflow_name": "counting"}, steps).get_result(**POLLING)

    async def start_stalling() -> None:
        await client.enqueue_async({"queue_name": QUEUE, "workflow_name": "stalling"})

    await program.obey(in_threads(run), start_stalling=start_stalling)


async def in_process() -> None:
    """Call the workflow directly, which needs no queue, no worker and no polling."""
    await asyncio.to_thread(launch)
    await program.obey(in_threads(counting))


if __name__ == "__main__":
    program.main(worker=worker, caller=caller, in_process=in_process)

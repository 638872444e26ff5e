"""The workflow and its caller on DBOS. The functions are ordinary ones, because DBOS calls its database in threads."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import uvloop
from dbos import DBOS

from bench.workflows import program


@DBOS.step()
def add_one(number: int) -> int:
    return number + 1


@DBOS.workflow()
def counting(steps: int) -> int:
    number = 0
    for _ in range(steps):
        number = add_one(number)
    return number


def launch() -> None:
    DBOS(
        config={
            "name": "bench",
            "system_database_url": program.target(),
            "log_level": "ERROR",
            "enable_otlp": False,
            "sys_db_pool_size": program.AT_ONCE_MAX,
        }
    )
    DBOS.launch()


async def caller() -> None:
    await asyncio.to_thread(launch)
    threads = ThreadPoolExecutor(program.AT_ONCE_MAX)
    await program.obey(lambda steps: asyncio.wrap_future(threads.submit(counting, steps)))


if __name__ == "__main__":
    uvloop.run(caller())

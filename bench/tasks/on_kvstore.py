"""Our tasks, for `bench.tasks`: the app, and a program that submits them."""

import asyncio
import os
import sys

from bench.tasks import job
from kvstore.tasks import App

app = App(os.environ["BENCH_TARGET"])


@app.task
def note(sent: float) -> None:
    job.note(sent)


async def submit(producer: job.Producer) -> None:
    for now in producer.submit_times():
        await app.submit(note, now)


async def main() -> None:
    async with app:
        await app.client.status()  # connect before the timing starts
        while command := await asyncio.to_thread(sys.stdin.readline):
            producer = job.Producer(command)
            await asyncio.gather(*[submit(producer) for _ in range(producer.at_once)])
            producer.report()


if __name__ == "__main__":
    asyncio.run(main())

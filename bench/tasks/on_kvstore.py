"""Our tasks, for `bench.tasks`: the app, and a program that submits them."""

import asyncio
import os
import time

from bench.tasks import job
from kvstore.tasks import App

app = App(os.environ["BENCH_TARGET"])


@app.task
def note(sent: float) -> None:
    job.note(sent)


async def main() -> None:
    count, at_once, pause = job.wanted()

    async def submit(number: int) -> None:
        for _ in range(number):
            await app.submit(note, time.time())
            if pause:
                await asyncio.sleep(pause)

    async with app:
        await app.client.status()  # connect before the timing starts
        began = time.perf_counter()
        await asyncio.gather(*[submit(count // at_once) for _ in range(at_once)])
        print(time.perf_counter() - began)


if __name__ == "__main__":
    asyncio.run(main())

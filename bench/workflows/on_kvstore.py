"""The workflow on kvstore: the app for `kvstore worker`, and the caller."""

import uvloop

from bench.workflows import program
from kvstore.tasks import App
from kvstore.tasks.workflows import step

app = App(program.target())


@app.around_worker
def announce() -> None:
    program.say(program.READY)


async def add_one(number: int) -> int:
    return number + 1


@app.workflow
async def counting(steps: int) -> int:
    number = 0
    for _ in range(steps):
        number = await step(add_one, number)
    return number


async def run(steps: int) -> int:
    return await (await app.submit(counting, steps)).result()


async def caller() -> None:
    async with app:
        await app.client.status()
        await program.obey(run)


if __name__ == "__main__":
    uvloop.run(caller())

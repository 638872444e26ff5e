"""The app and the callers for `bench.against`. They run on the code of either checkout."""

from functools import partial

from bench.workflows import program
from bench.workflows.on_kvstore import app, run
from kvstore.tasks import App


@app.task(name="echo")
async def echo(number: int) -> int:
    return number


@App().task(name="unserved", queue="unserved")
async def unserved(number: int) -> None:
    pass


async def submit(number: int) -> int:
    await app.submit(unserved, number)
    return number


async def task(number: int) -> int:
    return await (await app.submit(echo, number)).result()


async def caller(call: program.Run) -> None:
    async with app:
        await app.client.status()
        await program.obey(call)


if __name__ == "__main__":
    program.main(submit=partial(caller, submit), task=partial(caller, task), workflow=partial(caller, run))

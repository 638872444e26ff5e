"""A workflow that collects signals until none has come for a while. Run it beside `make run`.

A key names the run that is collecting. The run deletes the key in a step, and then takes the signals that came before
that. A sender reads the key in its transaction, so each item reaches either this run or a new one.
"""

import asyncio
from contextlib import suppress

from kvstore.client import errors, txn
from kvstore.tasks import App, NotCommitted, Worker, current
from kvstore.tasks.workflows import finish, step, wait_for

app = App(task_defaults={"queue": "digests"})


def close(user: str) -> None:
    current().delete(f"digests/{user}")


@app.workflow
async def digest(user: str) -> list[str]:
    items = []

    async def collect(idle_seconds: float) -> None:
        with suppress(TimeoutError):
            while True:
                items.append(await wait_for("item", timeout=idle_seconds))

    try:
        await collect(0.5)
    finally:
        await finish(step(close, user))
    await collect(0)
    return items


async def add_item(user: str, item: str) -> str:
    while True:
        try:
            async with app.transaction() as change:
                run_id = (await change.aget(key := f"digests/{user}") or b"").decode()
                if not run_id:
                    change.put(key, run_id := change.submit(digest, user))
                change.signal(run_id, "item", item)
            return run_id
        except NotCommitted:  # the key has changed
            continue
        except errors.PreconditionFailed, errors.NotFound:  # the run was cancelled before it could delete its key
            if not (await app.client.txn([txn.value(key).equals(run_id)], [txn.delete(key)])).succeeded:
                await asyncio.sleep(0.1)


async def main() -> None:
    worker = Worker(app)
    working = asyncio.create_task(worker.run())
    print(await app.handle(await add_item("ann", "hello")).result())  # ['hello']
    worker.stop()
    await working


if __name__ == "__main__":
    asyncio.run(main())

"""A workflow run with a child and a grandchild, for the tests of finding and deleting tasks."""

from typing import Any

from kvstore.client import Client
from kvstore.tasks import App
from kvstore.tasks import workflows as wf
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until

SECONDS = 30


async def ids(client: Client, **options: Any) -> list[str]:
    return [task.id async for task in client.tasks.find_all(**options)]


async def run_family(app: App, secret: str = "") -> None:
    """Complete the run "top", its child "middle" and its grandchild "leaf". Its child "waiter" stays suspended."""

    def double(text: str) -> str:
        return text.upper()

    leaf = app.task(name="leaf")(double)

    @app.workflow(name="waiter")
    async def waiter() -> None:
        await wf.wait_for("go")

    @app.workflow(name="middle")
    async def middle(text: str) -> str:
        await wf.step(str.title, text)
        return await (await wf.child(leaf.using(id="leaf"), text)).result()

    @app.workflow(name="order")
    async def order(number: int, text: str) -> str:
        await wf.child(waiter.using(id="waiter"))
        return await (await wf.child(middle.using(id="middle"), text)).result()

    async with working(app):
        await (await app.submit(order.using(id="top"), 1042, text=secret)).result(SECONDS)
        await until(lambda: ids(app.client, state="suspended"))

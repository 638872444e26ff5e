"""Executes the attempts of one run in virtual time, without a member."""

import asyncio
import json
from contextlib import suppress
from functools import wraps

from kvstore.tasks import App
from tests.sim.properties.workflows.worlds import Durable, Kind, run_virtually


class History(Durable):
    """One run, whose code may differ from attempt to attempt. `done` has its effects."""

    def __init__(self):
        super().__init__(None, {}, 0, lambda _: False)
        self.loop = asyncio.get_running_loop()
        self.done = []

    def deploy(self, function):
        self.app = App()
        self.function = self.app.workflow(name="workflow")(function)

    async def do(self, what, seconds=0):
        self.done.append(what)
        await asyncio.sleep(seconds)

    async def until_waiting(self):
        """Run attempts until the run waits for the signal "go"."""
        with suppress(TimeoutError):
            async with asyncio.timeout(1000):
                raise AssertionError(await self.outcome())

    def remove_stamps(self):
        """Make the journal look like one of lenient code, which wrote neither stamps nor checkpoints."""
        for entry in self.entries:
            entry.ClearField("numbers")
            if entry.name == "checkpoint":
                entry.kind = Kind.UNKNOWN

    async def finish(self, function):
        self.deploy(function)
        self.append(Kind(kind=Kind.SIGNAL, name="go", data=json.dumps(None).encode()))
        return await self.outcome()

    async def upgrade(self, version):
        """Begin with `version(False)`, and return the outcome of `version(True)`."""
        self.deploy(version(is_new=False))
        await self.until_waiting()
        return await self.finish(version(is_new=True))


def in_virtual_time(test):
    @wraps(test)
    def run(history, **arguments):
        async def main():
            await test(History(), **arguments)

        run_virtually(main())

    return run

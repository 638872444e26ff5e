"""Pydantic AI's conformance suite for durable engines, on a real member and a real worker."""

from importlib.util import find_spec
from typing import ClassVar
from uuid import uuid4

import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from kvstore.contrib.pydantic_ai import KvstoreDurability
from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Checkpoint
from kvstore.tasks import App
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.store import Store
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until

pytestmark = pytest.mark.slow  # importing Pydantic AI takes seconds


class Engine:
    """Keeps a run open after its agent has finished. To recover the run, a new worker replays it from its journal."""

    name = "kvstore"

    def __init__(self, address):
        self.address = address

    def durability(self):
        return KvstoreDurability(steps={"retries": 0})

    async def run(self, agent, prompt):
        self.agent = agent
        self.prompt = prompt
        return await self._attempt(uuid4().hex, self._call_agent)

    async def recover(self, run, *, after=None):
        async def cut_journal(_function, attempt):
            """Drop all that follows a step, as if the worker had crashed there."""
            journal = await attempt._app.handle(run.id).journal()
            first = [entry.number for entry in journal if entry.kind == "step" and not entry.error][after]
            dropped = [entry.number for entry in journal if entry.number >= first and entry.key]
            await Store(attempt).write(Checkpoint(drop=dropped), None, ())

        return await self._attempt(run.id, self._call_agent, [] if after is None else [cut_journal])

    async def _call_agent(self, _app):
        try:
            return (await self.agent.run(self.prompt)).output
        except Exception as error:
            return error

    async def _attempt(self, id_, body, preparations=()):
        """Start or wake the run, and let a new worker run `body` in it until the run is suspended."""
        outputs = []
        async with App(self.address) as app:

            @app.around_task
            async def prepare(function, attempt):
                while preparations:
                    await preparations.pop()(function, attempt)
                yield

            @app.workflow(name="agent", queue=id_)
            async def workflow():
                outputs.append(await body(app))
                await wf.wait_for("never")

            async def is_suspended():
                info = await handle.info()
                assert info.state != "failed", info.error
                return outputs and info.state == "delayed"

            handle = await app.submit(workflow.using(id=id_))
            await handle.signal("wake")
            async with working(app):
                await until(is_suspended)
            steps = [entry for entry in await handle.journal() if entry.kind == "step"]
        units = [(entry.name.removeprefix(f"{self.agent.name}__"), entry.error) for entry in steps]
        failed = [name for name, error in units if error]
        return EngineRun(id_, outputs[0], [name for name, error in units if not error], failed=failed)


@pytest.fixture(scope="module")
def member():
    with Member() as running:
        yield running


class TestKvstore(DurableEngineSuite):
    """Declares no exceptions, so every cell must pass as `supported`."""

    # The case MCP needs a large package that is not in the lock file. The job `suite-pydantic-ai` adds it.
    cases: ClassVar = {
        name: calls for name, calls in DurableEngineSuite.cases.items() if name != "MCP" or find_spec("fastmcp")
    }

    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    def engine(self, member):
        return Engine(member.address)

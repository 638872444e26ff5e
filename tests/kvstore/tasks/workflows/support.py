"""Steps that count their executions, and helpers that observe a run."""

from kvstore.tasks import current
from kvstore.tasks import workflows as wf
from tests.support.waiting import until

SECONDS = 30
once = wf.step.using(retries=0)


async def suspended(handle, reason=""):
    async def check():
        info = await handle.info()
        return info.state == "delayed" and reason in info.progress

    await until(check)


async def kinds(handle):
    return [entry.kind for entry in await handle.journal()]


def count(key):
    current().increment(key)
    return key


async def counted(app, key):
    return int((await app.client.get(key)).value or 0)

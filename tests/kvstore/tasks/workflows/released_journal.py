"""A workflow whose journal release 0.4 has written, in released_journal.json.

To record it, run this file with the Python of that release, from the root of its checkout.
"""

import asyncio
import json
from dataclasses import dataclass, field
from datetime import date

from google.protobuf.json_format import MessageToDict
from pydantic import BaseModel

from kvstore.tasks import App, NonRetryable
from kvstore.tasks import workflows as wf
from tests.kvstore.tasks.workflows.histories import History
from tests.sim.properties.workflows.worlds import run_virtually


class Page(BaseModel):
    number: int
    tags: frozenset[str] = frozenset()


@dataclass
class Document:
    due: date
    pages: list[Page] = field(default_factory=list)
    dpi: int = 300


@App().task(name="archive")
def archive(document: Document) -> None: ...


async def fail() -> None:
    raise NonRetryable


def workflow(history, finish=asyncio.shield):
    async def main():
        document = Document(date(2026, 1, 2), [Page(number=1), Page(number=2, tags={"a", "é"})])
        await wf.step(history.do, document, seconds=1)
        await wf.step(history.do, document, seconds=1)
        await wf.step.using(key=document)(history.do, "keyed")
        await wf.child(archive, document)
        await wf.child(archive.using(id="chosen"), document)
        await asyncio.gather(*[asyncio.wait_for(wf.step(history.do, name, 1), 5) for name in "ab"])
        try:
            await wf.step(fail)
        except NonRetryable:
            await finish(wf.step(history.do, "undo"))
        await wf.wait_for("go")
        return "finished"

    return main


async def record():
    history = History()
    history.is_strict = True  # for the `History` of that release
    history.deploy(workflow(history))
    await history.until_waiting()
    return history.entries


if __name__ == "__main__":
    entries = run_virtually(record())
    for entry in entries:
        entry.error = entry.error and "NonRetryable"  # a traceback has the paths of this machine
    lines = [json.dumps(MessageToDict(entry)) for entry in entries]
    print("[", ",\n".join(lines), "]", sep="\n")

"""Resumes a stored run with today's code, on the simulated cluster of `InlineRun`."""

import json
import lzma
from dataclasses import dataclass
from functools import cache

from google.protobuf.json_format import ParseDict

from kvstore.pb import tasks_pb2 as pb
from kvstore.tasks import App
from kvstore.tasks.workflows.inline.client import CrashPlan, InlineTasks
from kvstore.tasks.workflows.inline.cluster import InlineCluster
from kvstore.tasks.workflows.inline.worker import InlineWorker
from tests.kvstore.tasks.workflows.lenient_runs import JOURNALS
from tests.kvstore.tasks.workflows.lenient_runs.situations import HOUR, Situations

Kind = pb.JournalEntry


@dataclass
class Resumed:
    end: str  # "done", "cancelled", "astray", "failed" or "waiting"
    error: str
    steps: list[str]  # those that have committed since the run was stored, in alphabetical order
    repeated: list[str]  # the steps that have committed more than once
    written: list[pb.JournalEntry]  # the entries that today's code has added


class _Tasks(InlineTasks):
    seen = 0  # the newest entry at the run's last suspension

    async def _journal_page(self, id_, after):
        page = await super()._journal_page(id_, after)
        page.seen = self.seen
        return page


@cache
def stored_runs():
    return json.loads(lzma.decompress(JOURNALS.read_bytes()))


async def resume(release, name, handled):
    """Send the signals "packed" and "go" to the stored run, and let it go as far as it can."""
    stored = stored_runs()[release][name]
    page = ParseDict(stored["journal"], pb.TaskJournalResponse())
    cluster = InlineCluster({key.encode(): value.encode() for key, value in stored["keys"].items()}, page.now_ms)
    entries = {entry.number: entry for entry in page.entries}
    # This cluster finds an entry by its position, so those that `continue_as_new` has deleted need placeholders.
    cluster.journals[name] = [entries.get(number, Kind(number=number)) for number in range(1, max(entries) + 1)]

    app = App()
    task = Situations(app, handled).workflows[name].using(id=name).task()
    plan = CrashPlan()
    worker = InlineWorker(app, cluster, plan)
    worker.client.tasks = _Tasks(cluster, plan)
    worker.client.tasks.seen = page.seen
    events = [Kind(kind=Kind.SIGNAL, name="packed", time_ms=1), Kind(kind=Kind.SIGNAL, name="go", time_ms=2000 * HOUR)]
    if name == "not_yet_cancelled":
        events.append(Kind(kind=Kind.CANCEL, time_ms=2))
    keys = (await worker.run(task, events))["keys"]

    outcome = cluster.records[name].outcome
    error = "" if outcome is None else outcome.error
    end = "waiting" if outcome is None else pb.TaskState.Name(outcome.state).lower()
    return Resumed(
        end="astray" if "went astray" in error else end,
        error=error,
        steps=sorted(key.partition("/")[2] for key in keys.keys() - stored["keys"].keys()),
        repeated=[key for key, count in keys.items() if count != b"1"],
        written=[entry for entry in cluster.journals[name][max(entries) :] if entry.kind < Kind.SIGNAL],
    )

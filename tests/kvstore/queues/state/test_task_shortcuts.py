"""The shortcuts for tasks only save time: apply computes the same state with or without them."""

from pathlib import Path
from random import Random

import pytest

from kvstore.pb.tasks_pb2 import Task, TaskCompleteRequest, TaskSetQueueRequest, TaskSubmitRequest
from kvstore.queues.state import shortcuts
from kvstore.queues.state.tasks import rows
from kvstore.store.state.applier import AppliedResult
from tests.kvstore.queues.state.task_support import Cluster
from tests.kvstore.store.state.support import state_hash

OPTIONS: list[dict[str, object]] = [
    *({}, {}, {"payload": b"x" * 2 * rows.PIECE_BYTES}, {"priority": 3}, {"retries": 0}, {"unique_key": "u"}),
    *({"delay_ms": 500}, {"keep_ms": 1}, {"start_timeout_ms": 500}, {"waits_for": 1}, {"then": "1"}),
]


async def run(path: Path) -> list[object]:
    """Return the results and the final state of a workload with repeated ids and stale tokens."""
    cluster = Cluster(path)
    random = Random(1)
    seen = list[object]()
    await cluster.work(capacity=2, queues=("q", "r"))
    for step in range(300):
        if step % 20 == 0:
            await cluster.ask(set_queue=TaskSetQueueRequest(name="q", rate=random.choice([0, 2])))
            await cluster.wait(0.4)
        if random.random() < 0.6 or not cluster.assigned:
            task = Task(id=str(random.randrange(150)), queue=random.choice("qqrs"), **random.choice(OPTIONS))
            result = await cluster.ask(submit=TaskSubmitRequest(tasks=[task]))
        else:
            attempt = random.choice(cluster.assigned[-3:])
            wanted = TaskCompleteRequest(id=attempt.task_id, token=attempt.number, result=random.choice([b"", b"7"]))
            result = await cluster.ask(complete=wanted)
        seen.append((result.revision, result.body) if isinstance(result, AppliedResult) else result)
    assert len(cluster.assigned) > 20
    seen.append(state_hash(cluster.state.store))
    cluster.state.close()
    return seen


async def test_shortcuts_do_not_change_results_or_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    short = await run(tmp_path / "short")
    for name in ("try_submit", "try_complete"):
        monkeypatch.setattr(shortcuts, name, lambda *_: None)
    assert await run(tmp_path / "long") == short

"""Simulated customers whose tasks have keys, and an editor whose submissions debounce. tasks.py has their workers.

The checks:
- No key has more than LIMIT tasks that have started and not finished.
- After the faults stop, the tasks of all keys complete.
- Edits are processed one at a time and in order, and the last one completes.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import Final, final

from kvstore.mvcc.store import MvccStore
from kvstore.pb import tasks_pb2 as pb
from kvstore.state.tasks.reads import queue_of, read_end
from kvstore.state.tasks.rows import TaskRows
from raft.testing.loop import SECOND
from tests.sim.member.clients import BACKOFF_SECONDS
from tests.sim.member.world import World

LIMIT: Final = 2


@final
class Customers:
    def __init__(self, world: World, ask: Callable[[str, object], Awaitable[bytes | None]], template: pb.Task) -> None:
        self._world = world
        self._ask = ask
        self._template = template
        self._keys: dict[str, str] = {}  # by task id
        self._edits: list[str] = []
        self._tokens: dict[str, list[int]] = {}  # by task id: the attempts that workers have received
        self._is_submitting = False

    async def submit(self) -> None:
        rng = self._world.options.stream("customers")
        self._is_submitting = True
        await self._send("SetQueue", pb.TaskSetQueueRequest(name=self._template.queue, key_concurrency=LIMIT))
        while not self._world.stopping:
            edit = pb.Task(id=f"edit{len(self._edits)}", unique_key="page", debounce=True, debounce_max_ms=900)
            edit.delay_ms = rng.choice([0, 500])
            self._edits.append(edit.id)
            key = rng.choice(["ann", "ann", "bob"])
            tasks = [pb.Task(id=f"{edit.id}/{number}", key=key) for number in range(rng.choice([0, 0, 4]))]
            self._keys |= {task.id: key for task in tasks}
            for task in (edit, *tasks):
                task.MergeFrom(self._template)
            await self._send("Submit", pb.TaskSubmitRequest(tasks=[edit, *tasks]))
            await asyncio.sleep(rng.exponential(SECOND // 3) / SECOND)
        self._is_submitting = False

    async def _send(self, method: str, request: object) -> None:
        while await self._ask(f"/kvstore.v1.Tasks/{method}", request) is None:
            await asyncio.sleep(BACKOFF_SECONDS)

    def note(self, attempt: pb.TaskAttempt) -> None:
        self._tokens.setdefault(attempt.task.id, []).append(attempt.token)

    @property
    def _may_have_expired(self) -> bool:
        """Whether a wrong clock could move the cluster's time, and so delete finished tasks."""
        return self._world.outvoted_until < sys.maxsize

    def is_done(self, store: MvccStore) -> bool:
        rows = TaskRows(store)
        for id_ in [*self._keys, *self._edits[-1:]]:
            outcome = read_end(rows, id_)
            if outcome is None and self._may_have_expired and queue_of(rows, id_) is None:
                continue
            if outcome is None or outcome.state != pb.DONE:
                return False
        return not self._is_submitting

    def check(self, store: MvccStore) -> None:
        rows = TaskRows(store)
        if not all(read_end(rows, id_) for id_ in [*self._keys, *self._edits]):
            return  # some have expired, and a late copy may have created others again
        tokens = [token for id_ in self._edits for token in sorted(self._tokens.get(id_, []))]
        if tokens != sorted(tokens):
            self._world.complain(f"the edits had the attempts {tokens}, which are out of order")

        # One counter numbers the attempts, and the timer that a task gets when it finishes.
        spans: dict[str, list[range]] = {}
        for id_, key in self._keys.items():
            outcome = read_end(rows, id_)
            assert outcome is not None
            spans.setdefault(key, []).append(range(min(self._tokens[id_]), outcome.timer))
        for key, of_key in spans.items():
            if max(sum(span.start in other for other in of_key) for span in of_key) > LIMIT:
                self._world.complain(f"the key {key} has exceeded its limit: {of_key}")

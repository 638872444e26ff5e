"""Finds the *parts* of a task, which are deleted together with it.

The parts of a workflow run are its children. The parts of a group's final task are the *members* for which it waits.
Each member has the final task's id in its field `then`.
"""

import asyncio
from collections.abc import AsyncIterator, Container
from dataclasses import dataclass
from typing import final

from kvstore.client.errors import NotFound, PermissionDenied
from kvstore.client.tasks.finding import FindingCalls
from kvstore.client.tasks.group_ids import chosen_ids, member_ids
from kvstore.client.tasks.records import JournalEntry, TaskInfo
from kvstore.common.queues.task_rules import qualified
from kvstore.pb import tasks_pb2 as pb


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A part in a queue that the user may not read."""

    id: str


@dataclass(frozen=True, slots=True)
class _ChildEntries:
    """What a run's journal says about one child."""

    start: JournalEntry
    end: JournalEntry | None


def _child_entries(journal: list[JournalEntry]) -> dict[str, _ChildEntries]:
    """Return the entries of each child, by the child's id."""
    ends = {entry.key: entry for entry in journal if entry.kind == "child_end"}
    children = {}
    for entry in journal:
        if entry.kind == "child" and not entry.error:
            child_id = entry.data.decode()
            children[child_id] = _ChildEntries(start=entry, end=ends.get(entry.key))
    return children


def _expected_member_ids(final_task: TaskInfo) -> list[str]:
    """Return the members' ids, as they follow from the final task's id and payload."""
    definition = pb.Task(id=final_task.id, payload=final_task.payload, waits_for=final_task.group_size)
    return member_ids(definition, chosen_ids(definition))


@final
class PartFinder:
    """Finds the parts of tasks for one deletion. It skips the ids in `deleted`, which grows during the deletion."""

    def __init__(self, calls: FindingCalls, deleted: Container[str], timeout: float | None) -> None:
        self._calls = calls
        self._deleted_ids = deleted
        self._timeout = timeout
        self._group_scan = _GroupScan(calls, timeout)

    async def parts(self, task: TaskInfo) -> AsyncIterator[TaskInfo | Unreadable]:
        async for part in self._group_members(task):
            yield part
        if task.is_workflow:
            async for part in self._children(task):
                yield part

    async def _group_members(self, task: TaskInfo) -> AsyncIterator[TaskInfo | Unreadable]:
        """Yield the members of the group whose final task is `task`. Any other task has a `group_size` of 0."""
        known_ids: set[str] = set()
        for id_ in _expected_member_ids(task):
            if id_ in self._deleted_ids:
                known_ids.add(id_)
            elif part := await self._look_up_member(task, id_):
                known_ids.add(id_)
                yield part
        if len(known_ids) >= task.group_size:
            return

        # The other members have expired, or got their ids through the low-level API.
        for id_ in await self._group_scan.members(task):
            if id_ in known_ids:
                continue
            if part := await self._look_up_member(task, id_):
                yield part

    async def _children(self, run: TaskInfo) -> AsyncIterator[TaskInfo | Unreadable]:
        """Yield a run's children. In place of a child that has expired, yield that child's children."""
        journal = [] if run.is_pruned else await self._calls.journal(run.id, timeout=self._timeout)
        unseen_children = _child_entries(journal)
        async for child in self._calls.find_all(parent=run.id, timeout=self._timeout):
            unseen_children.pop(child.id, None)
            yield child

        # The remaining children are deleted, unreadable or expired.
        for id_, entries in unseen_children.items():
            if id_ in self._deleted_ids:
                continue
            # A child is no group member, so this look-up only finds out whether access to it is denied.
            unreadable = await self._look_up_member(run, id_)
            if unreadable:
                yield unreadable
            else:
                async for grandchild in self._children_of_expired(id_, entries):
                    yield grandchild

    async def _children_of_expired(self, id_: str, entries: _ChildEntries) -> AsyncIterator[TaskInfo]:
        """Search only the expired run's lifetime, since another run may have had the same id at other times."""
        if entries.end is None:
            return
        since = entries.start.time_ms / 1000
        until = (entries.end.time_ms + 1) / 1000
        async for child in self._calls.find_all(parent=id_, since=since, until=until, timeout=self._timeout):
            yield child

    async def _look_up_member(self, task: TaskInfo, id_: str) -> TaskInfo | Unreadable | None:
        """Return the member of `task` with this id, `Unreadable` if access is denied, or None if there is none."""
        unreadable = None
        # A member is stored under its plain id or, if another task had taken that, under an id qualified by its queue.
        for stored_id in (id_, qualified(task.queue, id_)):
            try:
                candidate = await self._calls.get(stored_id, timeout=self._timeout)
                if candidate.then == task.id:
                    return candidate
            except PermissionDenied:
                unreadable = Unreadable(id_)  # this may be that other task, so still try the qualified id
            except NotFound:
                break  # if the plain id is not taken, no qualified id was needed
        return unreadable


@final
class _GroupScan:
    """Finds group members with unknown ids, by listing all tasks that were submitted during the final task's life."""

    def __init__(self, calls: FindingCalls, timeout: float | None) -> None:
        self._calls = calls
        self._timeout = timeout
        # The start and end of the period scanned so far, in Unix ms.
        self._scanned_period: tuple[int, int] | None = None
        # final task's id -> member's id -> when the member was submitted, in Unix ms
        self._members: dict[str, dict[str, int]] = {}
        self._lock = asyncio.Lock()

    async def members(self, final_task: TaskInfo) -> list[str]:
        since = final_task.submitted_ms
        until = final_task.time_ms + 1  # just after the final task finished
        async with self._lock:
            # Scan only what is new. If 10 to 20 is scanned and 5 to 30 is needed, scan 5 to 10 and 20 to 30.
            scanned_since, scanned_until = self._scanned_period or (since, since)
            await self._scan_period(since, scanned_since)
            await self._scan_period(scanned_until, until)
            self._scanned_period = min(since, scanned_since), max(scanned_until, until)

        # An older task belongs to an earlier final task that had the same id.
        submission_times = self._members.get(final_task.id, {})
        return [id_ for id_, submitted_ms in submission_times.items() if submitted_ms >= since]

    async def _scan_period(self, since_ms: int, until_ms: int) -> None:
        if since_ms < until_ms:
            async for task in self._calls.find_all(since=since_ms / 1000, until=until_ms / 1000, timeout=self._timeout):
                if task.then:
                    self._members.setdefault(task.then, {})[task.id] = task.submitted_ms

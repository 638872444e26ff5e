"""Narrows down the tasks that a list in id order has to examine, as far as that is cheap.

The candidates include every task that matches, and may include others. The list checks filters and permissions itself.

If a task's id is already taken in another queue, the task is stored under a *qualified* id: "order-1" then becomes
"kvstore/id/QUEUE_HASH/order-1". Its *alias* is the id that was submitted, "order-1". The prefix "order-" must find both
tasks, so it is also looked up in the index of aliases.

The messages of a subscription are tasks too. Neither the index of tasks nor that of aliases covers them, but their ids
begin with the subscription's name, as in "mail/17.0".
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, final

from kvstore.common.queues.task_rules import message_prefixes, qualified
from kvstore.common.reserved import QUALIFIED_ID, QUEUE_KEYS, SUBSCRIPTION_QUEUE
from kvstore.queues.services.tasks.listing.page import ListQuery, queue_permissions
from kvstore.queues.services.tasks.listing.search import search
from kvstore.queues.state.tasks.commands.indexing import has_index
from kvstore.queues.state.tasks.reads import list_tasks
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.aliases import read_aliases
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.store.state.mvcc import schema


class Candidates(NamedTuple):
    """The tasks with one of the ids, and those with one of the id prefixes."""

    ids: Sequence[str] = ()  # sorted
    prefixes: Sequence[str] = ()  # sorted


_ALL_TASKS: Final = Candidates(prefixes=[""])


@final
class CandidateFinder:
    def __init__(self, query: ListQuery, ids_max: int) -> None:
        self._query = query
        self._request = query.request
        self._store = query.replica.store
        self._ledger = query.tasks.ledger
        self._may_read = queue_permissions(self._store.auth, query.who)
        self._ids_max = ids_max  # if an index has more ids than this, the tasks are scanned instead

    async def find(self) -> Candidates:
        if self._request.prefix:
            return await self._with_prefix(self._request.prefix)
        if is_subscription(self._request.queue):
            return Candidates(prefixes=_message_prefixes([self._request.queue]))
        if self._lists_all_queues() or not self._has_index():
            return _ALL_TASKS
        return await self._from_task_index()

    def _lists_all_queues(self) -> bool:
        """Whether the request names no queue, and the user may read every queue."""
        if self._request.queue:
            return False
        permission_error = self._store.auth.refuse_read(self._query.who, QUEUE_KEYS, schema.after(QUEUE_KEYS))
        return permission_error is None

    def _has_index(self) -> bool:
        return has_index(self._ledger.totals, self._store.feature_level)

    async def _from_task_index(self) -> Candidates:
        """Find the tasks of the request's queue, or of all readable queues if it names none."""

        def is_wanted(queue: str) -> bool:
            return self._may_read(queue) and not is_subscription(queue)

        async with search(
            self._query.replica, self._query.tasks, self._request.queue, self._request.state
        ) as task_index:
            ids = await task_index.ids(self._ids_max, is_wanted)
        if ids is None:  # there are too many to sort
            return _ALL_TASKS
        if self._request.queue:
            return Candidates(ids)
        readable_queues = filter(self._may_read, self._ledger.queues)
        return Candidates(ids, _message_prefixes(readable_queues))

    async def _with_prefix(self, prefix: str) -> Candidates:
        """Find the tasks whose submitted ids begin with `prefix`, whether they are stored as qualified or not."""
        if prefix.startswith(QUALIFIED_ID):  # the request asks for the qualified form itself
            return Candidates(prefixes=[prefix])
        if self._request.queue:  # in one queue, there is only one qualified form
            return Candidates(prefixes=sorted([prefix, qualified(self._request.queue, prefix)]))

        ids = await self._qualified_ids(prefix)
        if ids is None:  # scan all qualified ids instead
            return Candidates(prefixes=sorted([prefix, QUALIFIED_ID]))
        qualified_prefixes = await self._qualified_message_prefixes(prefix)
        return Candidates(ids, sorted([prefix, *qualified_prefixes]))

    async def _qualified_ids(self, prefix: str) -> list[str] | None:
        """Return the user's qualified ids for a prefix, or None if the index is incomplete or has too many."""
        if not self._has_index():
            return None
        rows = TaskRows(self._store)
        # The row of an alias ends in ALIAS 0x00 QUEUE. Without the zero byte, the scan covers longer aliases too.
        low = read_aliases(rows, prefix).row_prefix.removesuffix(b"\0")
        aliases = rows.scan(low, schema.after(low), self._ids_max + 1)
        if len(aliases) > self._ids_max:
            return None

        ids = []
        budget = self._store.budget()
        for row, _value in aliases:
            id_suffix, _separator, queue = row.removeprefix(low).decode().partition("\0")
            is_summary_row = not queue  # each alias also has a row that only counts its tasks
            if not is_summary_row and self._may_read(queue):
                ids.append(qualified(queue, prefix + id_suffix))
            await budget.pause_if_spent()
        return sorted(ids)

    async def _qualified_message_prefixes(self, prefix: str) -> list[str]:
        """Return those qualified forms of the prefix under which a readable subscription has messages."""
        prefixes = []
        budget = self._store.budget()
        for queue in list(self._ledger.queues):
            if _may_have_messages_with(queue, prefix) and self._may_read(queue):
                qualified_prefix = qualified(queue, prefix)
                if list_tasks(self._store, after="", count=1, prefix=qualified_prefix):
                    prefixes.append(qualified_prefix)
            await budget.pause_if_spent()
        return prefixes


def _may_have_messages_with(queue: str, prefix: str) -> bool:
    """For the queue of the subscription "mail", this is true of the prefixes "ma" and "mail/17"."""
    if not is_subscription(queue):
        return False
    id_start = queue.removeprefix(SUBSCRIPTION_QUEUE) + "/"
    return id_start.startswith(prefix) or prefix.startswith(id_start)


def _message_prefixes(queues: Iterable[str]) -> list[str]:
    """Return how the ids of messages begin, for those of the queues that belong to subscriptions."""
    names = [queue.removeprefix(SUBSCRIPTION_QUEUE) for queue in queues if is_subscription(queue)]
    return sorted([prefix for name in names for prefix in message_prefixes(name)])

"""Chooses the finished tasks to prune (state/tasks/deletion.py) when the store or a quota of queues is nearly full.

The largest holders give up space first, and each of them its oldest tasks. A holder is a quota of queues, or a queue
that has no quota.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeVar

import structlog

from kvstore.common.reserved import QUEUE_KEYS
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, TaskCommand, TasksPrune
from kvstore.server.maintenance.space_quota import HIGH_SHARE
from kvstore.server.replica import Replica
from kvstore.state.command import Op
from kvstore.state.tasks import index
from kvstore.state.tasks.deletion import may_prune
from kvstore.state.tasks.reads import read_end
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.timer_rows import MILLISECOND

log = structlog.get_logger(__name__)

TARGET_SHARE: Final = 0.7  # tasks are pruned until the usage is down to this share of the quota
TASK_AGE_MS_MIN: Final = 60_000  # younger tasks are kept, so that their results can be fetched and retries recognised
TASKS_MAX: Final = 250  # maximum number of tasks per proposal
POLL_SECONDS: Final = 0.25
REST: Final = 9  # the pause after a round that has freed nothing, as a multiple of its duration
LOG_SECONDS: Final = 60.0

Holder = TypeVar("Holder")


def shares(sizes: dict[Holder, int], needed: int) -> dict[Holder, int]:
    """Return how much each holder gives up, if the largest are cut down to a common size until `needed` is free."""
    largest = sorted(sizes.values(), reverse=True)
    total = level = 0
    for count, (size, following) in enumerate(zip(largest, [*largest[1:], 0], strict=False), 1):
        total += size
        level = max((total - needed) // count, 0)
        if level >= following:
            break
    return {holder: size - level for holder, size in sizes.items() if size > level}


async def prune_store(replica: Replica, needed: int, spared: int, between: Callable[[], Awaitable[None]]) -> int:
    """Free up to `needed` bytes, but leave `spared` prunable bytes. Returns the bytes freed. Raises KvError.

    `between` is awaited after each queue.
    """
    quotas, prunable = replica.store.quotas, replica.tasks.ledger.usage.prunable
    holders: dict[bytes, dict[str, int]] = defaultdict(dict)
    for queue, size in prunable.items():
        key = QUEUE_KEYS + queue.encode()
        prefixes = [key[:length] for length in quotas.lengths if length > len(QUEUE_KEYS)]
        holders[next((one for one in prefixes if one in quotas.prefixes), key + b"\0")][queue] = size
    sizes, freed = {holder: sum(queues.values()) for holder, queues in holders.items()}, 0
    for holder, share in shares(sizes, min(needed, sum(sizes.values()) - spared)).items():
        for queue, size in shares(holders[holder], share).items():
            freed += await _prune_queue(replica, queue, size)
            await between()
    return freed


async def prune_quotas(replica: Replica) -> None:
    """While this member leads, keep the queues under each quota below HIGH_SHARE of it."""
    log_at = 0.0
    while True:
        start, freed = replica.now(), 0
        for prefix, quota in list(replica.store.quotas.prefixes.items()) if replica.leads else ():
            usage, name = replica.tasks.ledger.usage, prefix.removeprefix(QUEUE_KEYS)
            if name != prefix and 0 < HIGH_SHARE * quota.max_bytes < usage.under(name):
                sizes = {queue: size for queue, size in usage.prunable.items() if queue.encode().startswith(name)}
                for queue, size in shares(sizes, usage.under(name) - int(TARGET_SHARE * quota.max_bytes)).items():
                    with suppress(KvError):
                        freed += await _prune_queue(replica, queue, size)
                    if freed and replica.now() >= log_at:
                        log_at = replica.now() + LOG_SECONDS
                        log.warning("pruned finished tasks because their quota is nearly reached", queue=queue)
                await asyncio.sleep(0)
        await asyncio.sleep(POLL_SECONDS if freed else max(POLL_SECONDS, REST * (replica.now() - start)))


async def _prune_queue(replica: Replica, queue: str, needed: int) -> int:
    """Propose the queue's oldest tasks, until they add up to `needed` bytes. Returns their size. Raises KvError."""
    store, old = replica.store, replica.log_time() - TASK_AGE_MS_MIN * MILLISECOND
    freed, budget = 0, store.budget()
    for state in (DONE, CANCELLED):  # a cancelled task may yet be retried, so it goes last
        series = schema.TASK + index.series(state + index.PRUNABLE, index.ALL, queue)
        high = schema.after(series)
        while freed < needed and (found := store.scan_back(series + index.inverted(old), high).rows(TASKS_MAX)):
            high, wanted = found[-1][0], TasksPrune()
            for row, _ in found:
                rows, id_ = TaskRows(store), row[len(series) + index.TIME.size :].decode()
                end = read_end(rows, id_) if freed < needed else None
                if end is not None and end.time <= old and may_prune(rows, id_, end):
                    wanted.ids.append(id_)
                    freed += end.prunable_bytes
                await budget.pause_if_spent()
            if wanted.ids:
                await replica.propose_one(Op.TASK, TaskCommand(prune=wanted).SerializeToString())
    return freed

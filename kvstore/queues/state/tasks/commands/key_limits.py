"""Changing a queue's limit for each key.

A higher limit may free more keys than one log entry can visit. So a timer visits them in steps. Its name is the
queue's, followed by the last key that it has visited.
"""

from typing import Final

from kvstore.queues.state.tasks.ledger.keys import Key, key_row
from kvstore.queues.state.tasks.task_store import TaskStore
from kvstore.queues.state.tasks.timer_rows import KEY_LIMIT, STEP_BYTES

STEP_MAX: Final = 1000  # keys that one step visits


def set_key_limit(store: TaskStore, queue_name: str, limit: int, now: int) -> None:
    row = store.ledger.edit_queue(queue_name)
    old_limit = row.key_concurrency
    row.key_concurrency = limit
    is_raised = old_limit != 0 and (limit == 0 or limit > old_limit)
    if is_raised and row.keyed:
        store.set_timer(now, KEY_LIMIT, f"{queue_name}\0")


def renew_offers(store: TaskStore, timer_name: str, now: int) -> None:
    """Let the next keys offer the tasks that the former limit has held back."""
    queue_name, _, key = timer_name.partition("\0")
    queue = store.ledger.mark_edited(queue_name)
    prefix = key_row(queue_name, "")
    page = store.rows.scan(key_row(queue_name, key) + b"\0", prefix + b"\xff", STEP_MAX)
    for row, _ in page:
        key = row.removeprefix(prefix).decode()
        Key(store.ledger, queue, key).save()
    store.rows.charge_work(STEP_BYTES * len(page))
    if len(page) == STEP_MAX:
        store.set_timer(now, KEY_LIMIT, f"{queue_name}\0{key}")

"""Deletes finished tasks before their retention ends, to free space, by firing their timers early.

Only the feature levels 2 to 6 do this. Later ones have a command for pruning.
"""

from collections.abc import Iterator, Sequence

from kvstore.queues.state.tasks import timer_rows
from kvstore.queues.state.tasks.reads import has_finished, is_needed_by_group, is_unsuccessful, read_options
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription


def early_timers(rows: TaskRows, proposed: Sequence[bytes], work_limit: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the row and the value of each proposed timer that may fire early. Fire each before taking the next."""
    for row in proposed:
        if rows.work_bytes >= work_limit:
            break
        value = rows.get(row)
        if value is not None and _may_expire_early(rows, value):
            yield row, value


def _may_expire_early(rows: TaskRows, timer_value: bytes) -> bool:
    """Whether this timer deletes a successful task that uses the default retention and that no group still needs."""
    if not timer_value.startswith(timer_rows.DELETE):
        return False
    id_ = timer_value.removeprefix(timer_rows.DELETE).decode()
    if not has_finished(rows, id_) or is_unsuccessful(rows, id_):
        return False
    task = read_options(rows, id_)
    if task.keep_ms or is_subscription(task.queue):
        return False
    return not is_needed_by_group(rows, task)

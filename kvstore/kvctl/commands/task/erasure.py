"""Removes deleted tasks from the members' files, for `kvctl task delete --erase`.

A deleted task's bytes can linger in those files. Erasing the history of any key removes them, because every erasure
makes the members rewrite all of their files. So one erasure of the reserved key QUEUE_KEYS is normally enough.

A Django task also stores the error of each attempt in a key, under a prefix of its own within DJANGO_KEYS. The history
keeps the past values of those keys, so each such task needs its own erasure.
"""

import warnings
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from kvstore.common.reserved import DJANGO_KEYS, QUEUE_KEYS
from kvstore.kvctl.formats import say

if TYPE_CHECKING:
    from kvstore.client import Client

_ERASE_TASKS_COMMAND: Final = f"kvctl history erase {QUEUE_KEYS.decode()} --yes"
ERASE_ALL_COMMANDS: Final = (
    _ERASE_TASKS_COMMAND,
    f"kvctl history erase {DJANGO_KEYS} --prefix --yes  # for Django tasks; erases the past errors of all of them",
)


async def erase_deleted_tasks(client: Client, ids: Collection[str]) -> int:
    """Commit the erasures for these deleted tasks, and return the number of the last erasure."""
    with advise_on_failure(ERASE_ALL_COMMANDS):
        has_django_errors = await _may_have_django_errors(client)
        error_keys = await _find_error_keys(client, ids) if has_django_errors else {}

    if error_keys:
        erasure_number = await _erase_error_keys(client, error_keys)
    else:
        with advise_on_failure([_ERASE_TASKS_COMMAND]):
            result = await client.erase_history(QUEUE_KEYS)
        erasure_number = result.erasure.number

    if has_django_errors:
        say(f"Past errors of other Django tasks are kept; `kvctl history erase {DJANGO_KEYS} --prefix` erases them.")
    return erasure_number


async def _may_have_django_errors(client: Client) -> bool:
    """Return whether a dry run finds past values under DJANGO_KEYS, or stops counting before it has seen all keys."""
    plan = await client.erase_history(DJANGO_KEYS, prefix=True, dry_run=True)
    return plan.values > 0 or plan.more


async def _find_error_keys(client: Client, ids: Collection[str]) -> dict[str, set[bytes]]:
    """Return the keys in the history that have held the errors of these tasks, by each task's prefix."""
    from kvstore.client.history.missing import NothingRetained
    from kvstore.client.tasks.django_errors import django_prefix, is_django_attempt

    task_prefixes = set(map(django_prefix, ids))
    keys_by_prefix: dict[str, set[bytes]] = {}
    with warnings.catch_warnings(action="ignore", category=NothingRetained):  # most clusters have no such keys
        async for change in client.history(DJANGO_KEYS, prefix=True):
            key = change.event.kv.key
            parent, slash, _ = key.rpartition(b"/")
            prefix = (parent + slash).decode(errors="replace")
            if prefix in task_prefixes and is_django_attempt(key, prefix):
                keys_by_prefix.setdefault(prefix, set()).add(key)
    return dict(sorted(keys_by_prefix.items()))


async def _erase_error_keys(client: Client, keys_by_prefix: dict[str, set[bytes]]) -> int:
    """Commit one erasure for each task's keys, and return the number of the last erasure."""
    remaining_commands = [f"kvctl history erase {prefix} --prefix --yes" for prefix in keys_by_prefix]
    erasure_numbers = []
    for keys in keys_by_prefix.values():
        range_end = max(keys) + b"\0"  # the first possible key after the last one
        with advise_on_failure(remaining_commands):
            result = await client.erase_history(min(keys), range_end)
        erasure_numbers.append(result.erasure.number)
        remaining_commands.pop(0)
    return erasure_numbers[-1]


@contextmanager
def advise_on_failure(commands: Iterable[str]) -> Iterator[None]:
    """If the block fails or is interrupted, print the commands that finish the erasure."""
    try:
        yield
    except BaseException:
        say("The erasure is NOT complete. A second run will not find the tasks deleted so far; to erase those, run:")
        for command in commands:
            say(f"  {command}")
        raise

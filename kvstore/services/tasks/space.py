"""Admits task requests against the storage quota.

Only the keys that a request writes can raise the NOSPACE alarm. Tasks cannot, because server/space/reserve.py refuses
them before the store is full.


During the alarm, everything that adds work is refused: new tasks, follow-up tasks, writes and larger schedules. A
task's result is never refused, so that workers can empty the queues of a full cluster, but it counts towards the quota
once it is stored. A repeated completion is not refused either, since it adds nothing.
"""

from collections.abc import Callable
from typing import Any

from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.common.transactions import txn_of
from kvstore.errors import NO_SPACE
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.rpc.server.base import Call
from kvstore.server.server import KvServer
from kvstore.server.space.demand import key_cost, schedule_growth
from kvstore.state.space_cost import task_cost
from kvstore.state.tasks.commands.attempts import is_completed
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.rows import TaskRows


def admit(
    server: KvServer, calls: list[tuple[Call, Any]], commands: Callable[[Any], list[TaskCommand]]
) -> list[tuple[Call, Any]]:
    """Return the calls that fit, and refuse the others. `commands` returns what a request puts into the log."""
    if not (server.alarms.active or server.quota.tight):  # `tight`: the store is close to its quota
        return calls

    if server.quota.has_alarm:
        admitted = []
        for call, request in calls:
            if _passes_alarm(server, call, commands(request)):
                admitted.append((call, request))
            else:
                call.fail(NO_SPACE)
        return admitted

    def cost_of_keys(request: Any) -> int:
        return sum([key_cost(txn_of(command)) for command in commands(request) if _added_bytes(server, command)])

    return server.quota.admit(calls, cost_of_keys) if server.quota.tight else calls


def _passes_alarm(server: KvServer, call: Call, commands: list[TaskCommand]) -> bool:
    """Whether a call may be proposed during a NOSPACE alarm."""
    cost = sum([_added_bytes(server, command) for command in commands])
    if not cost:
        return True
    # A call with an idempotency key may be a retry of a successful write, so leave the decision to apply. That is safe
    # only if every command has a `task_cost`, because apply never refuses the other commands for lack of space.
    return bool(call.text(IDEMPOTENCY_KEY)) and all(map(task_cost, commands))


def _added_bytes(server: KvServer, command: TaskCommand) -> int:
    """Return the space that a command needs. Unlike apply's `task_cost`, this counts schedules and follow-up tasks."""
    if command.HasField("set_schedule"):
        return schedule_growth(server.store, command.set_schedule.schedule)
    cost = task_cost(command)
    if command.HasField("complete"):
        cost += sum([TASK_BYTES + task.ByteSize() for task in command.complete.tasks])
        if cost and is_completed(TaskRows(server.store), command.complete):
            return 0
    return cost

"""Declares each kind of task command once: who may send it, and which queues it involves.

permissions.py derives a command's permissions from its row. No column has a default, and a command without a row is
never permitted. The rows decide how log entries are applied, so an existing one can change only with a feature level.
"""

from collections.abc import Callable
from typing import Final, Literal, NamedTuple

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.reads import queue_of
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.schedules import read_schedule
from kvstore.store.state.command import UnknownRequest


class Declaration(NamedTuple):
    sender: Literal["user", "root", "member"]  # no permissions or limits apply to a member's own commands
    # The queues whose tasks, schedules or subscriptions the command changes.
    changes: Callable[[TaskCommand, TaskRows], list[str]]
    # The queues from which the command takes tasks, or on whose attempts it reports.
    consumes: Callable[[TaskCommand, Ledger], list[str]]


def _no_queues(_command: TaskCommand, _state: object) -> list[str]:
    return []


def _of_task(id_: str, rows: TaskRows) -> list[str]:
    queue = queue_of(rows, id_) if id_ else None
    return [] if queue is None else [queue]


def _of_schedule(name: str, rows: TaskRows) -> list[str]:
    stored = read_schedule(rows, name) if name else None
    return [] if stored is None else [stored.task.queue]


def _of_new_and_replaced_schedule(command: TaskCommand, rows: TaskRows) -> list[str]:
    schedule = command.set_schedule.schedule
    return [schedule.task.queue, *_of_schedule(schedule.name, rows)] if schedule.name else []


def _of_subscription(name: str) -> list[str]:
    return [SUBSCRIPTION_QUEUE + name] if name else []


def _of_attempts(fencing_tokens: list[int], ledger: Ledger) -> list[str]:
    return [ledger.running[token].queue for token in fencing_tokens if token in ledger.running]


def _of_worker(command: TaskCommand, ledger: Ledger) -> list[str]:
    fencing_tokens = [heartbeat.token for heartbeat in command.work.beats]
    return [*command.work.queues, *_of_attempts(fencing_tokens, ledger)]


# By the name of the field in TaskCommand.
COMMANDS: Final = {
    "submit": Declaration(
        "user", changes=lambda command, _: [task.queue for task in command.submit.tasks], consumes=_no_queues
    ),
    "work": Declaration("user", changes=_no_queues, consumes=_of_worker),
    "complete": Declaration(
        "user",
        changes=lambda command, _: [task.queue for task in command.complete.tasks],
        consumes=lambda command, ledger: _of_attempts([command.complete.token], ledger),
    ),
    "fail": Declaration(
        "user", changes=_no_queues, consumes=lambda command, ledger: _of_attempts([command.fail.token], ledger)
    ),
    "cancel": Declaration("user", changes=lambda command, rows: _of_task(command.cancel.id, rows), consumes=_no_queues),
    "retry": Declaration("user", changes=lambda command, rows: _of_task(command.retry.id, rows), consumes=_no_queues),
    "set_schedule": Declaration("user", changes=_of_new_and_replaced_schedule, consumes=_no_queues),
    "delete_schedule": Declaration(
        "user", changes=lambda command, rows: _of_schedule(command.delete_schedule.name, rows), consumes=_no_queues
    ),
    "set_subscription": Declaration(
        "user",
        changes=lambda command, _: _of_subscription(command.set_subscription.subscription.name),
        consumes=_no_queues,
    ),
    "delete_subscription": Declaration(
        "user", changes=lambda command, _: _of_subscription(command.delete_subscription.name), consumes=_no_queues
    ),
    "add_dead_letter": Declaration(
        "user",
        changes=lambda command, _: _of_subscription(command.add_dead_letter.name),
        consumes=lambda command, _: [SUBSCRIPTION_QUEUE + command.add_dead_letter.name],
    ),
    "set_queue": Declaration("root", changes=_no_queues, consumes=_no_queues),
    "due": Declaration("member", changes=_no_queues, consumes=_no_queues),
    "mark": Declaration("member", changes=_no_queues, consumes=_no_queues),
    "feed": Declaration("member", changes=_no_queues, consumes=_no_queues),
    "checked": Declaration("member", changes=_no_queues, consumes=_no_queues),
    "index": Declaration("member", changes=_no_queues, consumes=_no_queues),
    "start": Declaration("member", changes=_no_queues, consumes=_no_queues),
    "unfit": Declaration("member", changes=_no_queues, consumes=_no_queues),
    "copy": Declaration("member", changes=_no_queues, consumes=_no_queues),
    "prune": Declaration("member", changes=_no_queues, consumes=_no_queues),
}
MEMBER_COMMANDS: Final = frozenset(kind for kind, declaration in COMMANDS.items() if declaration.sender == "member")


def declaration_of(command: TaskCommand) -> Declaration:
    declaration = COMMANDS.get(command.WhichOneof("command") or "")
    if declaration is None:
        raise UnknownRequest("unknown task command: upgrade this member")
    return declaration

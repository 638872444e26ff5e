"""Decides whether a client's task command may be applied: first by permissions, then by fixed limits, then by quotas.

The rules are in tasks/admission/ and topics/quotas.py. This module selects those of the cluster's feature level, since
an old log must replay with the rules under which it was written.
"""

from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.pb.tasks_pb2 import (
    TaskCommand,
)
from kvstore.queues.state.tasks.admission.limits import check_room
from kvstore.queues.state.tasks.admission.permissions import refuse_command, refuse_command_basic
from kvstore.queues.state.tasks.admission.quotas import check_schedule
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.upgrade import level7_quotas
from kvstore.queues.state.topics import quotas as subscription_quotas
from kvstore.store.state.mvcc.group.write_group import WriteGroup


def admit(lifecycle: Lifecycle, group: WriteGroup, command: TaskCommand, who: Identity) -> None:
    """Raise KvError unless the command is allowed.

    If the command reports a failure in a queue that is over its quota, its error text may be shortened in place.
    """
    level = lifecycle.level
    table = group.auth.table
    if table.enabled:
        permission_error = refuse_command if level >= levels.ISOLATION else refuse_command_basic
        error = permission_error(table, who, command, lifecycle.rows, lifecycle.ledger)
        if error is not None:
            raise error.fresh()

    # The fixed limits, such as the number of queues.
    if level >= levels.TASK_INDEX:
        user = who.user if table.enabled else ""
        check_room(command, lifecycle.rows, lifecycle.ledger, group.quotas, user)
    elif level >= levels.ISOLATION:
        check_room(command, lifecycle.rows, lifecycle.ledger)

    # The quotas that an operator has set.
    if group.quotas is None:
        return
    if command.HasField("set_schedule"):
        check_schedule(lifecycle, group, command.set_schedule.schedule)
    level7_quotas.enforce(lifecycle, group, command)  # throttling, which only feature level 7 has
    if level >= levels.TASK_INDEX:
        subscription_quotas.enforce(lifecycle.ledger, group.quotas, command)

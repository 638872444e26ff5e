"""The seam between the store and the task queues: all that apply asks of them. kvstore/queues/state implements it.

Tasks share the log and the commits of keys, since a txn may submit tasks and signal workflows, and since a worker's
attempts end with its lease. The applier commits several entries at once, as a write group:

    begin_entry --> try_shortcut or apply, for each request --> must_commit      for each entry
    flush --> announce_assignments, perhaps --> committed                        for each write group

This is a base class and not a protocol, so that compiled code calls its methods directly.
"""

from abc import abstractmethod
from collections.abc import Awaitable

from kvstore.auth.table import AuthTable, Identity
from kvstore.common.transactions import AnyTxn
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Request
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult


class Queues:
    # Requests

    @abstractmethod
    def begin_entry(self, group: WriteGroup) -> None:
        """Note the time and the feature level of the next log entry."""

    @abstractmethod
    def try_shortcut(self, group: WriteGroup, command: TaskCommand, who: Identity | None) -> AppliedResult | None:
        """Apply a common command quickly. To leave it to `apply`, change nothing, and return None or raise KvError."""

    @abstractmethod
    def apply(
        self, group: WriteGroup, request: Request, txn: AnyTxn | None, responds: bool
    ) -> Awaitable[AppliedResult | KvError]:
        """Apply a request about tasks or, if `txn` is given, a txn that sends signals. Raises KvError."""

    @abstractmethod
    def is_exempt_from_nospace(self, group: WriteGroup, command: TaskCommand) -> bool:
        """Whether the command is applied although the store is full."""

    @abstractmethod
    def refuse_repeat(self, table: AuthTable, who: Identity, command: TaskCommand) -> KvError | None:
        """Return why the user may not get the stored response to a command, or None."""

    # Commits

    @abstractmethod
    def must_commit(self, bytes_left: int) -> bool:
        """Whether the write group must end with this entry. The changes of keys leave `bytes_left` of its size."""

    @abstractmethod
    def flush(self, group: WriteGroup) -> bool:
        """Add the changed rows to the group. Returns whether it has assigned tasks to workers."""

    @abstractmethod
    def announce_assignments(self) -> None:
        """Send the assigned tasks to their workers without waiting for the commit."""

    @abstractmethod
    def committed(self) -> None:
        """The write group is in the store."""

    # Leases, by which workers are known

    @abstractmethod
    def is_worker(self, lease: int) -> bool: ...

    @abstractmethod
    def refuse_lease(self, table: AuthTable, who: Identity, lease: int) -> KvError | None:
        """Return an error if the lease belongs to a worker that the user may not control."""

    @abstractmethod
    def lease_revoked(self, group: WriteGroup, lease: int) -> Awaitable[None]:
        """End the attempts of the lease's worker."""

    # The cluster

    @abstractmethod
    def level_requested(self) -> None:
        """A request for a feature level has been applied."""

    @abstractmethod
    def jump(self, group: WriteGroup, revision: int) -> Awaitable[None]:
        """End all that may be ahead of a restored state, and move the fencing tokens to `revision`."""

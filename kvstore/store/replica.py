"""Replica is the interface that all components of a member use: the state, proposals, leadership and time.

KvServer implements it and passes itself to each component, together with the other components that this one needs. So
no component imports KvServer, and imports point in one direction.
"""

from collections.abc import Callable
from typing import Final, Protocol

from kvstore.common import timeouts
from kvstore.errors import LEADER_CHANGED, NO_LEADER, NOT_LEADER, STOPPED, TIMEOUT_LEADER_FAIL, KvError
from kvstore.pb.quota_pb2 import ClusterLimits
from kvstore.pb.rpc_pb2 import ResponseHeader
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.settings.config import ServerConfig
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.applier import AppliedResult
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.receipts import Receipts
from raft.node import Node
from raft.storage.base import LogStorage

CONFIRM_SECONDS: Final = 3.0  # how long `try_linearizable` waits for a quorum by default
# The errors that an election or a shutdown causes. Background work that is interrupted by them logs no warning.
INTERRUPTIONS: Final = (LEADER_CHANGED, NO_LEADER, NOT_LEADER, STOPPED, TIMEOUT_LEADER_FAIL)


class Replica(Protocol):
    config: ServerConfig
    member_id: int
    cluster_id: int
    store: MvccStore
    cluster: ClusterTable  # the members as the store has them
    # `node`, `tasks` and `receipts` are created after the components, so a component's constructor cannot use them.
    node: Node
    tasks: Tasks
    receipts: Receipts
    wall_clock: Callable[[], int]  # nanoseconds since 1970; it may be wrong, so decisions use `agreed_time`

    @property
    def log(self) -> LogStorage:
        """The Raft log."""

    @property
    def leader_id(self) -> int:
        """The leader's member id, or 0 if no leader is known."""

    @property
    def leads(self) -> bool: ...

    def now(self) -> float:
        """Monotonic seconds."""

    def log_time(self) -> int:
        """The timestamp that a log entry created now would get, in nanoseconds. Timers use this clock."""

    def agreed_time(self) -> int:
        """The time confirmed by a majority of the voters' wall clocks, in ns since 1970 (clocks/clocks.py)."""

    def agreed_limits(self) -> ClusterLimits | None:
        """The limits by which the cluster deletes data, or None if they are not known (space/agreement.py)."""

    def propose(self, proposals: list[Proposal]) -> None:
        """Queue requests for the log. Never raises.

        Each proposal's `done` is called exactly once, on the loop, and possibly before this method returns.
        """

    async def propose_one(
        self, op: Op, raw: bytes, user: str = "", auth_revision: int = 0, request_id: str = "", *, tag: bytes = b""
    ) -> AppliedResult:
        """Propose one request, and return its result once this member has applied it. Raises KvError."""

    async def linearizable(self) -> None:
        """Wait until the store holds everything that was acknowledged before this call. Raises KvError."""

    def header_message(self, revision: int) -> ResponseHeader: ...

    def fail(self, error: BaseException) -> None:
        """Make the process exit. Only the first error is reported."""


async def try_linearizable(replica: Replica, seconds: float = 0) -> bool:
    """Wait briefly for the read barrier, in a call that must also work without a quorum. Return whether it passed."""
    try:
        async with timeouts.timeout(seconds or CONFIRM_SECONDS):
            await replica.linearizable()
    except (KvError, TimeoutError):
        return False
    return True

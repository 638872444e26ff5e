"""Once the cluster has reached its limit of leases, each user still gets a few, so that one cannot lock out the others.

A lease has no owner in the replicated state. So each member counts, by user, the leases that it has granted beyond the
limit.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Final, final

from kvstore.errors import KvError, quota_exceeded
from kvstore.pb.rpc_pb2 import LeaseGrantResponse
from kvstore.store.leases.lessor import Lessor
from kvstore.store.state.applier import Result

SHARE_PARTS: Final = 100  # a user's share is 1/SHARE_PARTS of the limit
CHECKED_MAX: Final = 100  # how many of a user's leases one request checks for having been revoked


@final
class LeaseShares:
    def __init__(self, lessor: Lessor) -> None:
        self._lessor = lessor
        self._pending: Counter[str] = Counter()  # the grants in flight, by user
        self._granted: dict[str, list[int]] = defaultdict(list)  # the lease ids, by user

    def reserve(self, user: str, limit: int) -> None:
        """Count a grant that is about to be proposed. Raises KvError if the user has used up its share."""
        share = limit // SHARE_PARTS + 1
        if self._usage(user) >= share:
            self._forget_revoked(user)
        if self._usage(user) >= share:
            raise quota_exceeded(f'the limit of {limit} leases has been reached, and user "{user}" has {share} more')
        self._pending[user] += 1

    def granted(self, user: str, done: Callable[[Result], None], result: Result) -> None:
        """Count the outcome of a reserved grant, and pass the result on to `done`."""
        self._pending[user] -= 1
        if not isinstance(result, KvError):
            self._granted[user].append(LeaseGrantResponse.FromString(result.body).ID)
        done(result)

    def _usage(self, user: str) -> int:
        return len(self._granted[user]) + self._pending[user]

    def _forget_revoked(self, user: str) -> None:
        """Stop counting the user's leases that have been revoked.

        Each call checks only a few leases, in rotation, so that a flood of refused requests stays cheap.
        """
        ids = self._granted[user]
        alive = [id_ for id_ in ids[:CHECKED_MAX] if id_ in self._lessor]
        self._granted[user] = ids[CHECKED_MAX:] + alive

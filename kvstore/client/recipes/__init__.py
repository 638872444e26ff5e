"""Sessions, locks and elections, built on plain keys and leases as in etcd's Go client."""

from typing import cast

from kvstore.client.durations import Duration
from kvstore.client.kv import KeysAndLeases
from kvstore.client.recipes.election import Election
from kvstore.client.recipes.lock import LOCK_TTL, Lock
from kvstore.client.recipes.session import SESSION_TTL, Session
from kvstore.client.types import Bytes


class RecipeCalls:
    """The part of `Client` that creates sessions, locks and elections. They use the client's keys and leases."""

    def session(self, ttl: int = SESSION_TTL) -> Session:
        """Return a session: a lease that is kept alive during an `async with` block, and then revoked with its keys.

        ttl: the seconds after which the lease expires if this process becomes unreachable.

        Several locks and elections can share one session. The end of the block raises `SessionExpired` if the lease was
        lost, unless the program has seen that.
        """
        return Session(cast(KeysAndLeases, self), ttl)

    def lock(
        self, name: Bytes, ttl: int = LOCK_TTL, *, session: Session | None = None, timeout: Duration | None = None
    ) -> Lock:
        """Return a distributed lock, which is granted to one client at a time in order of arrival.

        `async with` waits for the lock, and releases it at the end of the block. It raises `SessionExpired` if the
        lease is lost while waiting, or if the lock was lost before the block ended and the program has not seen that.
        A thread or task that enters a lock that it holds gets `RuntimeError`, or `LockTimeout` if there is a `timeout`.

        name: the name of the lock. `etcdctl lock` and other etcd clients contend for the same lock.
        ttl: the seconds after which the lock is released if its holder becomes unreachable.
        session: an existing session whose lease to use instead of a new lease with `ttl`.
        timeout: how long to wait for other holders before raising `LockTimeout`. 0 tries once, and None has no limit.
        """
        return Lock(cast(KeysAndLeases, self), name, ttl, session, timeout=timeout)

    def election(self, name: Bytes, ttl: int = SESSION_TTL, *, session: Session | None = None) -> Election:
        """Return a leader election, in which one candidate leads at a time.

        Call `campaign` inside `async with` to become the leader. `leader` and `observe` also work outside the block.

        name: the name of the election. `etcdctl elect` and other etcd clients take part in the same election.
        ttl: the seconds after which the next candidate takes over from an unreachable leader.
        session: an existing session whose lease to use instead of a new lease with `ttl`.
        """
        return Election(cast(KeysAndLeases, self), name, ttl, session)

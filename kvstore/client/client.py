"""The asyncio client.

    async with Client(["127.0.0.1:2379", "127.0.0.1:2479"]) as client:
        await client.put("config/color", "green")
        print((await client.get("config/color")).value)
        async with client.watch("config/", prefix=True) as watch:
            async for response in watch: ...

When a member fails, a call is retried on another member (attempts.py). A write carries an idempotency key, so that it
is still applied only once (keyed_write.py). A watch resumes after the last revision that it delivered (watch.py).
"""

import hashlib
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from functools import cached_property
from typing import Final, Literal, Unpack

from kvstore.client.auth import AuthCalls
from kvstore.client.consumer import PREFETCH, Consumer, DeadLetter, dead_letters
from kvstore.client.errors import DataLoss, Unavailable, Unimplemented
from kvstore.client.history import Time
from kvstore.client.recipes.election import Election
from kvstore.client.recipes.lock import LOCK_TTL, Lock
from kvstore.client.recipes.session import SESSION_TTL, Session
from kvstore.client.subscription import Subscription
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics import TopicClient
from kvstore.client.topics.gaps import OnGap
from kvstore.client.topics.options import RetryOptions, SubscriptionOptions, subscription_request
from kvstore.client.types import (
    Alarm,
    AlarmList,
    Bytes,
    ClusterTime,
    Downgrade,
    HashKv,
    MemberAdded,
    MemberList,
    PeerList,
    SnapshotPart,
    Status,
)
from kvstore.pb import peer_pb2, rpc_pb2

DEFRAGMENT_TIMEOUT_SECONDS: Final = 600.0
SNAPSHOT_TIMEOUT_SECONDS: Final = 600.0  # a member builds the whole file before it sends the first byte


class Client(TopicClient):
    """An asyncio client for kvstore or etcd. Use it as an async context manager, on one event loop.

    A failed call raises a `ClientError`: `Unavailable` if no member responds in time, or another subclass from
    `kvstore.client.errors` if the request is rejected.

    endpoints: the members' addresses ("host:port", "http://host:port", "https://host:port" or "unix://PATH"), as a list
        or a comma-separated string. A malformed address raises `ValueError` on first use.
    timeout: the deadline of a call in seconds, including all retries. A method's own `timeout` overrides it.
    dial_timeout: the seconds after which a call that has not been sent fails if it cannot connect to any member.
    tls: the CA to trust and the client certificate to present. It applies to https:// endpoints and to endpoints
        without a scheme.
    user, password: the credentials, if the cluster has authentication enabled.
    make_channel: a function that returns a channel with the `grpc.aio` interface for an endpoint. `tls` does not apply
        to such channels.
    retry_writes: give each write an idempotency key and retry it until the deadline, if the cluster supports that. If
        False, a write is sent only once, as it is to etcd.
    """

    @cached_property
    def auth(self) -> AuthCalls:
        """The calls that manage users, roles and permissions."""
        return AuthCalls(self._calls)

    @cached_property
    def tasks(self) -> TaskCalls:
        """The low-level calls for tasks, queues, schedules and consumer groups. See also `kvstore.tasks`."""
        return TaskCalls(self._calls, self._pool)

    def subscribe(
        self,
        name: str,
        key: Bytes = b"",
        range_end: Bytes | None = None,
        *,
        prefix: bool = False,
        topic: str = "",
        from_revision: int = 0,
        from_time: Time | None = None,
        only_new: bool = False,
        ttl: int = LOCK_TTL,
        on_gap: OnGap | None = None,
        **options: Unpack[RetryOptions],
    ) -> Subscription:
        """Read changes in revision order, resuming at an offset that the cluster stores. Requires kvstore.

        One subscriber per name is active at a time, and `async with` waits until it is this one. Iterate over the
        subscription, and call `done`, `ack` or `failed` for each change. To share messages among consumers, use
        `consume`.

        name: the name of the subscription. A consumer group cannot have the same one.
        ttl: the seconds after which a standby subscriber takes over from an unreachable one.
        on_gap: a function that is called, instead of raising `MessagesPruned`, if unread changes were pruned.

        The other arguments configure a new subscription. An existing one must read the same topic or keys, and takes
        only the options that it does not have yet.

        topic: a topic name or pattern, as for `consume`. `Message.of` converts a change to a message.
        key, range_end, prefix: the keys to read instead, as for `get`. Without a topic or keys, a new subscription
            reads all keys.
        from_revision, from_time, only_new: where to start if no offset is stored yet. The default is the first change.
        retries: how many times a failed change is retried before it is dead-lettered. By default, none is skipped.
        backoff: the seconds before the first retry, doubled for each further retry. The default is 1.
        run_timeout: the seconds that the handler may take for a change. The default is no limit.
        """
        return Subscription(
            self,
            self._calls,
            self.tasks,
            name,
            key,
            range_end,
            prefix=prefix,
            from_revision=from_revision,
            from_time=from_time,
            only_new=only_new,
            ttl=ttl,
            topic=topic,
            on_gap=on_gap,
            **options,
        )

    def consume(
        self,
        name: str,
        key: Bytes = b"",
        *,
        prefetch: int = PREFETCH,
        ttl: int = LOCK_TTL,
        at_once: int | None = None,
        on_gap: OnGap | None = None,
        **options: Unpack[SubscriptionOptions],
    ) -> Consumer:
        """Join a consumer group, in which each message is assigned to one consumer at a time. Requires kvstore.

        `async with` creates the group's subscription if it does not exist. Iterate over the consumer, and call `done`,
        `ack` or `failed` for each message. Delivery is at-least-once. Messages with the same key are delivered one at a
        time, in order.

        name: the name of the consumer group.
        prefetch: the maximum number of unacknowledged messages that this consumer holds.
        at_once: the former name of `prefetch`.
        ttl: the seconds after which the messages of an unreachable consumer are reassigned.
        on_gap: a function that is called, instead of raising `MessagesPruned`, if unread messages were pruned.

        The other arguments configure a new subscription. An existing one must read the same topic or keys.

        topic: a topic name, or a pattern in which `*` matches any text and `?` any character.
        key, range_end, prefix: the keys whose changes to read instead, as for `get`. Without a topic or keys, the
            subscription must already exist.
        from_revision, from_time, only_new: where to start. The default is the first message.
        retries: how many times a failed message is retried before it is dead-lettered. The default is 3.
        backoff: the seconds before the first retry, doubled for each further retry. The default is 1.
        run_timeout: the seconds that the handler may take for a message. The default is no limit.
        """
        request = subscription_request(name, key, keep=True, **options)
        prefetch = prefetch if at_once is None else at_once
        return Consumer(self, self.tasks, request, prefetch, ttl, self._calls.timeout, on_gap)

    async def set_subscription(
        self,
        name: str,
        key: Bytes = b"",
        *,
        ordered: bool = False,
        timeout: float | None = None,
        **options: Unpack[SubscriptionOptions],
    ) -> None:
        """Create, change or seek a subscription of either kind. Whatever is not given stays as it is.

        name: the name of the subscription.
        ordered: create an ordered subscription instead of a consumer group. An existing subscription keeps its kind.
        key, range_end, prefix, topic: what to read, as for `consume`. A new subscription needs a topic or keys.
        from_revision, from_time, only_new: seek. Each message from there on is delivered once, also to running
            consumers. Raises `RevisionError` if the point is in the future or has been pruned.
        retries, backoff, run_timeout: as for `consume`. A `run_timeout` of 0 and `retries=math.inf` remove the limit.
        """
        request = subscription_request(name, key, keep=False, **options)
        if ordered:
            await self._calls.repeat(lambda e: e.tasks.SetOrderedSubscription, request, timeout)
        else:
            await self.tasks.set_subscription(request, timeout=timeout)

    def dead_letters(self, name: str) -> AsyncGenerator[DeadLetter, None]:
        """Iterate over the dead-lettered messages of a subscription of either kind.

        name: the name of the subscription. Raises `NotFound` if it does not exist.
        """
        return dead_letters(self, self.tasks, name)

    parked = dead_letters  # the former name

    # ---- locks and elections ----

    def session(self, ttl: int = SESSION_TTL) -> Session:
        """Return a session: a lease that is kept alive during an `async with` block, and then revoked with its keys.

        ttl: the seconds after which the lease expires if this process becomes unreachable.

        Several locks and elections can share one session.
        """
        return Session(self, ttl)

    def lock(self, name: Bytes, ttl: int = LOCK_TTL, *, session: Session | None = None) -> Lock:
        """Return a distributed lock, which is granted to one client at a time in order of arrival.

        `async with` waits for the lock without a timeout, and releases it at the end of the block. It raises
        `SessionExpired` if the lease is lost while waiting.

        name: the name of the lock. `etcdctl lock` and other etcd clients contend for the same lock.
        ttl: the seconds after which the lock is released if its holder becomes unreachable.
        session: an existing session whose lease to use instead of a new lease with `ttl`.
        """
        return Lock(self, name, ttl, session)

    def election(self, name: Bytes, ttl: int = SESSION_TTL, *, session: Session | None = None) -> Election:
        """Return a leader election, in which one candidate leads at a time.

        Call `campaign` inside `async with` to become the leader. `leader` and `observe` also work outside the block.

        name: the name of the election. `etcdctl elect` and other etcd clients take part in the same election.
        ttl: the seconds after which the next candidate takes over from an unreachable leader.
        session: an existing session whose lease to use instead of a new lease with `ttl`.
        """
        return Election(self, name, ttl, session)

    # ---- the cluster ----

    async def member_list(self, *, linearizable: bool = True, timeout: float | None = None) -> MemberList:
        """Return the members of the cluster and their addresses.

        linearizable: if False, return the serving member's local view, which is available without a quorum.
        """
        request = rpc_pb2.MemberListRequest(linearizable=linearizable)
        return MemberList.of(await self._calls.read(lambda e: e.cluster.MemberList, request, timeout))

    async def refresh_endpoints(self, *, timeout: float | None = None) -> None:
        """Fetch the addresses of all voting members and add them to this client's endpoints for failover.

        Call it again after membership changes. The addresses are the members' `--advertise-client-urls`, which must be
        reachable from this program.
        """
        found = (await self.member_list(linearizable=False, timeout=timeout)).members
        self._pool.learn([url for one in found if one.name and not one.is_learner for url in one.client_urls])

    sync = refresh_endpoints  # the former name

    async def peers(self, *, timeout: float | None = None) -> PeerList:
        """Return each member's reachability and replication lag, and the autopilot's next action for it.

        This call needs neither a leader nor a quorum.
        """
        request = peer_pb2.ListPeersRequest()
        try:
            return PeerList.of(await self._calls.read(lambda e: e.peers.List, request, timeout))
        except Unimplemented:  # an older member; during an upgrade, other members may support the call
            for endpoint in self._pool.endpoints:
                with suppress(Unimplemented, Unavailable):
                    return PeerList.of(await self._calls.read(lambda e: e.peers.List, request, timeout, endpoint.url))
            raise

    async def set_voters(self, voters: int | None, *, timeout: float | None = None) -> None:
        """Set the target number of voters. The cluster promotes learners or demotes voters to reach it.

        voters: preferably an odd number. With None, every member votes, up to the leader's `--voters-max`.
        """
        request = peer_pb2.SetVotersRequest(voters=voters or 0)
        await self._calls.mutate(lambda e: e.peers.SetVoters, request, timeout)

    async def cluster_time(self, *, timeout: float | None = None) -> ClusterTime:
        """Return the cluster time, which timestamps changes and starts tasks, and each member's clock skew."""
        return ClusterTime.of(await self._calls.read(lambda e: e.peers.Time, peer_pb2.TimeRequest(), timeout))

    async def correct_time(self, *, timeout: float | None = None) -> float:
        """Reset a cluster time that has run ahead of the voters' clocks. Returns the correction in seconds."""
        request = peer_pb2.CorrectTimeRequest()
        return (await self._calls.mutate(lambda e: e.peers.CorrectTime, request, timeout)).corrected / 1e9

    async def feature_level(self, *, timeout: float | None = None) -> int:
        """Return the cluster's feature level. Raises `Unimplemented` if the member predates level 3, or is etcd."""
        return (await self._calls.read(lambda e: e.peers.Features, peer_pb2.FeaturesRequest(), timeout)).level

    async def raise_feature_level(self, *, timeout: float | None = None) -> int:
        """Raise the feature level to the newest and return it. No member can be rolled back afterwards. Requires root.

        Raises `PreconditionFailed` if a member runs an older release, and `Unavailable` if one is unreachable.
        """
        request = peer_pb2.RaiseFeatureLevelRequest()
        return (await self._calls.mutate(lambda e: e.peers.RaiseFeatureLevel, request, timeout)).level

    async def member_invite(self, ttl: int = 3600, *, timeout: float | None = None) -> str:
        """Return a token that lets one new member join with `kvstore serve --join ADDRESS --join-token TOKEN`.

        ttl: the seconds for which the token is valid.
        """
        request = peer_pb2.InviteRequest(seconds=ttl)
        return (await self._calls.mutate(lambda e: e.peers.Invite, request, timeout)).token

    async def member_add(
        self, peer_urls: Sequence[str], *, learner: bool = False, timeout: float | None = None
    ) -> MemberAdded:
        """Add a member to the cluster. Start it afterwards with `--initial-cluster-state=existing`.

        peer_urls: the addresses at which the other members will reach the new member.
        learner: add it as a learner, which receives all data but does not vote until `member_promote`.

        Raises `ClientError` if too few members are connected to add one safely.
        """
        request = rpc_pb2.MemberAddRequest(peerURLs=peer_urls, isLearner=learner)
        return MemberAdded.of(await self._calls.mutate(lambda e: e.cluster.MemberAdd, request, timeout))

    async def member_remove(self, member_id: int, *, timeout: float | None = None) -> MemberList:
        """Remove a member permanently and return the remaining members. Its process exits, and its id is not reused.

        member_id: an id from `member_list`. Raises `NotFound` if there is no such member.
        """
        request = rpc_pb2.MemberRemoveRequest(ID=member_id)
        return MemberList.of(await self._calls.mutate(lambda e: e.cluster.MemberRemove, request, timeout))

    async def member_update(
        self, member_id: int, peer_urls: Sequence[str], *, timeout: float | None = None
    ) -> MemberList:
        """Replace a member's peer URLs.

        member_id: an id from `member_list`. Raises `NotFound` if there is no such member.
        peer_urls: the addresses at which the other members will reach the member.
        """
        request = rpc_pb2.MemberUpdateRequest(ID=member_id, peerURLs=peer_urls)
        return MemberList.of(await self._calls.mutate(lambda e: e.cluster.MemberUpdate, request, timeout))

    async def member_promote(self, member_id: int, *, timeout: float | None = None) -> MemberList:
        """Promote a learner to a voter.

        member_id: an id from `member_list`. Raises `PreconditionFailed` until the learner has caught up.
        """
        request = rpc_pb2.MemberPromoteRequest(ID=member_id)
        return MemberList.of(await self._calls.mutate(lambda e: e.cluster.MemberPromote, request, timeout))

    async def move_leader(self, member_id: int, *, timeout: float | None = None) -> None:
        """Transfer leadership to another member. The current leader must be this client's only endpoint.

        member_id: the id of a voter.
        """
        request = rpc_pb2.MoveLeaderRequest(targetID=member_id)
        await self._calls.mutate(lambda e: e.maintenance.MoveLeader, request, timeout)

    async def status(self, endpoint: str | None = None, *, timeout: float | None = None) -> Status:
        """Return a member's version, database size, Raft state and errors.

        endpoint: the address of the member, or None for any member.
        """
        request = rpc_pb2.StatusRequest()
        return Status.of(await self._calls.read(lambda e: e.maintenance.Status, request, timeout, endpoint))

    async def hash_kv(self, endpoint: str | None = None, *, revision: int = 0, timeout: float | None = None) -> HashKv:
        """Return a hash of a member's keys. Different hashes at the same revisions indicate corruption.

        endpoint: the address of the member, or None for any member.
        revision: the last revision to include, or 0 for the current revision.
        """
        request = rpc_pb2.HashKVRequest(revision=revision)
        return HashKv.of(await self._calls.read(lambda e: e.maintenance.HashKV, request, timeout, endpoint))

    async def snapshot(
        self, endpoint: str | None = None, *, timeout: float = SNAPSHOT_TIMEOUT_SECONDS
    ) -> AsyncGenerator[SnapshotPart, None]:
        """Stream a snapshot of a member. Concatenate the `blob` of each part to obtain the snapshot file.

        endpoint: the address of the member, or None for any member.
        timeout: the seconds to wait for each part. The member builds the whole file before it sends the first part.

        Raises `DataLoss` if the checksum does not match, and `Unavailable` if the connection breaks. A download cannot
        be resumed, because another member would produce a different file.
        """
        stream = await self._calls.open(lambda e: e.maintenance.Snapshot, rpc_pb2.SnapshotRequest(), timeout, endpoint)
        digest = hashlib.sha256()
        last = b""
        async with aclosing(stream.messages(timeout)) as messages:
            async for message in messages:
                part = SnapshotPart.of(message)
                digest.update(last)
                last = part.blob
                yield part
        if last != digest.digest():
            raise DataLoss("the received snapshot is corrupt or incomplete")

    async def backup(self, endpoint: str | None = None, *, timeout: float = 60.0) -> AsyncGenerator[SnapshotPart, None]:
        """Stream a complete, unencrypted backup of a member. Concatenate the `blob` of each part to obtain the file.

        endpoint: the address of the member, or None for any member.
        timeout: the seconds to wait for each part.

        A part's `remaining` counts the bytes of the store before compression. Raises `Unavailable` if the connection
        breaks; the download cannot be resumed.
        """
        stream = await self._calls.open(lambda e: e.peers.Backup, peer_pb2.BackupRequest(), timeout, endpoint)
        async with aclosing(stream.messages(timeout)) as messages:
            async for message in messages:
                yield SnapshotPart.of(message)

    async def alarms(self, *, timeout: float | None = None) -> AlarmList:
        """Return the active alarms.

        NOSPACE means that the quota is exhausted, and rejects writes that need more space. CORRUPT means that a
        member's data is corrupt, and rejects all writes.
        """
        request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET)
        return AlarmList.of(await self._calls.read(lambda e: e.maintenance.Alarm, request, timeout))

    async def alarm_disarm(self, alarm: Alarm, *, timeout: float | None = None) -> AlarmList:
        """Clear an alarm after freeing space or replacing the corrupt member. Returns the cleared alarms.

        alarm: an alarm returned by `alarms`.
        """
        off, kind = rpc_pb2.AlarmRequest.DEACTIVATE, rpc_pb2.AlarmType.Value(alarm.type)
        request = rpc_pb2.AlarmRequest(action=off, memberID=alarm.member_id, alarm=kind)
        return AlarmList.of(await self._calls.mutate(lambda e: e.maintenance.Alarm, request, timeout))

    async def defragment(self, endpoint: str, *, timeout: float = DEFRAGMENT_TIMEOUT_SECONDS) -> None:
        """Make a member return unused disk space to the operating system. It keeps serving requests meanwhile.

        endpoint: the address of the member.
        """
        await self._calls.read(lambda e: e.maintenance.Defragment, rpc_pb2.DefragmentRequest(), timeout, endpoint)

    async def downgrade(
        self, action: Literal["validate", "enable", "cancel"], version: str = "", *, timeout: float | None = None
    ) -> Downgrade:
        """Prepare the cluster for members of the previous minor version.

        action: "validate" checks whether a downgrade is possible, "enable" starts it, and "cancel" cancels it.
        version: the target version, such as "3.5". It is not needed to cancel.

        Raises `InvalidRequest` or `PreconditionFailed` if the downgrade is not possible.
        """
        wanted = rpc_pb2.DowngradeRequest.DowngradeAction.Value(action.upper())
        request = rpc_pb2.DowngradeRequest(action=wanted, version=version)
        return Downgrade.of(await self._calls.mutate(lambda e: e.maintenance.Downgrade, request, timeout))

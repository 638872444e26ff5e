"""The asyncio client of a cluster.

    async with Client(["127.0.0.1:2379", "127.0.0.1:2479"]) as client:
        await client.put("config/color", "green")
        print((await client.get("config/color")).value)
        async with client.watch("config/", prefix=True) as watch:
            async for response in watch: ...

When a member fails, reads are tried on another one, and mutations only while it is certain that they were not sent
(calls.py). A watch continues after the last revision that it delivered (watch.py).
"""

import hashlib
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from functools import cached_property
from typing import Final, Literal, Unpack

from kvstore.client.auth import AuthCalls
from kvstore.client.consumer import (
    PREFETCH,
    Consumer,
    DeadLetter,
    SubscriptionOptions,
    dead_letters,
    subscription_request,
)
from kvstore.client.election import Election
from kvstore.client.errors import DataLoss, Unavailable, Unimplemented
from kvstore.client.history import Time
from kvstore.client.lock import LOCK_TTL, Lock
from kvstore.client.session import SESSION_TTL, Session
from kvstore.client.subscription import Subscription
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics import TopicClient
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
from kvstore.common.topics import topic_key
from kvstore.pb import peer_pb2, rpc_pb2

DEFRAGMENT_TIMEOUT_SECONDS: Final = 600.0
SNAPSHOT_TIMEOUT_SECONDS: Final = 600.0  # a member makes the whole file before it sends the first byte


class Client(TopicClient):
    """Use it as an async context manager, on one event loop.

    Calls raise a ClientError: Unavailable if no member answers in time, others if the request is refused. The kinds are
    in kvstore.client.errors.

    endpoints: "host:port", "http://host:port", "https://host:port" or "unix://PATH" of each member, as a list or as one
    str with commas. A malformed one raises ValueError on first use.
    timeout: how many seconds a call may take, over all its attempts. Each method also takes a `timeout` of its own.
    dial_timeout: after how many seconds a call gives up if it cannot connect to any member.
    tls: which certificates to trust and to show, at https:// endpoints and at those without a scheme.
    user, password: needed if the cluster has authentication enabled.
    make_channel: makes the channel to an endpoint, with the methods of grpc.aio's; `tls` does not apply to it.
    """

    @cached_property
    def auth(self) -> AuthCalls:
        """Users, roles and permissions."""
        return AuthCalls(self._calls)

    @cached_property
    def tasks(self) -> TaskCalls:
        """Tasks as the wire has them; programs use kvstore.tasks."""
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
    ) -> Subscription:
        """Read all changes of some keys in order, and go on where the last reader of this name was. Needs kvstore.

        `async with` waits for the turn, since one reads at a time. Then iterate, and call `done` for each change.

        name: of the subscription, whose place the cluster keeps.
        key, range_end, prefix: which keys, as for `get`; "" means all.
        topic: or this topic; `Message.of` shows a change as a message.
        from_revision, from_time, only_new: where the first reader ever begins; none of them: with the first change.
        ttl: after how many seconds the next one has the turn when the cluster no longer hears from the reader.
        """
        if topic:
            key, prefix = topic_key(topic), True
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
        )

    def consume(
        self,
        name: str,
        key: Bytes = b"",
        *,
        prefetch: int = PREFETCH,
        ttl: int = LOCK_TTL,
        at_once: int | None = None,
        **options: Unpack[SubscriptionOptions],
    ) -> Consumer:
        """Read messages that many readers share: each goes to one of them. Needs kvstore.

        `async with` makes the subscription if there is none with this name. Then iterate, and call `done` for each
        message, or `failed`. Those with the same key come one after the other, each when the one before is done.

        name: of the subscription; whoever gives the same shares the messages.
        prefetch: the maximum number of unacknowledged messages that this consumer holds.
        at_once: the former name of `prefetch`.
        ttl: after how many seconds others get what it has when the cluster no longer hears from it.

        The others are for a new subscription; one that is there has to read the same.

        topic: a topic, or a pattern of names, in which * is any text and ? any character.
        key, range_end, prefix: or all changes of these keys, as for `get`. With neither, it has to be there.
        from_revision, from_time, only_new: where it begins; none of them: with the first message.
        retries: how often a message that has failed is tried again, before it is parked; 3 without it.
        backoff: seconds before the first of these, then twice as many each time; 1 without it.
        run_timeout: for how many seconds a reader may have a message that it has not ended; without it, no limit.
        """
        request = subscription_request(name, key, keep=True, **options)
        return Consumer(self, self.tasks, request, prefetch if at_once is None else at_once, ttl, self._calls.timeout)

    async def set_subscription(
        self, name: str, key: Bytes = b"", *, timeout: float | None = None, **options: Unpack[SubscriptionOptions]
    ) -> None:
        """Make a subscription with many readers, or change one. It goes on where it was, unless a beginning is given.

        name: of the subscription.
        key, range_end, prefix, topic: what it reads, as for `consume`.
        from_revision, from_time, only_new: where it begins.
        retries, backoff, run_timeout: as for `consume`.
        """
        await self.tasks.set_subscription(subscription_request(name, key, keep=False, **options), timeout=timeout)

    def dead_letters(self, name: str) -> AsyncGenerator[DeadLetter, None]:
        """Messages of a subscription that have failed too often, to look at. Iterate over it.

        name: of the subscription, as for `consume`.
        """
        return dead_letters(self, self.tasks, name)

    parked = dead_letters  # the former name

    # ---- locks and elections ----

    def session(self, ttl: int = SESSION_TTL) -> Session:
        """A lease that is kept alive for as long as an `async with` block runs, and then ended together with its keys.

        ttl: after how many seconds the cluster ends it when it no longer hears from this process.

        Several locks and elections can share one.
        """
        return Session(self, ttl)

    def lock(self, name: Bytes, ttl: int = LOCK_TTL, *, session: Session | None = None) -> Lock:
        """A lock that one client holds at a time, the others in the order in which they came.

        `async with` waits for it, however long that takes, and gives it back at the end. Raises SessionExpired if the
        cluster loses sight of this process meanwhile.

        name: whoever names the same waits for the same; `etcdctl lock` and other clients of etcd too.
        ttl: after how many seconds the lock goes to the next one when the cluster no longer hears from its holder.
        session: use the lease of this session, instead of one with `ttl`.
        """
        return Lock(self, name, ttl, session)

    def election(self, name: Bytes, ttl: int = SESSION_TTL, *, session: Session | None = None) -> Election:
        """An election: of all who campaign for a name, one leads at a time.

        Inside of `async with`, `campaign` returns when we lead. Without it, `leader` and `observe` tell who does.

        name: whoever names the same stands in the same election; `etcdctl elect` and other clients of etcd too.
        ttl: after how many seconds the next one leads when the cluster no longer hears from the leader.
        session: use the lease of this session, instead of one with `ttl`.
        """
        return Election(self, name, ttl, session)

    # ---- the cluster ----

    async def member_list(self, *, linearizable: bool = True, timeout: float | None = None) -> MemberList:
        """The members of the cluster, with their addresses.

        linearizable: False takes what the asked member knows, also when there is no majority.
        """
        request = rpc_pb2.MemberListRequest(linearizable=linearizable)
        return MemberList.of(await self._calls.read(lambda e: e.cluster.MemberList, request, timeout))

    async def refresh_endpoints(self, *, timeout: float | None = None) -> None:
        """Learn the addresses of all members from any one, and use them from now on when the given ones fail.

        Call it again when members may have come or gone. It takes what members say of themselves
        (--advertise-client-urls), so that has to be right from where this program runs.
        """
        found = (await self.member_list(linearizable=False, timeout=timeout)).members
        self._pool.learn([url for one in found if one.name and not one.is_learner for url in one.client_urls])

    sync = refresh_endpoints  # the former name

    async def peers(self, *, timeout: float | None = None) -> PeerList:
        """How the members see each other: who reaches whom, who lags, and what the leader will do next about whom.

        It needs neither a leader nor a majority.
        """
        request = peer_pb2.ListPeersRequest()
        try:
            return PeerList.of(await self._calls.read(lambda e: e.peers.List, request, timeout))
        except Unimplemented:  # by a member of an older version; while a cluster is upgraded, others may know it
            for endpoint in self._pool.endpoints:
                with suppress(Unimplemented, Unavailable):
                    return PeerList.of(await self._calls.read(lambda e: e.peers.List, request, timeout, endpoint.url))
            raise

    async def set_voters(self, voters: int | None, *, timeout: float | None = None) -> None:
        """Say how many members shall vote. The cluster gives votes to learners, or makes learners of voters.

        voters: an odd number makes the most of them; None: as many as come, up to --voters-max of the leader.
        """
        request = peer_pb2.SetVotersRequest(voters=voters or 0)
        await self._calls.mutate(lambda e: e.peers.SetVoters, request, timeout)

    async def cluster_time(self, *, timeout: float | None = None) -> ClusterTime:
        """Return the cluster's time, which dates changes and starts tasks, and the skew of each member's clock."""
        return ClusterTime.of(await self._calls.read(lambda e: e.peers.Time, peer_pb2.TimeRequest(), timeout))

    async def correct_time(self, *, timeout: float | None = None) -> float:
        """Set a cluster time that has run ahead back to the time of the voters' clocks. Returns by how many seconds."""
        request = peer_pb2.CorrectTimeRequest()
        return (await self._calls.mutate(lambda e: e.peers.CorrectTime, request, timeout)).corrected / 1e9

    async def member_invite(self, ttl: int = 3600, *, timeout: float | None = None) -> str:
        """A token with which one new member may join: `kvstore serve --join ADDRESS --join-token TOKEN`.

        ttl: for how many seconds it is good.
        """
        request = peer_pb2.InviteRequest(seconds=ttl)
        return (await self._calls.mutate(lambda e: e.peers.Invite, request, timeout)).token

    async def member_add(
        self, peer_urls: Sequence[str], *, learner: bool = False, timeout: float | None = None
    ) -> MemberAdded:
        """Admit a new member. Start it afterwards, with --initial-cluster-state=existing.

        peer_urls: where the others will reach it.
        learner: it gets all data, but no vote until `member_promote`.

        Raises ClientError while too few members are connected for it to be safe.
        """
        request = rpc_pb2.MemberAddRequest(peerURLs=peer_urls, isLearner=learner)
        return MemberAdded.of(await self._calls.mutate(lambda e: e.cluster.MemberAdd, request, timeout))

    async def member_remove(self, member_id: int, *, timeout: float | None = None) -> MemberList:
        """Remove a member for good: its process ends, and its id is never used again. Returns the remaining ones.

        member_id: its id, as `member_list` has it. Raises NotFound if there is no such member.
        """
        request = rpc_pb2.MemberRemoveRequest(ID=member_id)
        return MemberList.of(await self._calls.mutate(lambda e: e.cluster.MemberRemove, request, timeout))

    async def member_update(
        self, member_id: int, peer_urls: Sequence[str], *, timeout: float | None = None
    ) -> MemberList:
        """Change where the other members reach one.

        member_id: its id, as `member_list` has it. Raises NotFound if there is no such member.
        peer_urls: its new addresses; they replace the old ones.
        """
        request = rpc_pb2.MemberUpdateRequest(ID=member_id, peerURLs=peer_urls)
        return MemberList.of(await self._calls.mutate(lambda e: e.cluster.MemberUpdate, request, timeout))

    async def member_promote(self, member_id: int, *, timeout: float | None = None) -> MemberList:
        """Give a learner a vote.

        member_id: its id, as `member_list` has it. Raises PreconditionFailed until it has caught up with the leader.
        """
        request = rpc_pb2.MemberPromoteRequest(ID=member_id)
        return MemberList.of(await self._calls.mutate(lambda e: e.cluster.MemberPromote, request, timeout))

    async def move_leader(self, member_id: int, *, timeout: float | None = None) -> None:
        """Let another member lead. Only the leader can do it: it must be the one endpoint of this client.

        member_id: the id of a member with a vote.
        """
        request = rpc_pb2.MoveLeaderRequest(targetID=member_id)
        await self._calls.mutate(lambda e: e.maintenance.MoveLeader, request, timeout)

    async def status(self, endpoint: str | None = None, *, timeout: float | None = None) -> Status:
        """How a member is: its version, the size of its data, who leads, and what is wrong with it.

        endpoint: the address of the member to ask; None: any.
        """
        request = rpc_pb2.StatusRequest()
        return Status.of(await self._calls.read(lambda e: e.maintenance.Status, request, timeout, endpoint))

    async def hash_kv(self, endpoint: str | None = None, *, revision: int = 0, timeout: float | None = None) -> HashKv:
        """A hash of the data of a member. It is the same on all members, unless one is damaged.

        endpoint: the address of the member to ask; None: any.
        revision: hash what there was up to this revision; 0: up to the newest.
        """
        request = rpc_pb2.HashKVRequest(revision=revision)
        return HashKv.of(await self._calls.read(lambda e: e.maintenance.HashKV, request, timeout, endpoint))

    async def snapshot(
        self, endpoint: str | None = None, *, timeout: float = SNAPSHOT_TIMEOUT_SECONDS
    ) -> AsyncGenerator[SnapshotPart, None]:
        """Save the whole state of a member: write the `blob` of each part one after the other into a file.

        endpoint: the address of the member to ask; None: any.
        timeout: seconds for each part. The first comes when the member has made the whole file.

        Raises DataLoss if the file arrives damaged, and Unavailable if the connection breaks: begin anew then, since
        another member's file would be a different one.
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
            raise DataLoss("the snapshot arrived damaged or incomplete")

    async def alarms(self, *, timeout: float | None = None) -> AlarmList:
        """The alarms that are raised: NOSPACE when the quota is used up, CORRUPT when a member's data is damaged.

        NOSPACE refuses whatever needs more space, CORRUPT every change.
        """
        request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET)
        return AlarmList.of(await self._calls.read(lambda e: e.maintenance.Alarm, request, timeout))

    async def alarm_disarm(self, alarm: Alarm, *, timeout: float | None = None) -> AlarmList:
        """Take an alarm back, once there is space again or the damaged member is replaced. Returns what was taken back.

        alarm: one of those that `alarms` returns.
        """
        off, kind = rpc_pb2.AlarmRequest.DEACTIVATE, rpc_pb2.AlarmType.Value(alarm.type)
        request = rpc_pb2.AlarmRequest(action=off, memberID=alarm.member_id, alarm=kind)
        return AlarmList.of(await self._calls.mutate(lambda e: e.maintenance.Alarm, request, timeout))

    async def defragment(self, endpoint: str, *, timeout: float = DEFRAGMENT_TIMEOUT_SECONDS) -> None:
        """Let a member return unused disk space to the system. It goes on serving meanwhile.

        endpoint: the address of the member.
        """
        await self._calls.read(lambda e: e.maintenance.Defragment, rpc_pb2.DefragmentRequest(), timeout, endpoint)

    async def downgrade(
        self, action: Literal["validate", "enable", "cancel"], version: str = "", *, timeout: float | None = None
    ) -> Downgrade:
        """Prepare the cluster for members of the minor version before this one.

        action: "validate" asks whether it is possible, "enable" begins it, "cancel" takes that back.
        version: the version to go to, such as "3.5"; not needed to cancel.

        Raises InvalidRequest or PreconditionFailed if it is not possible.
        """
        wanted = rpc_pb2.DowngradeRequest.DowngradeAction.Value(action.upper())
        request = rpc_pb2.DowngradeRequest(action=wanted, version=version)
        return Downgrade.of(await self._calls.mutate(lambda e: e.maintenance.Downgrade, request, timeout))

"""The cluster version, which says what all members can do. It is the lowest version of any member.

    every 5 s, and when something may have changed: the leader asks all started members --> the lowest --> the log

While a member does not answer, nothing is decided, because nobody knows what it can do. During a downgrade the cluster
version changes to the target at once, so that older members can read what is written from then on. The downgrade is
over when all members have the target's version (etcd 3.6).
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import CLUSTER_VERSION_UNAVAILABLE, NO_INFLIGHT_DOWNGRADE, NOT_CAPABLE, Code, KvError
from kvstore.mvcc import schema
from kvstore.pb.command_pb2 import ClusterVersion, FeatureLevel
from kvstore.pb.peer_pb2 import MembersRequest, MemberView
from kvstore.pb.rpc_pb2 import DowngradeInfo, DowngradeRequest, DowngradeResponse
from kvstore.server.background import Background
from kvstore.server.members.leader_calls import MEMBERS, LeaderCalls
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica
from kvstore.state.command import Op
from kvstore.state.versions import Minor, check_downgrade, downgrade_body, long, may_become, parse_minor, read_versions
from kvstore.version import CLUSTER_VERSION, ETCD_VERSION

log = structlog.get_logger(__name__)

LOOK_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.2  # instead, until there is a first decision
ANSWER_SECONDS: Final = 1.0
OWN: Final = parse_minor(ETCD_VERSION) or (0, 0)


@final
class ClusterVersions:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._has_tasks = self._has_history = self._has_subscriptions = False  # all members know them
        self._has_acks = False
        self._ask_acks_at = 0.0
        self._raising: asyncio.Future[None] | None = None  # the first attempt to raise the feature level
        self._raise_at = 0.0  # when to try again
        self._not_raised = ""  # why the last attempt failed
        self._asking = Background()
        self._changed = asyncio.Event()
        self._decided = asyncio.Event()
        self.refresh()

    def refresh(self) -> None:
        """The version or the members may have changed in the state."""
        self.state = read_versions(self._replica.store.get)
        if self.state.cluster is not None:
            self._decided.set()
        self._changed.set()

    def leader_changed(self) -> None:
        self._changed.set()

    @property
    def cluster(self) -> str:
        """The version for clients. Some of them parse it, so before the first decision it is the most likely one."""
        return CLUSTER_VERSION if self.state.cluster is None else long(self.state.cluster)

    @property
    def downgrade_info(self) -> DowngradeInfo:
        target = self.state.target
        return DowngradeInfo(enabled=target is not None, targetVersion="" if target is None else long(target))

    async def wait_decided(self) -> None:
        """Call it before proposing a request that older versions do not know. Raises KvError."""
        try:
            async with asyncio.timeout(self._replica.config.request_timeout):
                await self._decided.wait()
        except TimeoutError:
            raise NOT_CAPABLE.fresh() from None

    async def downgrade(self, request: DowngradeRequest) -> DowngradeResponse:
        """Returns the response without its header. Raises KvError."""
        await self._replica.linearizable()
        try:
            return await self._downgrade(request)
        except KvError as error:
            if error != NO_INFLIGHT_DOWNGRADE:
                raise
            return DowngradeResponse.FromString(downgrade_body(self.state))  # as in etcd 3.6: it is over already

    async def _downgrade(self, request: DowngradeRequest) -> DowngradeResponse:
        check_downgrade(self.state, request)
        if request.action == DowngradeRequest.VALIDATE:
            return DowngradeResponse.FromString(downgrade_body(self.state))
        if self.state.cluster is None:
            raise CLUSTER_VERSION_UNAVAILABLE.fresh()
        # Apply checks it again, because another request may come first.
        result = await self._replica.propose_one(Op.DOWNGRADE, request.SerializeToString())
        log.info("downgrade", action=DowngradeRequest.DowngradeAction.Name(request.action), version=request.version)
        return DowngradeResponse.FromString(result.body)

    # While this member leads

    async def run(self) -> None:
        while True:
            self._changed.clear()
            if self._replica.leads:
                try:
                    await self._decide()
                except KvError as error:
                    log.debug("could not change the cluster version", reason=error.message)
            undecided = self.state.cluster is None
            try:
                async with asyncio.timeout(RETRY_SECONDS if undecided else LOOK_SECONDS):
                    await self._changed.wait()
            except TimeoutError:
                continue

    async def _decide(self) -> None:
        if self._replica.store.task_bytes:  # timers and subscriptions go on without any request of a client
            await self.prefer_level()
        found = await self._ask_all()
        if found is None:
            return
        state = self.state
        wanted = min(found) if state.target is None else state.target
        if may_become(state, wanted):
            request = ClusterVersion(version=long(wanted))
            await self._replica.propose_one(Op.CLUSTER_VERSION, request.SerializeToString())
            log.info("cluster version", version=long(wanted))
        if state.target is not None and set(found) == {state.target}:
            over = DowngradeRequest(action=DowngradeRequest.CANCEL)
            await self._replica.propose_one(Op.DOWNGRADE, over.SerializeToString())
            log.info("the downgrade is done", version=long(state.target))

    # The feature level is raised by the first request that needs it, so that a cluster without such requests can still
    # go back to an earlier version.

    async def require_level(self, what: str) -> None:
        """Raise the feature level for a request that older versions do not know. Raises KvError."""
        if self._replica.store.feature_level >= schema.LEVEL_NEWEST:
            return
        for member in self._peers.table():
            if not member.name:
                reason = f"{member.id:x} has not started yet"
                raise KvError(Code.UNAVAILABLE, f"kvstore: {what} needs all members; {reason}")
        await self._check_all(
            what, f"feature level {schema.LEVEL_NEWEST}", lambda view: view.feature_level >= schema.LEVEL_NEWEST
        )
        level = FeatureLevel(level=schema.LEVEL_NEWEST)
        await self._replica.propose_one(Op.FEATURE_LEVEL, level.SerializeToString())
        log.info("raised the feature level", level=level.level)

    async def prefer_level(self) -> None:
        """Try to raise it for a request that is safer at the newest level, and works at any.

        Only the first attempt is awaited. So a member that is old or down does not slow such requests down.
        """
        if self._replica.store.feature_level >= schema.LEVEL_NEWEST:
            return
        if self._raising is None:
            self._raising = asyncio.get_running_loop().create_future()
        if self._replica.now() >= self._raise_at:
            self._raise_at = self._replica.now() + LOOK_SECONDS
            self._asking.start(self._try_level(self._raising))
        await asyncio.shield(self._raising)

    async def _try_level(self, tried: "asyncio.Future[None]") -> None:
        try:
            await self.require_level("raising it")
        except KvError as error:
            if error.message != self._not_raised:
                log.info("the feature level stays as it is for now", reason=error.message)
            self._not_raised = error.message
        finally:
            if not tried.done():
                tried.set_result(None)

    def with_tasks(self, go_on: Callable[[], None], refuse: Callable[[KvError], None]) -> None:
        """Before anything about tasks is proposed. Once the store has had one, no older version can open it; until then
        every member has to say that it knows them, for it would have to stop otherwise."""
        if self._replica.store.feature_level >= schema.LEVEL_NEWEST:
            go_on()
            return

        async def ask() -> None:
            try:
                await self.prefer_level()
                if not self._has_tasks and self._replica.store.format < schema.FORMAT_TASKS:
                    await self._check_tasks()
            except KvError as error:
                refuse(error)
            else:
                self._has_tasks = True
                go_on()

        self._asking.start(ask())

    async def _check_tasks(self) -> None:
        await self._check_all("a cluster's first task", "tasks", lambda view: view.has_tasks)

    async def check_history(self) -> None:
        """The same for what history keeps. Raises KvError."""
        if not self._has_history and self._replica.store.format < schema.FORMAT_RETENTION:
            await self._check_all("to forget history", "a budget for it", lambda view: view.has_history)
            self._has_history = True

    async def check_prefix_ages(self) -> None:
        """The same for prefixes whose history has an age of its own. Raises KvError."""
        await self._check_all("an age for a prefix", "such ages", lambda view: view.has_prefix_ages)

    async def check_subscriptions(self) -> None:
        """The same for subscriptions that are queues. Raises KvError."""
        await self.prefer_level()
        if not self._has_subscriptions and self._replica.store.format < schema.FORMAT_SUBSCRIPTIONS:
            what = "a cluster's first subscription with many readers"
            await self._check_all(what, "them", lambda view: view.has_subscriptions)
            self._has_subscriptions = True

    def has_acks(self) -> bool:
        """Whether all members are known to apply Op.ACK. There is a slower way, so nobody waits for their answers."""

        async def ask() -> None:
            self._has_acks = all(view is not None and view.has_acks for view in (await self._ask_others()).values())

        if not self._has_acks and self._replica.now() >= self._ask_acks_at:
            self._ask_acks_at = self._replica.now() + LOOK_SECONDS
            self._asking.start(ask())
        return self._has_acks

    async def check_voters(self) -> None:
        """Before a number of voters is wanted. Raises KvError.

        Members that are gone for good are why fewer may be wanted, so their answer is not awaited. An older one that
        comes back does not hear of the number: while it leads, there may be as many voters as without it.
        """
        for member, view in (await self._ask_others()).items():
            if view is not None and not view.HasField("learner_forwards"):
                reason = "is of a version that knows no wanted number of voters: upgrade it"
                raise KvError(Code.FAILED_PRECONDITION, f"kvstore: {self._peers.name_of(member)} {reason}")

    async def _check_all(self, what: str, lacking: str, knows: Callable[[MemberView], bool]) -> None:
        for member, view in (await self._ask_others()).items():
            if view is None or not knows(view):
                name = self._peers.name_of(member)
                if view is None:  # it may still be starting, so clients ask again
                    raise KvError(Code.UNAVAILABLE, f"kvstore: {what} needs all members; {name} does not answer")
                reason = f"is of a version without {lacking}: upgrade it"
                raise KvError(Code.FAILED_PRECONDITION, f"kvstore: {what} needs all members; {name} {reason}")

    async def _ask_all(self) -> list[Minor] | None:
        """Of all that have ever started; None when one of them does not say."""
        found = [None if view is None else parse_minor(view.version) for view in (await self._ask_others()).values()]
        known = [one for one in found if one is not None]
        return [OWN, *known] if len(known) == len(found) else None

    async def _ask_others(self) -> dict[int, MemberView | None]:
        """All that have ever started; None: no answer."""
        own = self._replica.member_id
        started = [member.id for member in self._peers.table() if member.name and member.id != own]
        return dict(zip(started, await asyncio.gather(*[self._ask(member) for member in started]), strict=True))

    async def _ask(self, member: int) -> MemberView | None:
        request = MembersRequest().SerializeToString()
        try:
            return MemberView.FromString(await self._calls.ask(member, MEMBERS, request, ANSWER_SECONDS))
        except (KvError, DecodeError) as error:
            log.debug("no answer about the version", peer=self._peers.name_of(member), reason=str(error))
            return None

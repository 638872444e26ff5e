"""The feature gate: whether all members can apply a kind of request, so that it is safe to propose.

A member exits on a log entry that it does not understand. The replicated *feature level* (state/cluster/features.py)
records what all members understand. A cluster that an older release created keeps its level, and can be rolled back,
until a request needs a higher one. It then moves to the newest level, unless a member has --hold-feature-level.

    await gate.require_level("erasing history", LEVEL_DELIVERY)   # raises the cluster's level if it is lower
    await gate.require(TASKS)                                     # for the features that are older than levels

Such an older feature is enabled in any of three cases:

- The cluster is at the newest level.
- The store's format shows that the feature has been used.
- All members report that they support it.

Another request may raise the level during any `await`, which is why the level is tested again after each.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, final

import structlog

from kvstore.errors import CANNOT_USE, NO_LEADER, Code, KvError
from kvstore.mvcc import schema
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.peer_pb2 import MemberView
from kvstore.server.audit.record import recording
from kvstore.server.background import Background, is_set_within
from kvstore.server.members.leader_calls import LeaderCalls
from kvstore.server.members.levels.filter import LevelFilter
from kvstore.server.members.levels.first_level import FirstLevel
from kvstore.server.members.member_views import query_members, supports_newest_level
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica
from kvstore.state.command import Op

log = structlog.get_logger(__name__)

RETRY_SECONDS: Final = 5.0  # minimum time between background attempts
CHECK_SECONDS: Final = 60.0  # how often a leader at an older level checks whether the level could be raised
REMINDER_SECONDS: Final = 3600.0

_RAISE_TO_NEWEST: Final = FeatureLevel(level=schema.LEVEL_NEWEST).SerializeToString()


@dataclass(frozen=True, slots=True)
class Feature:
    name: str  # for error messages
    is_supported_by: Callable[[MemberView], bool]  # gets a member's report about itself
    store_format: int = schema.FORMAT_FEATURE_LEVEL  # a store of this format proves that all members have the feature
    # If true, unreachable members are not checked. That is safe only if older releases ignore the feature.
    skips_unreachable: bool = False
    raises_level: bool = False  # whether using it raises the feature level, which any member may forbid


TASKS: Final = Feature("tasks", lambda view: view.has_tasks, schema.FORMAT_TASKS)
RETENTION: Final = Feature("a retention policy", lambda view: view.has_history, schema.FORMAT_RETENTION)
CONSUMER_GROUPS: Final = Feature("consumer groups", lambda view: view.has_subscriptions, schema.FORMAT_SUBSCRIPTIONS)
PREFIX_RETENTION: Final = Feature(
    "retention by prefix", lambda view: view.has_prefix_ages, schema.FORMAT_PREFIX_RETENTION
)
BATCHED_ACKS: Final = Feature("batched acknowledgements", lambda view: view.has_acks)
# The view has no field for this feature, but every release that sets `learner_forwards` supports it.
# Unreachable members are skipped, since an operator usually lowers the voter target because members are down.
VOTER_TARGET: Final = Feature(
    "a target number of voters", lambda view: view.HasField("learner_forwards"), skips_unreachable=True
)


@final
class FeatureGate:
    """Requests pass this gate before they are proposed. `has_level` is true once it has nothing left to refuse."""

    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, published: asyncio.Event) -> None:
        """published: set once this member has applied an entry that was proposed after it started."""
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._published = published
        self._background = Background()
        self._confirmed: set[Feature] = set()  # the features that all members have reported
        self._poll_at = 0.0  # when `poll` may query the members again

        self.first_level = FirstLevel(replica, calls, peers, self._background)  # chooses the level of a new cluster
        # Below the newest level, all proposals pass `hold_back`, which delays those that need a higher one
        # while the level is raised. (The flag --hold-feature-level is something else: it forbids raising the level.)
        level_filter = LevelFilter(replica, self._background, catch_up=self.catch_up, raise_level=self.require_level)
        self.hold_back = level_filter.pass_or_delay

    @property
    def has_level(self) -> bool:
        """Whether the cluster is at the newest feature level."""
        return self._replica.store.feature_level >= schema.LEVEL_NEWEST

    async def catch_up(self) -> None:
        """Wait until this member has caught up after its start, so that it knows the feature level. Raises KvError."""
        if not await is_set_within(self._published, self._replica.config.request_timeout):
            raise NO_LEADER.fresh()

    async def stop(self) -> None:
        await self._background.stop()

    # Features that are older than levels

    def _is_enabled(self, feature: Feature) -> bool:
        if self.has_level:
            return True
        has_been_used = self._replica.store.format >= feature.store_format
        return has_been_used or feature in self._confirmed

    async def require(self, feature: Feature) -> None:
        """Return if a request that uses `feature` may be proposed. Raises KvError otherwise."""
        if self._is_enabled(feature):
            return
        await self._check_members(feature)
        if feature.skips_unreachable:
            return  # some members may be unchecked, so the result is not remembered
        if not self._is_enabled(feature):  # a concurrent call may have enabled it
            self._confirmed.add(feature)
            log.info(f"enabled {feature.name}; using that prevents a rollback to a build without it")

    def when_enabled(self, feature: Feature, proceed: Callable[[], None], refuse: Callable[[KvError], None]) -> None:
        """Like `require`, but with callbacks. If the feature is enabled, `proceed` is called before this returns."""
        if self._is_enabled(feature):
            proceed()
            return

        async def check() -> None:
            try:
                await self.require(feature)
            except KvError as error:
                refuse(error)
            else:
                proceed()

        self._background.start(check())

    def poll(self, feature: Feature) -> bool:
        """Return at once whether the feature is enabled. If it is not, query the members in the background.

        This is for callers that can do without the feature.
        """
        if self._is_enabled(feature):
            return True
        if self._replica.now() >= self._poll_at:
            self._poll_at = self._replica.now() + RETRY_SECONDS
            self.when_enabled(feature, proceed=lambda: None, refuse=lambda _: None)
        return False

    # Raising the level

    async def require_level(self, name: str, level: int = schema.LEVEL_NEWEST, user: str = "") -> None:
        """If the cluster's feature level is below `level`, move it to the newest level. Fails with KvError.

        The caller must have checked that `user` may do what needs the level.
        """
        if self._replica.store.feature_level < level:
            await self.catch_up()  # the log may already hold a higher level
        if self._replica.store.feature_level >= level:
            return
        await self.check_raising(name)
        if not self.has_level:  # another request may have raised it meanwhile
            details = {"level": schema.LEVEL_NEWEST, "needed_for": name}
            caller = {"user": user} if user else {}
            with recording("RaiseFeatureLevel", request=details, **caller):
                await self._replica.propose_one(Op.FEATURE_LEVEL, _RAISE_TO_NEWEST)
            log.info("raised the feature level", feature_level=schema.LEVEL_NEWEST, user=user, needed_for=name)

    async def check_raising(self, name: str) -> None:
        """Fail with KvError unless the cluster has the newest level or may move to it.

        `name` names the feature that needs the level, for the error message.

        The result is never cached, because a member may be rolled back as long as the level has not been raised.
        """
        # The members are asked about the newest level in the same way as about a single feature.
        feature = Feature(name, supports_newest_level, raises_level=True)
        await self.catch_up()
        if self._replica.config.hold_feature_level and not self.has_level:
            raise _hold_refusal(feature, self._peers.name_of(self._replica.member_id))

        started = self._started_members()  # the check covers only these, even if more start during it
        await self._check_members(feature)
        if self.has_level:
            return  # another request has raised the level meanwhile
        self._refuse_unstarted_members(feature, started)

    def _refuse_unstarted_members(self, feature: Feature, started: list[int]) -> None:
        """A member that has never started may turn out to run an older release."""
        for member in self._peers.table():
            if member.id not in started:
                raise _refusal(Code.UNAVAILABLE, feature, f"{member.id:x} has not started yet")

    async def remind_to_raise_level(self) -> None:
        """While this member leads, remind the operator to raise the level once all members have been upgraded."""
        while not self.has_level:
            await asyncio.sleep(CHECK_SECONDS)
            if self._replica.leads and await self._could_raise_level():
                log.warning(
                    "all members are upgraded, but the newest features and protections are off; "
                    "run `kvctl feature-level --raise` once you no longer need to roll back",
                    feature_level=self._replica.store.feature_level,
                )
                await asyncio.sleep(REMINDER_SECONDS)

    async def _could_raise_level(self) -> bool:
        if self.has_level:
            return False
        try:
            await self.check_raising("the newest features")
        except KvError:
            return False
        return True

    # Querying the members

    async def _check_members(self, feature: Feature) -> None:
        """Raises KvError unless all members that have started support the feature."""
        await self.catch_up()
        if self.has_level:
            return

        others = [member for member in self._started_members() if member != self._replica.member_id]
        views = await query_members(self._calls, self._peers, others)
        for member, view in views.items():
            name = self._peers.name_of(member)
            if view is None:
                if feature.skips_unreachable:
                    continue
                # UNAVAILABLE makes clients retry, since the member may still be starting.
                raise _refusal(Code.UNAVAILABLE, feature, f"{name} is unreachable and may run an older release")
            if not feature.is_supported_by(view):
                raise _refusal(Code.FAILED_PRECONDITION, feature, f"{name} runs an older release; upgrade it")
            if feature.raises_level and view.held_level:  # that member has --hold-feature-level
                raise _hold_refusal(feature, name)

    def _started_members(self) -> list[int]:
        return [member.id for member in self._peers.table() if member.name]  # a member is named at its first start


def _refusal(code: Code, feature: Feature, reason: str) -> KvError:
    return KvError(code, f"{CANNOT_USE}{feature.name} yet: member {reason}")


def _hold_refusal(feature: Feature, member: str) -> KvError:
    reason = "holds the feature level so that the upgrade can be undone; restart it without --hold-feature-level"
    return _refusal(Code.FAILED_PRECONDITION, feature, f"{member} {reason}")

"""The feature gate: whether all members can apply a kind of request, so that it is safe to propose.

A member exits on a log entry that it does not understand. The replicated feature level (state/cluster/features.py)
records what all members understand. The newest level implies every feature defined below, so at that level no member is
queried.

A new cluster has the newest level from its first log entry. As long as no request has been applied, the leader queries
the other members. Unless one of them runs an older release, the leader puts the level at the start of its next entry.
The decision follows from the log alone, so if that entry is lost with its leader, the next leader decides again.

A cluster that an older release created keeps its level, and can be rolled back, until a request needs a higher level
(level_needs.py). It then moves to the newest one, unless a member has --hold-feature-level.
At level 0, a feature is enabled if the store format shows that it has been used, or if all members report support for
it.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import CANNOT_USE, NO_LEADER, Code, KvError
from kvstore.mvcc import schema
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.peer_pb2 import MemberView
from kvstore.server.audit.record import recording
from kvstore.server.background import Background, is_set_within
from kvstore.server.members.leader_calls import MEMBERS, LeaderCalls, query
from kvstore.server.members.level_needs import needed_level, refuse_raising
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica
from kvstore.server.requests.proposal import Proposal
from kvstore.state.cluster.members import Member
from kvstore.state.command import Op

log = structlog.get_logger(__name__)

QUERY_SECONDS: Final = 1.0  # timeout for one member's response
RETRY_SECONDS: Final = 5.0  # minimum time between background attempts
CHECK_SECONDS: Final = 60.0  # how often a leader at an older level checks whether the level could be raised
REMINDER_SECONDS: Final = 3600.0
BOOTSTRAP_RETRY_SECONDS: Final = 0.05
BOOTSTRAP_SECONDS: Final = 3.0  # how long a new cluster's first entry waits for a connected member to respond

_NOTHING_TO_PREPEND: Final = b""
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
# Unreachable members are skipped, since an operator usually lowers the voter target because members are down.
VOTER_TARGET: Final = Feature(
    "a target number of voters", lambda view: view.HasField("learner_forwards"), skips_unreachable=True
)


def supported_level(view: MemberView) -> int:
    """Return the highest level of a member's release. With --hold-feature-level, it is reported as `held_level`."""
    return max(view.feature_level, view.held_level)


def _supports_newest_level(view: MemberView) -> bool:
    return supported_level(view) >= schema.LEVEL_NEWEST


@final
class FeatureGate:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, published: asyncio.Event) -> None:
        """published: set once this member has applied an entry that was proposed after it started."""
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._published = published
        self._background = Background()
        self._confirmed: set[Feature] = set()  # the features that all members have reported
        self._poll_at = 0.0  # when `poll` may query the members again
        self._bootstrap_term = 0  # the term in which this member last queried the others about the first entry
        self._first_request: bytes | None = None  # the result of that query, as `first_request` returns it

    @property
    def has_level(self) -> bool:
        """Whether the cluster is at the newest feature level."""
        return self._replica.store.feature_level >= schema.LEVEL_NEWEST

    # Checking a feature

    def _is_enabled(self, feature: Feature) -> bool:
        return self.has_level or self._replica.store.format >= feature.store_format or feature in self._confirmed

    async def require(self, feature: Feature) -> None:
        """Return if a request that uses `feature` may be proposed. Raises KvError otherwise."""
        if not self._is_enabled(feature):
            await self._check_members(feature)
            if not feature.skips_unreachable and not self._is_enabled(feature):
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

    async def _check_members(self, feature: Feature) -> None:
        """Raises KvError unless all members support the feature."""
        await self.catch_up()
        if self.has_level:
            return

        # A member gets its name at its first start.
        started = [member.id for member in self._other_members() if member.name]
        views = await query_members(self._calls, self._peers, started)
        for member, view in views.items():
            name = self._peers.name_of(member)
            if view is None:
                if feature.skips_unreachable:
                    continue
                # UNAVAILABLE makes clients retry, since the member may still be starting.
                raise _refusal(Code.UNAVAILABLE, feature, f"{name} is unreachable and may run an older release")
            if not feature.is_supported_by(view):
                raise _refusal(Code.FAILED_PRECONDITION, feature, f"{name} runs an older release; upgrade it")
            if feature.raises_level and view.held_level:
                raise _hold_refusal(feature, name)

    def _other_members(self) -> list[Member]:
        return [member for member in self._peers.table() if member.id != self._replica.member_id]

    async def catch_up(self) -> None:
        """Wait until this member has caught up after its start, so that it knows the feature level. Raises KvError."""
        if not await is_set_within(self._published, self._replica.config.request_timeout):
            raise NO_LEADER.fresh()

    # Raising the level of an existing cluster

    async def check_raising(self, name: str) -> None:
        """Raise KvError unless the cluster has the newest level or can be raised to it.

        `name` names the feature that needs the level, for the error message.

        The result is never cached, because a member may be rolled back as long as the level has not been raised.
        """
        feature = Feature(name, _supports_newest_level, raises_level=True)
        await self.catch_up()
        if self._replica.config.hold_feature_level and not self.has_level:
            raise _hold_refusal(feature, self._peers.name_of(self._replica.member_id))

        # Only members that have started can be queried. The loop below fails if any other member exists.
        queried = {member.id for member in self._peers.table() if member.name}
        await self._check_members(feature)
        if self.has_level:
            return
        for member in self._peers.table():
            if member.id not in queried:
                raise _refusal(Code.UNAVAILABLE, feature, f"{member.id:x} has not started yet")

    async def require_level(self, name: str, level: int = schema.LEVEL_NEWEST, user: str = "") -> None:
        """If the cluster's feature level is below `level`, raise it to the newest level. Raises KvError on failure.

        The caller must have checked that `user` may do what needs the level.
        """
        if self._replica.store.feature_level < level:
            await self.catch_up()  # the log may already hold a higher level
        if self._replica.store.feature_level >= level:
            return
        await self.check_raising(name)
        if not self.has_level:
            details = {"level": schema.LEVEL_NEWEST, "needed_for": name}
            caller = {"user": user} if user else {}
            with recording("RaiseFeatureLevel", request=details, **caller):
                await self._replica.propose_one(Op.FEATURE_LEVEL, _RAISE_TO_NEWEST)
            log.info("raised the feature level", feature_level=schema.LEVEL_NEWEST, user=user, needed_for=name)

    def hold_back(self, proposals: list[Proposal]) -> list[Proposal]:
        """Return the proposals that the cluster's level allows. The others are proposed once it has been raised."""
        cluster_level = self._replica.store.feature_level
        allowed = []
        delayed: dict[tuple[int, str, str], list[Proposal]] = {}  # by (level, feature, user)
        for proposal in proposals:
            level = 0
            feature_name = ""
            has_idempotency_key = bool(proposal.idempotency_tag)
            tag_needs_level = has_idempotency_key and cluster_level < schema.LEVEL_WRITES
            if proposal.op in (Op.TASK, Op.KEYS, Op.QUOTA) or tag_needs_level:
                with suppress(DecodeError):  # apply reports a malformed request
                    level, feature_name = needed_level(proposal.decode(), has_idempotency_key)
            if level <= cluster_level:
                allowed.append(proposal)
            else:
                delayed.setdefault((level, feature_name, proposal.user), []).append(proposal)

        for (level, feature_name, _), waiting in delayed.items():
            self._background.start(self._raise_level_and_propose(waiting, feature_name, level))
        return allowed

    async def _raise_level_and_propose(self, proposals: list[Proposal], name: str, level: int) -> None:
        """Raise the level for the proposals of one user, and then propose them."""
        replica = self._replica
        waiting = proposals
        try:
            await self.catch_up()
            if replica.store.feature_level < level:
                await replica.linearizable()  # the check needs the current permissions
                waiting = self._refuse_invalid(waiting)
            if waiting:
                was_below = replica.store.feature_level < level
                await self.require_level(name, level, waiting[0].user)
                if was_below:
                    log.info("the cluster can no longer be rolled back, because a request has used a new feature")
        except KvError as error:
            for proposal in waiting:
                proposal.done(error)
        else:
            replica.propose(waiting)

    def _refuse_invalid(self, proposals: list[Proposal]) -> list[Proposal]:
        """Fail the proposals that would fail at a higher level too, and return the others."""
        store = self._replica.store
        ledger = self._replica.tasks.ledger
        refusals = [refuse_raising(store, ledger, proposal.decode()) for proposal in proposals]
        valid = []
        for proposal, refusal in zip(proposals, refusals, strict=True):
            if refusal is None:
                valid.append(proposal)
            else:
                proposal.done(refusal)
        return valid

    async def run(self) -> None:
        """While this member leads, remind the operator to raise the level once all members have been upgraded."""
        while not self.has_level:
            await asyncio.sleep(CHECK_SECONDS)
            if self._replica.leads and not self.has_level:
                with suppress(KvError):
                    # The feature needs no name, because the error is discarded. An error only skips the warning.
                    await self.check_raising(name="")
                    log.warning(
                        "all members are upgraded, but the newest features and protections are off; "
                        "run `kvctl feature-level --raise` once you no longer need to roll back",
                        feature_level=self._replica.store.feature_level,
                    )
                    await asyncio.sleep(REMINDER_SECONDS)

    async def stop(self) -> None:
        await self._background.stop()

    # The first entry of a new cluster

    def first_request(self) -> bytes | None:
        """Return the encoded FeatureLevel request to prepend to the leader's next entry (Batcher.first_request).

        Returns None if the entry must wait until the level is decided.
        """
        store = self._replica.store
        term = self._replica.node.term
        if store.seen:  # a request has been applied, so the cluster is not new
            return _NOTHING_TO_PREPEND
        if store.applied_term != term:
            return None  # the log may hold requests of an earlier leader that are not applied yet
        if self._bootstrap_term != term:
            self._bootstrap_term = term
            self._first_request = None
            self._background.start(self._decide_first_level(term))
        return self._first_request

    async def _decide_first_level(self, term: int) -> None:
        """Decide the feature level of a new cluster.

        Members that do not respond may run an older release, and would exit at a level that they lack. So the
        highest level that the others support is chosen only if a quorum confirms it.
        """
        replica = self._replica
        deadline = replica.now() + BOOTSTRAP_SECONDS
        while replica.leads and replica.node.term == term:
            others = [member.id for member in self._other_members()]
            responses = await query_members(self._calls, self._peers, others)
            views = {member: view for member, view in responses.items() if view is not None}
            missing = [member for member in others if member not in views]

            level = min([schema.LEVEL_NEWEST, *map(supported_level, views.values())])
            # Level 0 is the lowest level, so in that case the missing responses cannot change the result.
            is_decided = level == 0 or self._may_decide_without(missing, deadline)
            if is_decided and self._bootstrap_term == term:
                self._set_first_level(level, views)
                return
            await asyncio.sleep(BOOTSTRAP_RETRY_SECONDS)

    def _may_decide_without(self, missing: list[int], deadline: float) -> bool:
        """Whether a quorum has responded. Until the deadline, all other connected members must respond too."""
        if any(map(self._peers.answers, missing)) and self._replica.now() < deadline:
            return False
        voters = {voter.id for voter in self._peers.voters()}
        return len(voters.difference(missing)) > len(voters) // 2

    def _set_first_level(self, level: int, views: dict[int, MemberView]) -> None:
        replica = self._replica
        is_held = replica.config.hold_feature_level or any(view.held_level for view in views.values())
        is_restored = replica.store.feature_level > 0
        if is_held and is_restored:
            level = 0  # the cluster keeps the level of its backup

        older = [self._peers.name_of(member) for member, view in views.items() if not _supports_newest_level(view)]
        if older:
            log.info("bootstrapping at the level of an older release", feature_level=level, members=older)
        # Protobuf encodes level 0 as empty bytes, which equal _NOTHING_TO_PREPEND.
        self._first_request = FeatureLevel(level=level).SerializeToString()
        replica.node.wake()


def _refusal(code: Code, feature: Feature, reason: str) -> KvError:
    return KvError(code, f"{CANNOT_USE}{feature.name} yet: member {reason}")


def _hold_refusal(feature: Feature, member: str) -> KvError:
    reason = "holds the feature level so that the upgrade can be undone; restart it without --hold-feature-level"
    return _refusal(Code.FAILED_PRECONDITION, feature, f"{member} {reason}")


async def query_members(calls: LeaderCalls, peers: Peers, members: Iterable[int]) -> dict[int, MemberView | None]:
    """Return what each of these members reports about itself, or None if it does not respond."""

    async def view_of(member: int) -> tuple[int, MemberView | None]:
        view = await query(calls.ask, member, MEMBERS, b"", QUERY_SECONDS, MemberView)
        if isinstance(view, KvError):
            log.debug("could not query a member's version", peer=peers.name_of(member), reason=str(view))
            return member, None
        return member, view

    return dict(await asyncio.gather(*map(view_of, members)))

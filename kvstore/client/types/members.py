"""The members of a cluster, with their health and their clocks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvstore.client.types.keys import Header

if TYPE_CHECKING:
    from kvstore.pb import peer_pb2, rpc_pb2


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster."""

    id: int
    name: str  # empty until the member has started once
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool

    @classmethod
    def of(cls, message: rpc_pb2.Member) -> Member:
        return cls(message.ID, message.name, tuple(message.peerURLs), tuple(message.clientURLs), message.isLearner)


@dataclass(frozen=True, slots=True)
class MemberList:
    """The members of the cluster."""

    header: Header
    members: tuple[Member, ...]

    @classmethod
    def of(
        cls,
        message: rpc_pb2.MemberListResponse
        | rpc_pb2.MemberRemoveResponse
        | rpc_pb2.MemberUpdateResponse
        | rpc_pb2.MemberPromoteResponse,
    ) -> MemberList:
        return cls(Header.of(message.header), tuple(Member.of(member) for member in message.members))


@dataclass(frozen=True, slots=True)
class PeerLink:
    """The state of the connection from one member to another."""

    member_id: int  # the member at the other end
    is_reachable: bool  # the other member responds over this link
    seconds: float  # how long the link has been in this state


@dataclass(frozen=True, slots=True)
class Shipping:
    """The status of log shipping, which a member determines by listing the shipped files."""

    is_standby: bool  # another member ships to the same URL
    restorable_time_ns: int  # Unix time of the newest state that can be restored, or 0 if there is none
    lag: float  # seconds since the oldest write that is not yet restorable, or 0 if there is none
    is_stale: bool  # the lag is above a minute
    problem: str = ""  # what an operator must repair, and how: a vanished folder, or corrupt files

    @classmethod
    def of(cls, message: peer_pb2.ShippingStatus) -> Shipping:
        lag = message.lag_ms / 1000
        return cls(message.is_standby, message.restorable_time, lag, message.is_stale, message.problem)


@dataclass(frozen=True, slots=True)
class Peer:
    """A member's health, as reported by `Client.peers`."""

    member: Member
    is_leader: bool
    is_reachable: bool  # the serving member, or any other member that it queried, can reach this member
    version: str  # `version`, `zone`, `lag` and `links` are empty if the member is unreachable
    zone: str
    lag: int  # the number of log entries by which it trails the most advanced member
    links: tuple[PeerLink, ...]  # its links to all other members
    next: str  # the autopilot's next action for this member, with the reason
    shipping: Shipping | None = None  # None if the member does not ship the log, or does not report it
    unfit: str = ""  # why the member is not fit, such as "slow: fsync takes 620 ms"; empty if it is
    is_promoted_by_hand: bool = False  # as a learner, it gets no vote automatically; False if it does not report this


@dataclass(frozen=True, slots=True)
class MemberClock:
    """A member's clock skew."""

    member: Member
    skew: float | None  # seconds ahead of the majority's time, or None if the member did not respond


@dataclass(frozen=True, slots=True)
class ClusterTime:
    """The result of `Client.cluster_time`."""

    header: Header
    time_ns: int  # Unix time
    ahead: float  # seconds ahead of the time that a majority of the voters' clocks agree on
    is_agreed: bool  # the clocks of a majority of the voters agree
    clocks: tuple[MemberClock, ...]

    @classmethod
    def of(cls, message: peer_pb2.TimeResponse) -> ClusterTime:
        clocks = []
        for clock in message.clocks:
            skew = clock.skew / 1e9 if clock.HasField("skew") else None
            clocks.append(MemberClock(Member.of(clock.member), skew))
        return cls(Header.of(message.header), message.time, message.ahead / 1e9, message.is_agreed, tuple(clocks))


@dataclass(frozen=True, slots=True)
class PeerList:
    """The result of `Client.peers`."""

    header: Header
    peers: tuple[Peer, ...]
    voters_wanted: int | None = None  # the target number of voters, or None if none was set

    @property
    def voters(self) -> tuple[Peer, ...]:
        """The members that have a vote, whether or not they are reachable."""
        return tuple(peer for peer in self.peers if not peer.member.is_learner)

    @classmethod
    def of(cls, message: peer_pb2.ListPeersResponse) -> PeerList:
        # The member that reports the highest term knows the leader, which may not have sent a report itself.
        reports = [(peer.standing.term, peer.standing.leader) for peer in message.peers]
        _term, leader_id = max(reports, default=(0, 0))
        peers = tuple(_peer_of(peer, leader_id) for peer in message.peers)
        return cls(Header.of(message.header), peers, message.voters_wanted or None)


def _peer_of(message: peer_pb2.PeerStatus, leader_id: int) -> Peer:
    report = message.standing
    return Peer(
        member=Member.of(message.member),
        is_leader=leader_id == message.member.ID,
        is_reachable=message.answers,
        version=report.version,
        zone=report.zone,
        lag=message.lag,
        links=tuple(PeerLink(link.member, link.answers, link.since_ms / 1000) for link in report.links),
        next=message.next,
        shipping=Shipping.of(report.shipping) if report.HasField("shipping") else None,
        unfit=report.unfit,
        is_promoted_by_hand=report.is_promoted_by_hand,
    )


@dataclass(frozen=True, slots=True)
class MemberAdded:
    """The result of `Client.member_add`."""

    header: Header
    member: Member
    members: tuple[Member, ...]

    @classmethod
    def of(cls, message: rpc_pb2.MemberAddResponse) -> MemberAdded:
        return cls(
            Header.of(message.header),
            Member.of(message.member),
            tuple(Member.of(member) for member in message.members),
        )

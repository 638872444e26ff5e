"""How members find each other, bootstrap a cluster, and add and remove members by address.

Every member regularly asks the others for a Report. From these it learns the cluster's ID, the address of a leader
that its own log does not name yet, that it was removed, and whether its state agrees with theirs.
"""

import asyncio
import json
import logging
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from typing import Any, Final, final

from raft.changes import Configurations
from raft.core.membership import encode_configuration
from raft.errors import ChangeRefused, ConfigError, PeerRefused, ProposalDropped, Removed, Stopped
from raft.member.attributes import UNSTABLE_DUMP, Hashes, differences
from raft.member.directory import Directory
from raft.member.machine import Machine
from raft.node import Node
from raft.transport.base import Network, Transport
from raft.types import NO_NODE, Configuration, ConfigurationChange, Entry, EntryKind, NodeId, Role

logger = logging.getLogger("raft.member")


REMOVED_MAX: Final = 100
LAG_ENTRIES_MAX: Final = 100  # a learner that lags more is not promoted, because it could hold up commits
CALL_SECONDS_MIN: Final = 2.0
# The version of a cluster's first roster. Release 0.6 begins with 1, and at the sight of 1 its members assume that
# their own state is the first state. No later roster of its clusters reaches this number.
FIRST_VERSION: Final = 1 << 32


@dataclass
class Roster:
    """Maps the members' addresses to their node IDs. It is replicated in the `context` field of each configuration."""

    version: int = 0
    members: dict[str, NodeId] = field(default_factory=dict)
    removed: dict[str, NodeId] = field(default_factory=dict)  # only the most recently removed members

    def encoded(self) -> bytes:
        return json.dumps(asdict(self)).encode()


@dataclass
class Report:
    address: str
    node_id: NodeId
    cluster_id: int
    peers: list[str]  # the addresses with which the member would bootstrap a cluster
    roster: Roster
    removed: list[NodeId]  # the members whose removal is known to be committed; `roster.removed` may list more
    digests: list[tuple[int, str]]
    hashes: dict[str, Hashes] = field(default_factory=dict)  # by digest
    unreachable: dict[str, str] = field(default_factory=dict)  # why the member cannot reach these addresses
    origin: str = ""  # the checksum of the backup from which the member began
    lags: dict[str, int] = field(default_factory=dict)  # from a leader: the committed entries that each member lacks


def contradiction(own: tuple[str, Hashes | None], other: tuple[str, Hashes | None]) -> str:
    """Return why two states differ, given the digest and the attributes of each, or an empty string if they agree."""
    if own[0] == other[0]:
        return ""
    if own[1] and other[1]:
        return differences(own[1], other[1])
    return f"{UNSTABLE_DUMP}; or `apply` is not deterministic, or an upgrade has changed the dump"


def _parse[T](kind: type[T], fields: dict[str, Any]) -> T:
    """Build a `kind` from `fields`, ignoring any fields that a later version has added."""
    return kind(**{name: value for name, value in fields.items() if name in kind.__annotations__})


@final
class Cluster:
    """One member's view of its cluster."""

    node: Node  # exists once the member has a cluster ID
    transport: Transport

    def __init__(
        self,
        directory: Directory,
        machine: Machine,
        network: Network,
        peers: list[str],
        join: str | None,
        timeout: float,
    ) -> None:
        self.roster = Roster()  # the newest roster in the local log
        self.is_running = False  # whether `node` has started
        self.unreachable: dict[str, str] = {}  # why each address was unreachable in the last `survey`
        self._reports: dict[str, Report] = {}  # of the last `survey`
        self._candidate: dict[str, str] = {}  # the address that this member last tried to add, if it was unreachable
        self._own = directory.identity
        self._directory = directory
        self._machine = machine
        self._network = network
        self._peers = peers
        self._join = join
        self._call_seconds = max(timeout, CALL_SECONDS_MIN)
        self._reported = Roster()  # the newest roster that any member has reported
        self._linked: dict[NodeId, list[str]] = {}
        self._strangers: set[str] = set()
        self._differing: list[str] = []
        self._diverged_at = 0
        self._contacts: dict[NodeId, float] = {}  # when each member last reported, on the event loop's clock
        self._seeds = {self._own.address, *peers, join or self._own.address}

    @property
    def leader(self) -> str | None:
        return self._addresses().get(self.node.status().leader_id) if self.is_running else None

    def _addresses(self) -> dict[NodeId, str]:
        older, newer = sorted([self._reported, self.roster], key=lambda roster: roster.version)
        tables = (self.roster.removed, older.members, newer.members)
        return {node_id: address for table in tables for address, node_id in table.items()}

    def obstacles(self, address: str) -> list[str]:
        """Describe what this member cannot reach, who cannot reach this member or `address`, and any doubt."""
        doubt = self._machine.doubt
        own = [f"{doubt}, and no majority is known to have this member's state"] if doubt else []
        own += [f"{target} is unreachable: {why}" for target, why in self.unreachable.items()]
        return own + [
            f"{target} is unreachable from {source}: {why}"
            for source, report in self._reports.items()
            for target, why in report.unreachable.items()
            if target in {address, self._own.address} and target not in self.unreachable
        ]

    def member_statuses(self) -> dict[str, dict[str, Any]]:
        now = asyncio.get_running_loop().time()
        contacts = self._contacts | {self._own.node_id: now}
        voters = self.node.status().configuration.voters
        leader = self._reports.get(self.leader or "")
        lags = self._lags() or (leader.lags if leader else {})
        return {
            address: {
                "is_voter": node_id in voters,
                "lag": lags.get(address),
                "last_contact": round(now - contacts[node_id], 3) if node_id in contacts else None,
            }
            for address, node_id in sorted(self.roster.members.items())
        }

    def _lags(self) -> dict[str, int]:
        """On the leader, return how many committed entries each member lacks."""
        status = self.node.status()
        return {
            address: max(status.commit - status.progress[node_id].match_index, 0)
            for address, node_id in self.roster.members.items()
            if node_id in status.progress
        }

    def on_configuration(self, configurations: Configurations) -> None:
        self.roster = _parse(Roster, json.loads(configurations[-1][2] or b"{}"))
        own = self._own
        members = self.roster.members
        if [*members.values()] == [own.node_id] and own.address not in members:
            # A cluster of one has moved. The next change of its members writes the new address into the log.
            self.roster = Roster(self.roster.version + 1, {own.address: own.node_id}, self.roster.removed)
        self.link()

    def link(self) -> None:
        """Connect to the members, and to any leader or candidate that is missing from the local configuration."""
        status = self.node.status()
        wanted = {*status.configuration.members(), status.leader_id}
        if status.leader_id == NO_NODE:
            wanted.update(self._reported.members.values())
        peers = {node_id: [address] for node_id, address in self._addresses().items() if node_id in wanted}
        if peers != self._linked:
            self._linked = peers
            self.transport.set_peers(peers)

    # Calls between members

    async def respond(self, request: bytes) -> bytes:
        return json.dumps(await self._handle(*json.loads(request))).encode()

    async def _handle(self, method: str, cluster_id: int, address: str, node_id: NodeId = NO_NODE) -> Any:
        own = self._own
        if method == "report":
            if cluster_id and not own.cluster_id:
                self._seeds.add(address)  # the caller's cluster lists us as a member, so do not bootstrap a new one
            elif cluster_id not in {0, own.cluster_id} and address not in self._strangers:
                self._strangers.add(address)
                logger.error("%s is in another cluster that lists %s; has it lost its directory?", address, own.address)
            removed = [*json.loads(self._machine.context).get("removed", {}).values()]
            report = Report(
                own.address, own.node_id, own.cluster_id, self._peers, self.roster, removed, self._machine.digests
            )
            report.hashes = self._machine.hashes
            report.unreachable = self._candidate | self.unreachable
            report.origin = self._directory.origin
            report.lags = self._lags() if self.is_running else {}
            return asdict(report)
        try:
            return self.is_running and cluster_id == own.cluster_id and await self._change(method, address, node_id)
        except (ConfigError, OSError) as error:
            return str(error)
        except ProposalDropped, Stopped:  # another change is in progress, or the leader has changed
            return False

    async def _call(self, address: str, *request: Any) -> Any:
        """Call the member at `address` and return its response. Raises ConnectionError."""
        try:
            async with asyncio.timeout(self._call_seconds):
                if address == self._own.address:
                    return await self._handle(*request)
                return json.loads(await self._network.call(address, json.dumps(request).encode()))
        except TimeoutError:
            raise ConnectionError("no response") from None

    async def _report_of(self, address: str) -> Report | None:
        own = self._own
        try:
            fields = await self._call(
                address, "report", own.cluster_id if address in self.roster.members else 0, own.address
            )
        except ConnectionError as error:
            self.unreachable[address] = str(error)
            return None
        self.unreachable.pop(address, None)
        self._candidate.pop(address, None)
        self._contacts[fields["node_id"]] = asyncio.get_running_loop().time()
        return _parse(Report, fields | {"roster": _parse(Roster, fields["roster"])})

    async def survey(self) -> dict[str, Report]:
        """Return the report of every reachable member by address. Raises Removed, PeerRefused."""
        own = self._own
        reports = {}
        asked = set[str]()
        while addresses := sorted({*self._seeds, *self._reported.members, *self.roster.members} - asked):
            asked.update(addresses)
            for address, report in zip(addresses, await asyncio.gather(*map(self._report_of, addresses)), strict=True):
                if report is not None and (not own.cluster_id or report.cluster_id in {0, own.cluster_id}):
                    reports[address] = report
            self._reported = max([report.roster for report in reports.values()], key=lambda roster: roster.version)
        self.unreachable = {address: why for address, why in self.unreachable.items() if address in asked}
        self._reports = reports
        if any(own.node_id in report.removed for report in reports.values()):
            raise Removed(f"{own.address} was removed from its cluster; to return, it needs an empty directory")
        if self._reported.members.get(own.address, own.node_id) != own.node_id:
            raise PeerRefused(f"the member at {own.address} had another directory: {self._directory.advice}")
        return reports

    # Bootstrap

    async def discover(self, new_cluster_id: int, may_bootstrap: bool) -> bool:
        """Adopt the peers' cluster ID, or bootstrap a new cluster. Return False if neither is possible yet.

        Only the member with the lowest address bootstraps, and only after every peer has reported that it has no
        cluster. Members that have lost their disks therefore cannot form a second cluster while any peer survives.
        """
        reports = await self.survey()
        clusters = {report.cluster_id for report in reports.values()} - {0}
        if len(clusters) > 1:
            raise ConfigError(f"the members at {', '.join(reports)} belong to different clusters")
        if clusters:
            # Each first member saves the first state itself, so that any majority of them can elect a leader.
            first = self._reported
            is_first = first.version in {1, FIRST_VERSION} and self._own.node_id in first.members.values()
            has_state = is_first and any(one.roster == first and self._begins_alike(one) for one in reports.values())
            if self._directory.origin and not has_state:
                raise ConfigError("`backup` begins a new cluster, but the peers have one; stop them, or omit `backup`")
            await self._begin(clusters.pop(), first if has_state else None)
        elif not self._join:
            for address, report in reports.items():
                if (report.address, report.peers) != (address, self._peers):
                    mine = f"but {self._own.address} knows it as {address} and has the peers {self._peers}"
                    raise ConfigError(f"{report.address} has the peers {report.peers}, {mine}")
                if not self._begins_alike(report):
                    raise ConfigError(
                        f"{address} and {self._own.address} would begin the cluster with different states or dumps. "
                        "Give all first members the same state or `backup`, or start one alone and let the rest `join`"
                    )
            if may_bootstrap and self._own.address == self._peers[0] and reports.keys() == self._seeds:
                members = {address: report.node_id for address, report in reports.items()}
                await self._begin(new_cluster_id, Roster(FIRST_VERSION, members))
        return bool(self._own.cluster_id)

    def _begins_alike(self, report: Report) -> bool:
        """Return whether a member begins from the same backup and with the same state, as far as digests can tell."""
        machine = self._machine
        if report.origin != self._directory.origin:
            return False
        if not (machine.digests and report.digests):
            return True
        (_, own), (index, other) = machine.digests[0], report.digests[0]
        return index == 1 and not contradiction((own, machine.hashes.get(own)), (other, report.hashes.get(other)))

    async def _begin(self, cluster_id: int, roster: Roster | None) -> None:
        """Enter a cluster, as one of its first members if `roster` is given.

        Their logs begin after the first entry, so every other member needs a snapshot, which brings the first state.
        """
        first = None
        if roster is not None:
            configuration = encode_configuration(Configuration([*roster.members.values()]), roster.encoded())
            first = Entry(1, 1, configuration, EntryKind.CONFIGURATION)
        self._directory.begin_log(first)
        await self._machine.begin(first)
        self.roster = roster or Roster()  # reported together with the cluster's ID, before the node has started
        self._own.cluster_id = cluster_id
        self._directory.save_identity()

    # Membership changes

    async def request(self, method: str, address: str, node_id: NodeId = NO_NODE) -> int:
        """Make the leader run `_change`. Return 0 if the request must be repeated. Raises ChangeRefused."""
        # A member that is not added yet knows no leader, so it tries every member.
        for member in [leader] if (leader := self.leader) else list(self._reported.members):
            try:
                response: int | str = await self._call(member, method, self._own.cluster_id, address, node_id)
            except ConnectionError:
                continue
            if isinstance(response, str):
                raise ChangeRefused(response)
            if response:
                return response
        return 0

    async def _change(self, method: str, address: str, node_id: NodeId) -> int:  # noqa: PLR0911
        """Handle a membership request on the leader. Raises ConfigError to refuse it.

        "find" returns the node ID at `address`. "add" and "remove" take one step and return whether the change is done.
        "remove" names the node ID, so that a repeated request cannot remove a new member at the same address.
        """
        report = None
        if method == "add" and self.leader == self._own.address:
            # The caller may give up first, and so cancel this call.
            self._candidate = {address: self._candidate.get(address, "no response")}
            if (report := await self._report_of(address)) is None:
                self._candidate = {address: self.unreachable[address]}
        status = self.node.status()
        roster = self.roster
        if status.role is not Role.LEADER or status.pending_change:
            return False
        members = dict(roster.members)
        removed = dict(roster.removed)
        voters = status.configuration.voters
        if method == "find":
            if address not in members and address not in removed:
                raise ConfigError(f"{address} is not a member; the members are {', '.join(members)}")
            return members.get(address) or removed[address]
        if method == "remove":
            if members.get(address) != node_id:
                return True
            removed.pop(address, None)
            removed[address] = members.pop(address)
            self._check_quorum([voter for voter in voters if voter != removed[address]])
            change = ConfigurationChange(removed=[removed[address]])
        elif report is None or not report.cluster_id:
            return False
        elif self._is_new(address, report):
            members[address] = report.node_id
            change = ConfigurationChange(learners=[report.node_id])
        elif report.node_id in voters:
            return True
        elif status.progress[report.node_id].match_index < max(1, status.commit - LAG_ENTRIES_MAX):
            return False
        else:
            change = ConfigurationChange(voters=[report.node_id])
        change.context = Roster(roster.version + 1, members, dict(list(removed.items())[-REMOVED_MAX:])).encoded()
        await self.node.change_configuration(change)
        return not change.learners

    def _is_new(self, address: str, report: Report) -> bool:
        if (report.address, report.cluster_id) != (address, self._own.cluster_id):
            raise ConfigError(f"the member at {address} calls itself {report.address}, or has another cluster")
        if report.node_id in self.roster.removed.values():
            raise ConfigError(f"{address} was removed; to return, it needs an empty directory")
        if self.roster.members.get(address, report.node_id) != report.node_id:
            raise ConfigError(f"the member at {address} had another directory; remove it first")
        return address not in self.roster.members

    def _check_quorum(self, voters: list[NodeId]) -> None:
        if 2 * len({self._own.node_id, *self.transport.connected()}.intersection(voters)) <= len(voters):
            raise ConfigError("no majority of the remaining members is reachable")

    # Digests

    def compare_digests(self, reports: Iterable[Report]) -> bool:
        """Compare the members' state digests at their latest common save point, and set `Machine.divergence`. Return
        whether a majority agrees on a digest that differs from ours.
        """
        voters = self.node.status().configuration.voters
        tables = {
            report.address: {index: (digest, report.hashes.get(digest)) for index, digest in report.digests}
            for report in reports
            if report.node_id in voters
        }
        for index, own in reversed(self._machine.digests):
            digests = {address: table[index] for address, table in tables.items() if index in table}
            causes = {at: contradiction((own, self._machine.hashes.get(own)), other) for at, other in digests.items()}
            differing = [address for address, cause in causes.items() if cause]
            if differing and differing != self._differing:
                self._differing = differing
                logger.error(
                    "at entry %d, the state of %s differs from that of %s", index, self._own.address, differing
                )
            if 2 * (len(digests) - len(differing)) > len(voters) and index >= self._diverged_at:
                self._machine.divergence = ""
                self._machine.end_doubt(index)
                return False
            if differing and 2 * len(differing) >= len(voters):
                self._diverged_at = max(index, self._diverged_at)
                doubt = self._machine.doubt
                cause = f"{doubt}; remove the cause, and restart this member" if doubt else causes[differing[0]]
                self._machine.divergence = f"at entry {index}, the state differs from that of {differing}: {cause}"
                others = [digests[address] for address in differing]
                return any(2 * sum(not contradiction(one, other) for other in others) > len(voters) for one in others)
        return False

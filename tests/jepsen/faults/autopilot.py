"""Membership changes that the cluster makes by itself: members that start with --join, and autopilot promotions.

The harness never promotes or demotes a member here. It only removes a member, or sets the wanted number of voters.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Callable

import grpc

from kvstore.pb.peer_pb2 import SetVotersRequest
from kvstore.pb.peer_pb2_grpc import PeersStub
from tests.jepsen.faults.base import Fault, Repeated, System
from tests.jepsen.faults.members import CALL_SECONDS, CHANGE_SECONDS, EXISTING, REMOVED, Changes, truncate_logs
from tests.jepsen.faults.partitions import isolate
from tests.support.cluster import Member
from tests.support.waiting import wait_for

VOTE_AFTER = "--vote-after=1s"
FLAGS = (VOTE_AFTER, "--replace-after=1s")
STANDBYS = 2
POLL_SECONDS = 0.2
COPY_BYTES_PER_SECOND = 100_000  # slow enough that copying a small store can be interrupted
INTERRUPTED_SECONDS = (0.0, 1.0)  # the delay between the new member's admission and the kill
ADMITTED = '"starting"'  # logged by a member once it has an identity
FETCHED = "fetched a snapshot"  # logged for a snapshot from followers, not for one from the leader


def voters(system: System) -> list[Member]:
    rows = Changes(system).listed()
    return [one for one in system.cluster.members if one.peer_url in rows and not rows[one.peer_url].isLearner]


def wait_voters(system: System, is_reached: Callable[[list[Member]], bool], what: str) -> None:
    def reached() -> bool:
        time.sleep(POLL_SECONDS)
        return is_reached(voters(system))

    wait_for(reached, what, CHANGE_SECONDS)


def want_voters(system: System, count: int) -> bool:
    """Set the wanted number of voters. Return whether a member acknowledged the request."""
    for member in system.cluster.running:
        with contextlib.suppress(grpc.RpcError):
            PeersStub(member.channel).SetVoters(SetVotersRequest(voters=count), timeout=CALL_SECONDS / 5)
            return True
    return False


def all_vote(system: System) -> str:
    """Make every member a voter through the autopilot, and wait until that is done."""
    count = len(system.cluster.members)
    wait_for(lambda: want_voters(system, count), f"{count} voters are wanted", CHANGE_SECONDS)
    wait_voters(system, lambda found: len(found) == count, "a vote for every member")
    return ""


class Join(Fault):
    """A member is removed and rejoins without data. It must copy the store from followers and become a voter."""

    ours = True
    leaves_majority = True
    more: tuple[str, ...] = ()  # extra flags for the new member

    def begin(self) -> str:
        self.victim = victim = self.pick("one")[0]
        self.others = [one for one in self.system.cluster.members if one is not victim]
        victim.expected.append(REMOVED)
        Changes(self.system).remove(victim)
        victim.kill()
        shutil.rmtree(victim.data_dir)
        truncate_logs(self.others)
        through = self.rng.sample(self.others, 2)
        self.arguments = [one for one in victim.arguments if one != EXISTING]
        victim.arguments = [one for one in self.arguments if not one.startswith("--initial-cluster=")]
        addresses = ",".join(one.peer_url.partition("://")[2] for one in through)
        victim.arguments += [f"--join={addresses}", VOTE_AFTER, *self.more]
        victim.start()
        return f"{victim.name} through {' '.join(one.name for one in through)}"

    def bites(self) -> str:
        self.victim.wait_ready(CHANGE_SECONDS)
        return "" if FETCHED in self.victim.log() else "no follower has provided the snapshot"

    def end(self) -> None:
        self.victim.wait_ready(CHANGE_SECONDS)

    def healed(self) -> str:
        wait_voters(self.system, lambda found: self.victim in found, f"a vote for {self.victim.name}")
        self.victim.arguments = [*self.arguments, EXISTING]  # other faults re-add the member with MemberAdd, not --join
        return ""


class InterruptedJoin(Join):
    """While the new member copies the store, both it and another member, often the leader, are killed."""

    members_for_majority = 4  # of three members, one is left
    more = (f"--snapshot-bytes-per-second={COPY_BYTES_PER_SECOND}",)

    def begin(self) -> str:
        what = super().begin()
        wait_for(lambda: ADMITTED in self.victim.log(), f"{self.victim.name} is admitted", CHANGE_SECONDS)
        time.sleep(self.rng.uniform(*INTERRUPTED_SECONDS))
        self.other = self.rng.choice([self.system.cluster.wait_leader(), self.rng.choice(self.others)])
        self.victim.arguments = [one for one in self.victim.arguments if one not in self.more]
        for member in (self.victim, self.other):
            member.kill()
        self.victim.start()
        return f"{what}; killed with {self.other.name}"

    def bites(self) -> str:
        return f"{self.other.name} runs" if self.other.running else ""

    def end(self) -> None:
        self.other.start()
        self.other.wait_ready()
        super().end()


class FewerVoters(Repeated):
    """Lowers the wanted number of voters, and later restores it. Another fault may overlap the autopilot's changes."""

    layer = "maintenance"
    ours = True
    leaves_majority = True
    flags = FLAGS

    def prepare(self) -> str:
        self.wanted = len(self.system.cluster.members) - STANDBYS
        self.is_told = False
        return f"{self.wanted} voters"

    def again(self) -> None:
        self.is_told = self.is_told or want_voters(self.system, self.wanted)
        self.pause(POLL_SECONDS, POLL_SECONDS)

    def bites(self) -> str:
        wait_voters(self.system, lambda found: len(found) == self.wanted, f"{self.wanted} voters")
        return ""

    def healed(self) -> str:
        return all_vote(self.system)


class Replaced(Fault):
    """A voter is killed or partitioned until the autopilot replaces it with one of two standby learners."""

    needs = ("iptables DROP",)
    ours = True
    leaves_majority = True
    flags = FLAGS
    members_min = 3 + STANDBYS

    def begin(self) -> str:
        system = self.system
        self.wanted = len(system.cluster.members) - STANDBYS
        wait_for(lambda: want_voters(system, self.wanted), f"{self.wanted} voters are wanted", CHANGE_SECONDS)
        wait_voters(system, lambda found: len(found) == self.wanted, f"{self.wanted} voters")
        self.victim = self.rng.choice([system.cluster.wait_leader(), self.rng.choice(voters(system))])
        if self.rng.random() < 0.5:
            self.victim.kill()
            return f"{self.victim.name} is killed"
        system.network.cut(isolate(sorted(system.names, key=lambda name: name != self.victim.name), self.rng))
        return f"{self.victim.name} is partitioned"

    def bites(self) -> str:
        self._wait_replaced()
        count = len(voters(self.system))
        return "" if count == self.wanted else f"there are {count} voters"

    def _wait_replaced(self) -> None:
        wait_voters(self.system, lambda found: self.victim not in found, f"a replacement of {self.victim.name}")

    def end(self) -> None:
        self._wait_replaced()
        self.system.network.heal()
        if not self.victim.running:
            self.victim.start()

    def healed(self) -> str:
        self.victim.wait_ready()
        return all_vote(self.system)


AUTOPILOT: dict[str, type[Fault]] = {
    "join": Join,
    "join-interrupted": InterruptedJoin,
    "autopilot-voters": FewerVoters,
    "autopilot-replace": Replaced,
}

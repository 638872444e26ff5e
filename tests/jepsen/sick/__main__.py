"""python -m tests.jepsen.sick: holds each fault for 30 s, at the leader and at a follower, and measures every client.

The Python clients decide the verdict `availability`. Those of Go are measured for the comparison with etcd. A workload
of the fault suite runs beside them, for the verdicts on safety.
"""

import argparse
import json
import sys
import time
from dataclasses import asdict
from itertools import product
from pathlib import Path

from tests.compat.suites.modules import ETCD, etcd_with_failpoints
from tests.jepsen.faults import System
from tests.jepsen.guard import ROOT
from tests.jepsen.run import SERVERS, Options, Run, change, delete_subscriptions, make_system
from tests.jepsen.sick.faults import FAULTS, GOFAIL_PORT, HELD_SECONDS
from tests.jepsen.sick.probes import NGINX, Probes, nginx
from tests.jepsen.sick.verdict import availability, describe
from tests.jepsen.workloads import WORKLOADS
from tests.support.cluster import Member
from tests.support.figures import note_failure, note_row
from tests.support.waiting import wait_for

ROLES = ("leader", "follower")
RECOVERY_SECONDS = 3.0


class SickRun(Run):
    def __init__(self, options: Options, path: Path, cases: list[tuple[str, str]], language: str) -> None:
        super().__init__(options, path)
        self._cases = cases
        self._is_ours = options.server == SERVERS[0]
        self._language = language
        self._results = {}

    def _make_system(self, network, able):
        system = make_system(network, self.options.members, self.path, disks=True, ours=self._is_ours)
        change(system, self.options)
        if not self._is_ours:
            for member in system.cluster.members:
                member.program = [str(etcd_with_failpoints(ETCD)[0] / "etcd")]
                member.environment["GOFAIL_HTTP"] = f"{network.address[member.name]}:{GOFAIL_PORT}"
        return system

    def _show_all(self, system, able):
        """Each of these faults checks its own effect."""

    def _break(self, system, able, writer, worker):
        with nginx(system, self.path):
            for fault, role in self._cases:
                self._hold(system, fault, role)
                time.sleep(RECOVERY_SECONDS)
                wait_for(lambda: all(map(_is_fit, system.cluster.members)), "every member is fit again", 60)
                if self._is_ours:
                    delete_subscriptions(system)
        (self.path / "pauses.json").write_text(json.dumps(self._results, default=asdict))

    def _hold(self, system: System, fault: str, role: str) -> None:
        leader = system.cluster.wait_leader()
        followers = [member for member in system.cluster.members if member is not leader]
        victim = leader if role == "leader" else self.rng.choice(followers)
        healthy = [member.target for member in system.cluster.members if member is not victim]
        routes = {"sick": [victim.target, *healthy], "healthy": [*healthy, victim.target]}
        if self._language == "python":
            routes |= {f"nginx{number}": [NGINX] for number in range(3)}  # so that some streams reach the victim
        probes = Probes(system, self._language, routes, healthy)
        probes.wait_ready()

        case = f"{fault} at the {role}"
        began = time.time()
        with FAULTS[fault](system, victim):
            time.sleep(HELD_SECONDS)
            clients = self._results[case] = probes.finish(began)
        print(f"{case} ({victim.name}, {time.strftime('%X', time.localtime(began))})")
        if self._language == "python":
            direct = [client for client in clients if "nginx" not in client.name]
            proxied = [client for client in clients if "nginx" in client.name]
            print("  direct:", describe(direct))
            print("  nginx: ", describe(proxied), flush=True)
            pauses = [f"{max(client.pause for client in group):.1f}" for group in (direct, proxied)]
            failed = sum(client.failed for client in clients)
            note_row("sick", [fault, role], [*pauses, failed, sum(client.has_lost_lock for client in clients)])
            if availability({case: clients}).complaints:
                note_failure(case)
        else:
            print(" ", describe(clients, without=("feed", "lock")), flush=True)

    def _availability(self, faults):
        return availability(self._results) if self._language == "python" else super()._availability(faults)


def _is_fit(member: Member) -> bool:
    """A member's log says whether it is fit. etcd and older releases say nothing, and only have to respond."""
    log = member.log()
    last_complaint = max(log.rfind(f" is {condition}: ") for condition in ("slow", "stalled", "leaderless"))
    return member.status() is not None and last_complaint <= log.rfind(" is fit again")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.jepsen.sick", description=__doc__)
    parser.add_argument("--faults", nargs="+", choices=list(FAULTS), default=list(FAULTS))
    parser.add_argument("--roles", nargs="+", choices=ROLES, default=ROLES)
    parser.add_argument("--clients", choices=("python", "go"), default="python", help="etcd needs go")
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--server", choices=SERVERS, default=SERVERS[0])
    parser.add_argument("--code", default="", help="the checkout of another release, for members and Python clients")
    parser.add_argument("--workload", choices=list(WORKLOADS), default="register")
    parser.add_argument("--out", type=Path, default=ROOT / "build/jepsen/sick")
    parser.add_argument("--seed", type=int, default=Options.seed)
    given = parser.parse_args()
    cases = list(product(given.faults, given.roles))
    options = Options(
        given.workload,
        nemeses=(),
        seed=given.seed,
        seconds=HELD_SECONDS * len(cases),
        members=given.members,
        clients=given.members,
        rate=30.0,
        code=given.code,
        server=given.server,
    )
    path = given.out.resolve() / f"{given.server}-{given.members}-{given.clients}"
    return SickRun(options, path, cases, given.clients).run()


if __name__ == "__main__":
    sys.exit(main())

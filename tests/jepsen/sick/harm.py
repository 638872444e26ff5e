"""python -m tests.jepsen.sick.harm: counts leader changes and failed calls while all three members have trouble.

    overload     900 callers write and read without a pause, and each member gets 15 % of a core
    slow-disks   the members' fsyncs take 150, 200 and 250 ms

One member has a leader priority. Compare the output with that of another release (--code).
"""

import argparse
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

from tests.jepsen.faults import System
from tests.jepsen.guard import ROOT
from tests.jepsen.network import Network
from tests.jepsen.sick.faults import delayed_fsync, throttled_cpu
from tests.jepsen.sick.probes import NGINX, Probes, nginx
from tests.jepsen.sick.verdict import describe
from tests.support.cluster import Cluster
from tests.support.waiting import wait_for

NAMES = ["m1", "m2", "m3"]
CALLERS = 400  # on each direct route
CPU_SHARE = 0.15
FSYNC_MS = (250, 200, 150)


def measure(system: System, trouble: str, minutes: float) -> None:
    members = system.cluster.members
    wait_for(lambda: system.cluster.leader() is members[0], "the preferred member leads", 120)
    targets = [member.target for member in members]
    routes = {"leader": targets, "follower": targets[::-1], "nginx": [NGINX]}
    probes = Probes(system, "python", routes, targets, CALLERS if trouble == "overload" else 0)
    probes.wait_ready()
    leaders_before = count_in_logs(system, "became leader")
    began = time.time()
    with ExitStack() as stack:
        for member, fsync_ms in zip(members, FSYNC_MS, strict=True):
            if trouble == "overload":
                stack.enter_context(throttled_cpu(CPU_SHARE, system, member))
            else:
                stack.enter_context(delayed_fsync(fsync_ms, system, member))
        time.sleep(60 * minutes)
        clients = probes.finish(began)
    changes = count_in_logs(system, "became leader") - leaders_before
    print(f"{trouble}: {changes} leader changes, {sum(client.served for client in clients)} operations")
    print(describe(clients))


def count_in_logs(system: System, text: str) -> int:
    return sum(member.log().count(text) for member in system.cluster.members)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trouble", choices=("overload", "slow-disks"))
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--code", type=Path, default=ROOT, help="the checkout for the members and the clients")
    given = parser.parse_args()
    path = ROOT / "build/jepsen" / f"{given.trouble}-{given.code.name}"
    shutil.rmtree(path, ignore_errors=True)
    with Network([*NAMES, "clients"]) as network:
        network.code = given.code.resolve()
        cluster = Cluster(len(NAMES), path, hosts=[network.address[name] for name in NAMES], make=network.member)
        cluster.members[0].arguments.append("--leader-priority=5")
        for member in cluster.members:
            network.use_code(member, None)
        with System(network, cluster) as system, nginx(system, path):
            measure(system, given.trouble, given.minutes)


if __name__ == "__main__":
    main()

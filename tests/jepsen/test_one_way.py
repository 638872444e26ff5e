"""Tests that `kvctl peers` distinguishes one-way partitions from members that are down."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.jepsen.network import Network
from tests.jepsen.run import make_system
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.waiting import wait_for

Shown = dict[str, dict[str, Any]]


def peers(asked: Member) -> Shown:
    command = [sys.executable, "-m", "kvstore.kvctl.main", f"--endpoints={asked.client_url}", "peers", "-w", "json"]
    done = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, check=False, timeout=60)
    return {one["name"]: one for one in json.loads(done.stdout)["peers"]} if done.returncode == 0 else {}


def not_reached(shown: Shown) -> dict[str, list[str]]:
    """Map each responding member to the peers that it cannot reach."""
    answering = {name: one for name, one in shown.items() if one["answers"]}
    return {name: [link["name"] for link in one["links"] if not link["answers"]] for name, one in answering.items()}


def lead(cluster: Cluster, member: Member) -> None:
    leader = cluster.wait_leader()
    if leader is not member:
        cluster.move_leader(member)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_kvctl_peers_reports_a_one_way_partition(netns: dict[str, str], tmp_path: Path) -> None:
    with Network(["m1", "m2", "m3"]) as network, make_system(network, 3, tmp_path) as system:
        first, other, _ = system.cluster.members
        for member in system.cluster.members:
            member.wait_ready()
        wait_for(lambda: not_reached(peers(first)) == {"m1": [], "m2": [], "m3": []}, "all reach all", 60)
        lead(system.cluster, first)
        network.cut({("m1", "m3")})  # m3's packets still arrive, but TCP needs both directions
        between = {"m1": ["m3"], "m2": [], "m3": ["m1"]}
        for asked in (first, other):
            wait_for(lambda asked=asked: not_reached(peers(asked)) == between, f"{asked.name} names the cut", 60)
        reason = "the leader does not reach it, but others do"
        wait_for(lambda: reason in peers(first)["m3"].get("next", ""), "m3 keeps its vote", 60)
        network.cut({("m2", "m3")})  # no packets reach m3 any more
        alone = {"m1": ["m3"], "m2": ["m3"]}
        wait_for(lambda: not_reached(peers(first)) == alone, "m3 is gone", 60)
        wait_for(lambda: "can take its vote" in peers(other)["m3"].get("next", ""), "so it may lose its vote", 60)
        print(json.dumps(peers(first), indent=1))

"""Tests `kvctl history erase` on real members that crash at each of its steps."""

import json
import secrets
from collections.abc import Callable

from kvstore.client import SyncClient
from raft.failpoints import PANIC_EXIT
from tests.e2e.failpoints import ERASING
from tests.kvstore.kvctl.processes import Outcome, run
from tests.kvstore.operations.erasing_support import files_with
from tests.support.cluster import Cluster

SECRET = secrets.token_hex(12)


def test_members_that_crash_during_an_erasure_finish_it_after_a_restart(make_cluster: Callable[..., Cluster]) -> None:
    with make_cluster(3, admin=True) as cluster:
        endpoints = ",".join(member.client_url for member in cluster.members)

        def kvctl(*arguments: str) -> Outcome:
            return run("kvctl", f"--endpoints={endpoints}", *arguments)

        with SyncClient(endpoints) as client:
            client.put("db/password", SECRET * 400)
            client.put("db/password", SECRET)
            client.put("db/password", "new")
            client.put("db/host", "h")
            leader = cluster.wait_leader()
            followers = [member for member in cluster.members if member is not leader]
            for member, point in zip([*followers, leader], ERASING, strict=True):
                member.arm(point, "panic")
        with SyncClient(leader.client_url) as client:  # use the leader, since a follower would exit before responding
            client.erase_history("db/password")
        for member in cluster.members:
            assert member.wait_exit() == PANIC_EXIT
        down = followers[0]
        for member in (leader, followers[1]):
            member.start()
        cluster.wait_leader()

        pending = kvctl("history", "erasures")
        pending.failed(1, f"{down.name}: unreachable", "kvctl history erasures --wait")
        assert b'the key "db/password"' in pending.out
        assert files_with(down.data_dir, SECRET.encode())
        down.start()
        assert b"No file of any member holds" in kvctl("history", "erasures", "--wait", "25s").ok()
        assert [files_with(member.data_dir, SECRET.encode()) for member in cluster.members] == [[], [], []]

        lines = kvctl("history", "db/password").ok().decode().splitlines()
        assert [line.split("\t")[-1] for line in lines] == ["(erased)", "(erased)", "new"]
        assert json.loads(kvctl("history", "verify", "--cluster", "-w", "json").ok())["members"] == 3

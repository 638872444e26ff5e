"""`--cluster` reports a member that has no client URL yet, rather than silently ignoring it."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from tests.kvstore.store.live import Live
from tests.support.cluster import clean_environment
from tests.support.ports import free_ports


@pytest.mark.slow
async def test_member_that_never_started_is_reported_as_unhealthy(tmp_path: Path) -> None:
    async with Live(tmp_path, 1) as live:
        leader = await live.leader()
        url = f"http://127.0.0.1:{free_ports(1)[0]}"
        added = await leader.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[url], isLearner=True))
        name = f"member {added.member.ID:x} ({url})"

        def endpoint(subcommand: str) -> subprocess.CompletedProcess[str]:
            kvctl = [str(Path(sys.executable).with_name("kvctl")), f"--endpoints={leader.url}"]
            command = [*kvctl, "endpoint", subcommand, "--cluster", "-w", "json"]
            return subprocess.run(command, env=clean_environment(), capture_output=True, text=True, check=False)

        health, status = await asyncio.gather(*[asyncio.to_thread(endpoint, one) for one in ("health", "status")])
    assert health.returncode == 1
    assert [(row["endpoint"], row["health"]) for row in json.loads(health.stdout)] == [
        (leader.url, True),
        (name, False),
    ]
    assert status.returncode == 0
    assert f"Skipping {name}" in status.stderr

"""Each program in docs/guides/locks-and-recipes.md works as printed, even when a member or a process fails.

A check is appended to the program and runs in the same process. LEADER is the pid of the cluster's leader.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.project.docs.pages import ROOT, blocks
from tests.support.cluster import Cluster, clean_environment
from tests.support.quiet.plugin import Quiet

PAGE = (ROOT / "docs/guides/locks-and-recipes.md").read_text()
WAIT = """
import functools
import os
from tests.support.waiting import wait_for
wait = functools.partial(wait_for, timeout=60)
"""
CHECKS = {
    "A lock": """
assert not client.txn(when=[still_held]).succeeded
with client.lock("locks/migration") as later:
    assert later.revision > lock.revision
""",
    "Try a lock": """
import pytest
with client.lock("locks/import"), pytest.raises(errors.LockTimeout), client.lock("locks/import", timeout=0):
    pass
""",
    "Leader election": """
runs = []
for name in ("one", "other"):
    arguments = ["jobs/test", lambda election, name=name: runs.append((name, election)), 0.1]
    threading.Thread(target=run_on_one, args=arguments, daemon=True).start()
wait(lambda: len(runs) > 3)
assert len({name for name, _ in runs}) == 1
first, election = runs[0]
client.lease_revoke(int(election.key.rpartition(b"/")[2], 16))  # as if its lease had expired
wait(lambda: runs[-1][0] != first)
wait(lambda: client.get("reports/last").count)
""",
    "Live configuration": """
with client.view("news/") as view:
    os.kill(LEADER, 9)
    wait(lambda: client.get("news/weather").count)
    client.txn(then=[txn.put("news/color", "red"), txn.delete("news/weather")])
    wait(lambda: view.value == {"color": b"red"})
""",
    "A rate limit": """
import threading
passed = []
callers = [threading.Thread(target=lambda: passed.append(is_allowed("many", 5, 3600))) for _ in range(20)]
[caller.start() for caller in callers]
[caller.join() for caller in callers]
assert sorted(passed) == [False] * 15 + [True] * 5
assert is_allowed("short", 1, 0.001)
wait(lambda: is_allowed("short", 1, 0.001))
""",
    "A barrier": """
import threading
import time
came = []
def come():
    meet("barriers/test", 2)
    came.append(1)
threading.Thread(target=come, daemon=True).start()
wait(lambda: client.get("barriers/test/here/", prefix=True).count == 1)
assert not came
come()
wait(lambda: len(came) == 2)
try:
    meet("barriers/test", 2)
except RuntimeError as error:
    came.append(error)
assert "has opened already" in str(came[-1])
""",
    "Service discovery": """
lease = client.get("services/web/10.0.0.1:80").kvs[0].lease
client.lease_revoke(lease)
wait(lambda: addresses("web"))
""",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, quiet_environment: dict[str, str]) -> Iterator[Cluster]:
    with Cluster(3, tmp_path_factory.mktemp("cluster"), environment=quiet_environment) as cluster:
        yield cluster


def test_every_recipe_is_checked() -> None:
    assert set(re.findall(r"^## (.*)", PAGE, re.MULTILINE)) == set(CHECKS)


@pytest.mark.slow
@pytest.mark.parametrize("name", CHECKS)
def test_recipe_runs_and_passes_its_check(name: str, cluster: Cluster, tmp_path: Path, quiet: Quiet) -> None:
    for member in cluster.members:
        if not member.running:
            member.start()
            member.wait_ready()
    section = PAGE.split(f"\n## {name}\n")[1].split("\n## ")[0]
    if name == "Live configuration":  # this recipe links to its program
        program = "\n".join(blocks(ROOT / "docs/guides/watches.md", "python"))
    else:
        [program] = re.findall(r"^```python\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)
    url = "kvstore://" + ",".join(member.target for member in cluster.members)
    check = f"\nimport time\nfrom kvstore.client import txn\nLEADER = {cluster.wait_leader().pid}{WAIT}{CHECKS[name]}"
    done = subprocess.run(
        [sys.executable, "-c", program + check],
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
        cwd=tmp_path,
        env={**clean_environment(), **quiet.environment, "KVSTORE_URL": url},
    )
    assert done.returncode == 0, done.stdout + done.stderr

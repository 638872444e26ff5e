"""A command that never ends shows each result at once, also if its output is no terminal."""

import subprocess

import pytest

from kvstore.client import SyncClient
from tests.kvstore.kvctl.processes import environment, program
from tests.support.cluster import Cluster
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("command", ["watch k --rev 1", "history follow k --from 1"])
def test_a_change_appears_while_the_command_runs(command, tmp_path):
    output = tmp_path / "output"
    with Cluster(1, tmp_path) as cluster, SyncClient(cluster.endpoints) as client, output.open("w") as file:
        words = [program("kvctl"), f"--endpoints={cluster.members[0].target}", *command.split()]
        with subprocess.Popen(words, stdout=file, env=environment(PYTHONUNBUFFERED="")) as process:
            try:
                for value in ("first", "second"):
                    client.put("k", value)
                    wait_for(lambda value=value: value in output.read_text())
                assert process.poll() is None
            finally:
                process.kill()

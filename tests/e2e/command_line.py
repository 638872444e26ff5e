"""Runs kvctl and other installed commands against real members."""

import subprocess

from tests.kvstore.client.clusters import BIN
from tests.support import nursery
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.nursery import run


def kvctl(cluster: Cluster, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    return run("kvctl", [f"--endpoints={','.join(cluster.endpoints)}", *arguments], clean_environment(), timeout=120)


def kvctl_output(member: Member, *arguments: str) -> str:
    done = nursery.run("kvctl", [f"--endpoints={member.client_url}", *arguments], clean_environment(), timeout=60)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode()


def tool(name: str, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    variables = {**clean_environment(), **environment}
    if name == "kvctl":
        done = nursery.run(name, [*arguments], variables, timeout=60)
        return subprocess.CompletedProcess(done.args, done.returncode, done.stdout.decode(), done.stderr.decode())
    command = [str(BIN / name), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, env=variables)

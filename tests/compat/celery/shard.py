"""Runs one shard of Celery's integration tests with servers of its own. `__main__` starts it in new namespaces."""

import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.compat.backends.__main__ import redis
from tests.compat.backends.suite import ROOT
from tests.support.cluster import Cluster

SECONDS_MAX = 900  # a test that has timed out can hang while it stops its worker


def main(side: str, folder: Path, arguments: list[str]) -> int:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with ExitStack() as stack:
        redis_url = stack.enter_context(redis())
        variables = {
            "PATH": f"{folder / '.venv/bin'}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": redis_url.rpartition(":")[2],
            "TEST_BROKER": redis_url,
            "TEST_BACKEND": redis_url,
        }
        if side == "kvstore":
            scratch = stack.enter_context(tempfile.TemporaryDirectory())
            cluster = stack.enter_context(Cluster(1, Path(scratch)))
            url = f"kvstore://{cluster.members[0].target}"
            variables["TEST_BROKER"] = url
            variables["TEST_BACKEND"] = f"redislike+{url}"
            variables["CELERY_CONFIG_MODULE"] = f"{__package__}.settings"
        command = [folder / ".venv/bin/python", "-m", "pytest", "-p", f"{__package__}.plugin", *arguments]
        return subprocess.call(command, cwd=folder / "celery", env=os.environ | variables, timeout=SECONDS_MAX)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2]), sys.argv[3:]))

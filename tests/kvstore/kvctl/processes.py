"""Runs kvctl and etcdctl as real processes, the way users do."""

import os
import re
import subprocess
from collections.abc import Sequence

from tests.kvstore.client.clusters import BIN, Cluster
from tests.support import nursery
from tests.support.programs import shared_kvctl


def environment(**more: str) -> dict[str, str]:
    clean = {
        key: value for key, value in os.environ.items() if not key.startswith(("KVCTL", "ETCDCTL", "XDG", "_KVCTL"))
    }
    return clean | {"COLUMNS": "120", "TERM": "dumb", **more}


def run(tool: str, *arguments: str, stdin: bytes = b"", timeout: float = 30, **more: str) -> Outcome:
    env = environment(**more)
    if tool == "kvctl" and nursery.can_bear(env):
        return Outcome(nursery.run(tool, [*arguments], env, stdin, timeout))
    command = [str(BIN / tool), *arguments]
    return Outcome(subprocess.run(command, input=stdin, capture_output=True, timeout=timeout, env=env, check=False))


def program(tool: str) -> str:
    """Return the path of the tool, for tests that start it with subprocess and act while it runs."""
    return shared_kvctl() if tool == "kvctl" else str(BIN / tool)


def kvctl(cluster: Cluster, *arguments: str, stdin: bytes = b"", **more: str) -> Outcome:
    return run("kvctl", f"--endpoints={','.join(cluster.endpoints)}", *arguments, stdin=stdin, **more)


class Outcome:
    def __init__(self, process: subprocess.CompletedProcess[bytes]) -> None:
        self.code = process.returncode
        self.out = process.stdout
        self.error = process.stderr.decode()
        assert "Traceback" not in self.error, self.error

    def ok(self) -> bytes:
        assert self.code == 0, self.error
        return self.out

    def failed(self, code: int, *texts: str) -> None:
        """Assert that the command exited with `code`, and that its last line on stderr is an error with all `texts`."""
        assert self.code == code, (self.code, self.error)
        last = self.error.splitlines()[-1]
        assert last.startswith("Error: "), self.error
        for text in texts:
            assert text in last


def etcdctl(cluster: Cluster, arguments: Sequence[str], stdin: bytes = b"") -> Outcome:
    return run("etcdctl", f"--endpoints={','.join(cluster.endpoints)}", *arguments, stdin=stdin)


def steady(output: bytes) -> bytes:
    """Mask the parts of an output that differ between two calls: member id, current revision and durations."""
    output = re.sub(rb'"member_id":\d+,?', b"", output)
    output = re.sub(rb'"header":\{([^}]*)"revision":\d+', rb'"header":{\1"revision":N', output)
    output = re.sub(rb'"(MemberID|Revision|Took)" : \S+', rb'"\1" : N', output)
    return re.sub(rb"\d+(\.\d+)?(ms|s|\xc2\xb5s)\b", b"TIME", output)

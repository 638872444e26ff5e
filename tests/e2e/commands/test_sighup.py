"""SIGHUP makes a member reload its certificates and never terminates it. test_local.py covers `kvstore local`."""

import json
import os
import re
import signal
import ssl
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvstore.pb import rpc_pb2
from kvstore.rpc import IMPLEMENTATIONS
from tests.support.certificates import Certificates, serial_of
from tests.support.cluster import Cluster, Member, transport_flags
from tests.support.waiting import wait_for


def reloads(member: Member) -> list[dict[str, Any]]:
    return [json.loads(line) for line in re.findall(r".*SIGHUP.*\n", member.log())]


def hang_up(member: Member) -> dict[str, Any]:
    """Send SIGHUP to the member and its relays, as `systemctl kill` does, and return the line that the member logs."""
    before = len(reloads(member))
    os.killpg(member.pid, signal.SIGHUP)
    return wait_for(lambda: reloads(member)[before:], member.log)[0]


@pytest.mark.parametrize("implementation", [*IMPLEMENTATIONS, "relayed"])
def test_sighup_reloads_certificates(implementation: str, make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    own = Certificates(tmp_path)
    with make_cluster(1, tls=own, flags=transport_flags(implementation)) as cluster:
        member = cluster.members[0]

        def serial() -> int:
            return serial_of(ssl.get_server_certificate(("127.0.0.1", member.client_port)))

        before = serial()
        own.server.key.write_text("not a key")
        line = hang_up(member)
        assert (line["level"], line["msg"]) == ("warning", "new certificates cannot be read; keeping the previous ones")
        assert serial() == before

        own.renew_server()
        line = hang_up(member)
        assert (line["msg"], line["note"]) == ("reloaded certificates", "other settings need a restart")
        wait_for(lambda: serial() != before, "the renewed certificate")
        cluster.kv().Put(rpc_pb2.PutRequest(key=b"k"), timeout=10)
        assert "a relay has exited" not in member.log()
        assert member.stop() == 0


def test_sighup_reloads_certificate_files_whose_attributes_are_unchanged(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    """A network file system may report stale attributes. The test imitates that in the member and its relay."""
    own = Certificates(tmp_path)
    (tmp_path / "sitecustomize.py").write_text(
        "import os\nstat = os.stat\n"
        "os.stat = lambda path, **named: stat(__file__ if str(path).endswith(('.crt', '.key')) else path, **named)\n"
    )
    with make_cluster(1, tls=own, flags=["--relays=1"], environment={"PYTHONPATH": str(tmp_path)}) as cluster:
        member = cluster.members[0]

        def shown() -> set[str]:
            return {ssl.get_server_certificate(("127.0.0.1", port)) for port in (member.client_port, member.peer_port)}

        before = shown()
        own.renew_server()
        os.kill(member.pid, signal.SIGHUP)
        wait_for(lambda: shown().isdisjoint(before), "the renewed certificate on both ports")


@pytest.mark.parametrize("entry", ["main", "etcd"])
def test_member_survives_sighup_during_startup(entry: str, make_cluster: Callable[..., Cluster]) -> None:
    """The signal comes while the server's code is imported, long before there is an event loop."""
    program = f"""
import os, signal, sys
from kvstore.cli.{entry} import main
def hook(event, arguments):
    if event == "import" and arguments[0] == "kvstore.member.app":
        os.kill(os.getpid(), signal.SIGHUP)
sys.addaudithook(hook)
main()
"""
    with make_cluster(1, program=[sys.executable, "-c", program, *["serve"] * (entry == "main")]) as cluster:
        (line,) = reloads(cluster.members[0])
        assert line["msg"].startswith("there are no certificates to reload")

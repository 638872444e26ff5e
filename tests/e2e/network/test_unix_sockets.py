"""Tests connections over a Unix socket: with every client, over HTTP, between members, and after a kill -9."""

import http.client
import socket
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client
from tests.compat.conformance.etcd import BIN
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.waiting import wait_for

FOR_THE_GROUP = ["sh", "-c", 'umask 007 && exec "$@"', "sh"]


class _Connection(http.client.HTTPConnection):
    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(self.host)


def _get(path: Path, url: str) -> bytes:
    connection = _Connection(str(path), timeout=30)
    connection.request("GET", url, headers={"Host": "localhost"})
    return connection.getresponse().read()


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60, env=clean_environment())
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("implementation", ["native", "grpcio"])
async def test_clients_connect_through_a_unix_socket(
    tmp_path_factory: pytest.TempPathFactory, implementation: str
) -> None:
    folder = tmp_path_factory.mktemp("unix")
    path = folder / "s"
    pages = folder / "http"
    url = f"unix://{path}"
    cluster = Cluster(1, folder, flags=[f"--rpc={implementation}", f"--listen-client-http-urls=unix://{pages}"])
    [member] = cluster.members
    member.arguments += [f"--listen-client-urls={member.client_url},{url}", f"--advertise-client-urls={url}"]
    member.wrapper = FOR_THE_GROUP
    with cluster:
        wait_for(lambda: "ready to serve" in member.log(), "the member has opened all its sockets")
        assert [stat.S_IMODE(file.stat().st_mode) for file in (path, pages)] == [0o770, 0o770]
        assert (member.data_dir / "member.json").stat().st_mode & 0o077 == 0
        async with Client([url]) as client:
            await client.put("color", "green")
            [advertised] = (await client.member_list()).members
        assert advertised.client_urls == (url,)
        assert _run(str(BIN / "kvctl"), "--endpoints", url, "get", "color") == "color\ngreen\n"
        assert _run(str(BIN / "etcdctl"), "--endpoints", url, "get", "color") == "color\ngreen\n"
        assert b'"health":"true"' in _get(pages, "/health")
        member.kill()
        assert path.is_socket()
        member.start()
        member.wait_ready()
        assert _run(str(BIN / "etcdctl"), "--endpoints", url, "get", "color") == "color\ngreen\n"
        assert member.stop() == 0
        assert not path.exists()
        assert not pages.exists()


def test_members_connect_to_each_other_through_unix_sockets(tmp_path_factory: pytest.TempPathFactory) -> None:
    """A peer certificate has no effect on a Unix socket."""
    folder = tmp_path_factory.mktemp("unix")

    def make(*arguments: Any) -> Member:
        member = Member(*arguments)
        member.peer_url = f"unix://{folder / member.name}.peer"
        member.wrapper = FOR_THE_GROUP
        return member

    pair = Certificates(folder).server
    flags = [f"--peer-cert-file={pair.cert}", f"--peer-key-file={pair.key}"]
    with Cluster(1, folder, make=make, flags=flags) as cluster:
        added = cluster.add_member()
        cluster.start()
        added.kill()
        cluster.start()
        assert _run(str(BIN / "etcdctl"), "--endpoints", added.client_url, "put", "color", "green") == "OK\n"
        assert [stat.S_IMODE(file.stat().st_mode) for file in folder.glob("*.peer")] == [0o700, 0o700]


def test_a_restart_for_a_repair_keeps_the_operators_umask() -> None:
    program = (
        "import os; from kvstore.member import exits, umask\n"
        "if 'RESTARTED' in os.environ: print(oct(os.umask(0)))\n"
        "else: os.environ['RESTARTED'] = '1'; umask.make_private(); exits.die(exits.NeedsRepair())"
    )
    assert _run(*FOR_THE_GROUP, sys.executable, "-c", program).split()[-1] == "0o7"


def test_one_unix_socket_serves_both_http_and_grpc(tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = tmp_path_factory.mktemp("unix")
    cluster = Cluster(1, folder)
    [member] = cluster.members
    member.arguments.append(f"--listen-client-urls={member.client_url},unix://{folder / 's'}")
    with cluster:
        assert b'"health":"true"' in _get(folder / "s", "/health")


def test_client_connects_with_tls_through_a_unix_socket(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The generated certificate is issued for the socket file's name, which is the name that etcd's clients verify."""
    folder = tmp_path_factory.mktemp("unix")
    cluster = Cluster(1, folder, flags=["--auto-tls=true"])
    [member] = cluster.members
    url = f"unixs://{folder / 'sock'}"
    member.arguments.append(f"--listen-client-urls={member.client_url},{url}")
    with cluster:
        certificate = member.data_dir / "fixtures" / "client" / "cert.pem"
        command = (str(BIN / "etcdctl"), "--endpoints", url, "--cacert", str(certificate))
        assert _run(*command, "put", "color", "green") == "OK\n"

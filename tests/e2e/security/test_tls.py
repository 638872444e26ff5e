"""Tests TLS on every port of three members: which certificates are accepted, and how a rejection is reported."""

import http.client
import ipaddress
import json
import socket
import ssl
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from kvstore.rpc import IMPLEMENTATIONS
from kvstore.rpc.tls import client_context
from tests.e2e.command_line import tool
from tests.support.certificates import Certificates, Pair, serial_of, tls_flags
from tests.support.cluster import READY, Cluster, Member, transport_flags
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

TOOLS = ["etcdctl", "kvctl"]
ALL_IMPLEMENTATIONS = [*IMPLEMENTATIONS, "relayed"]


@pytest.fixture(params=ALL_IMPLEMENTATIONS)
def implementation(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def own(tmp_path: Path) -> Certificates:
    """A private set of certificates, which the test may modify."""
    folder = tmp_path / "certificates"
    folder.mkdir()
    return Certificates(folder)


def show(certificates: Certificates, who: str = "client") -> list[str]:
    pair = getattr(certificates, who)
    return [f"--cacert={certificates.ca}", f"--cert={pair.cert}", f"--key={pair.key}"]


def get(url: str, certificates: Certificates, who: str | Pair | None = "client") -> tuple[int, str]:
    """Send an HTTP/1.1 GET and return the status and body. Raises OSError if the connection fails."""
    context = client_context(certificates.ca)
    if who is not None:
        pair = getattr(certificates, who) if isinstance(who, str) else who
        context.load_cert_chain(pair.cert, pair.key)
    try:
        with urllib.request.urlopen(url, context=context, timeout=10) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def test_tls_cluster_serves_clients_with_a_valid_certificate(
    implementation: str, make_cluster: Callable[..., Cluster], certificates: Certificates
) -> None:
    with make_cluster(3, tls=certificates, flags=transport_flags(implementation)) as cluster:
        endpoints = f"--endpoints={','.join(cluster.endpoints)}"
        for name in TOOLS:
            assert tool(name, endpoints, *show(certificates), "put", name, "v").stdout == "OK\n"
            assert tool(name, endpoints, *show(certificates), "get", name).stdout == f"{name}\nv\n"
            health = tool(name, endpoints, *show(certificates), "endpoint", "health", "--cluster")
            assert health.returncode == 0, health
        # The TLS options also work as environment variables, and enable TLS for an endpoint without a scheme.
        bare = f"--endpoints={cluster.members[0].target}"
        pair = certificates.client
        variables = {"ETCDCTL_CACERT": certificates.ca, "ETCDCTL_CERT": pair.cert, "ETCDCTL_KEY": pair.key}
        found = tool("kvctl", bare, "get", "kvctl", **{name: str(value) for name, value in variables.items()})
        assert found.stdout == "kvctl\nv\n", found

        # A killed leader is replaced and rejoins, which shows that peer TLS works in every direction.
        leader = cluster.wait_leader()
        leader.kill()
        cluster.wait_leader(other_than=leader)
        leader.start()
        leader.wait_ready()
        request = rpc_pb2.RangeRequest(key=b"etcdctl", serializable=True)
        assert wait_for(lambda: cluster.kv(leader).Range(request, timeout=5).kvs, "the restarted member has the key")


def implementations(*usual: str) -> list[Any]:
    """Return every transport as a test parameter. Those that are not in `usual` are marked `long`."""
    return [pytest.param(one, marks=[] if one in usual else [pytest.mark.long]) for one in ALL_IMPLEMENTATIONS]


@pytest.mark.parametrize(
    ("implementation", "given"),
    [
        pytest.param(*implementation.values, given, marks=implementation.marks, id=f"{implementation.values[0]}-{name}")
        for name, given, usual in [
            ("plain", [], ["native"]),
            ("without a certificate", ["ca"], ALL_IMPLEMENTATIONS),
            ("certificate of another authority", ["ca", "other"], ALL_IMPLEMENTATIONS),
            ("believes another authority", ["other_ca", "client"], ["native"]),
        ]
        for implementation in implementations(*usual)
    ],
)
def test_client_with_missing_or_wrong_tls_credentials_is_rejected(
    implementation: str, one_secure: Callable[[str], Member], certificates: Certificates, given: list[str]
) -> None:
    member = one_secure(implementation)
    flags = []
    for name in given:
        if name.endswith("ca"):
            flags.append(f"--cacert={getattr(certificates, name)}")
        else:
            pair = getattr(certificates, name)
            flags += [f"--cert={pair.cert}", f"--key={pair.key}"]
    endpoint = member.client_url if given else member.client_url.replace("https", "http")
    arguments = [f"--endpoints={endpoint}", "--command-timeout=2s", "--dial-timeout=2s", *flags, "get", "x"]
    with ThreadPoolExecutor() as pool:  # each tool retries until its timeout, so they run at the same time
        outcomes = list(pool.map(lambda name: tool(name, *arguments), TOOLS))
    for refused in outcomes:
        assert refused.returncode != 0, refused
        assert "Traceback" not in refused.stderr
    assert tool("kvctl", f"--endpoints={member.client_url}", *show(certificates), "get", "x").returncode == 0


@pytest.fixture(scope="module")
def one_secure(
    tmp_path_factory: pytest.TempPathFactory, certificates: Certificates, request: pytest.FixtureRequest
) -> Callable[[str], Member]:
    """A factory that returns a running TLS member for a given transport. The tests of this file share the members."""
    clusters: dict[str, Cluster] = {}

    def make(implementation: str) -> Member:
        if implementation not in clusters:
            cluster = Cluster(
                1, tmp_path_factory.mktemp(implementation), tls=certificates, flags=transport_flags(implementation)
            )
            request.addfinalizer(cluster.stop)
            cluster.start()
            clusters[implementation] = cluster
        return clusters[implementation].members[0]

    return make


def peers(member: Member) -> set[str]:
    """Return the names of the peers that the member has logged as connected."""
    lines = [json.loads(line) for line in member.log().splitlines() if line.startswith("{")]
    return {line["peer"] for line in lines if line["msg"] == "peer connected"}


@pytest.mark.parametrize("implementation", implementations(*IMPLEMENTATIONS))
def test_a_member_with_a_certificate_of_another_ca_is_rejected(
    implementation: str, make_cluster: Callable[..., Cluster], certificates: Certificates
) -> None:
    cluster = make_cluster(3, tls=certificates, flags=transport_flags(implementation))
    stranger = cluster.members[2]
    theirs = tls_flags(certificates, certificates.server)
    # The stranger trusts the other members' CA, but they must not trust its certificate.
    mine = [flag.replace("/server.", "/other.") if flag.startswith("--peer-") else flag for flag in theirs]
    stranger.arguments = [mine[theirs.index(flag)] if flag in theirs else flag for flag in stranger.arguments]
    for member in cluster.members:
        member.start()
    for member in cluster.members[:2]:
        member.wait_ready()
    leader = cluster.wait_leader()
    assert leader is not stranger
    cluster.kv(leader).Put(rpc_pb2.PutRequest(key=b"k", value=b"v"), timeout=10)
    wait_for(lambda: "has no stream to" in stranger.log(), "the stranger is refused")
    one, two = cluster.members[:2]
    wait_for(lambda: peers(one) and peers(two), "the two are connected")
    assert (peers(one), peers(two), peers(stranger)) == ({two.name}, {one.name}, set())
    assert "ready to serve client requests" not in stranger.log()
    assert stranger.running


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ({"cert-file": "nowhere.pem"}, "nowhere.pem cannot be read: No such file"),
        ({"cert-file": "{other}"}, "key and certificate match"),
        ({"trusted-ca-file": "{key}"}, "must be PEM files"),
    ],
)
def test_unusable_tls_files_are_reported_before_the_data_directory_is_created(
    tmp_path: Path, certificates: Certificates, flags: dict[str, str], text: str
) -> None:
    [port, peer] = free_ports(2)
    member = Member("m1", tmp_path, port, peer, certificates)
    values = {
        "data-dir": str(member.data_dir),
        "listen-client-urls": member.client_url,
        "advertise-client-urls": member.client_url,
        "cert-file": str(certificates.server.cert),
        "key-file": str(certificates.server.key),
        "trusted-ca-file": str(certificates.ca),
        **flags,
    }
    values = {
        flag: value.format(other=certificates.other.cert, key=certificates.server.key) for flag, value in values.items()
    }
    member.arguments = [f"--{flag}={value}" for flag, value in values.items()]
    member.start()
    assert member.wait_exit() == 1
    assert text in member.log()
    assert "Traceback" not in member.log()
    assert not member.data_dir.exists()


@pytest.mark.parametrize("implementation", implementations(*IMPLEMENTATIONS))
def test_separate_http_port_also_requires_a_client_certificate(
    implementation: str, make_cluster: Callable[..., Cluster], own: Certificates
) -> None:
    own_port, metrics = free_ports(2)
    flags = [
        *transport_flags(implementation),
        f"--listen-client-http-urls=https://127.0.0.1:{own_port}",
        f"--listen-metrics-urls=http://127.0.0.1:{metrics}",
    ]
    with make_cluster(1, tls=own, flags=flags) as cluster:
        url = f"https://127.0.0.1:{own_port}"
        assert get(f"{url}/health", own) == (200, '{"health":"true","reason":""}')
        assert json.loads(get(f"{url}/version", own)[1])["etcdserver"] == "3.7.4"
        for who in (None, "other"):
            with pytest.raises(OSError, match=r".*"):
                get(f"{url}/health", own, who)
        assert "etcd_server_has_leader 1.0" in get(f"http://127.0.0.1:{metrics}/metrics", own)[1]
        assert "does not use TLS" not in cluster.members[0].log()

        def serial() -> int:
            shown = ssl.get_server_certificate(("127.0.0.1", own_port))
            return serial_of(shown)

        before = serial()
        own.renew_server()
        wait_for(lambda: serial() not in (before,), "the renewed certificate is shown")
        assert serial() == own.server.serial


def test_metrics_port_requires_the_client_certificate_to_match_the_callers_address(
    make_cluster: Callable[..., Cluster], own: Certificates
) -> None:
    """etcd 3.5.1 checks a client certificate's address on the metrics port, and on no other client port."""
    [metrics] = free_ports(1)
    elsewhere = own.authority.sign("elsewhere", names=[x509.IPAddress(ipaddress.ip_address("10.9.9.9"))])
    nameless = own.authority.sign("nameless", names=[])
    with make_cluster(1, tls=own, flags=[f"--listen-metrics-urls=https://127.0.0.1:{metrics}"]) as cluster:
        url = f"https://127.0.0.1:{metrics}/health"
        for pair in (own.client, nameless):
            assert get(url, own, pair)[0] == 200
        with pytest.raises(OSError, match=r".*"):
            get(url, own, elsewhere)
        assert "its certificate is for 10.9.9.9, not for 127.0.0.1" in cluster.members[0].log()
        assert get(f"{cluster.members[0].client_url}/health", own, elsewhere)[0] == 200


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
def test_grpc_port_also_serves_http_except_with_grpcio(
    implementation: str, make_cluster: Callable[..., Cluster], certificates: Certificates, secure: bool
) -> None:
    with make_cluster(1, tls=certificates if secure else None, flags=transport_flags(implementation)) as cluster:
        member = cluster.members[0]
        if implementation == "grpcio":
            assert "set --listen-client-http-urls to serve it" in member.log()
            with pytest.raises((OSError, http.client.HTTPException)):
                get(f"{member.client_url}/health", certificates)
            return
        assert "--listen-client-http-urls" not in member.log()
        put = rpc_pb2.PutRequest(key=b"k", value=b"v")
        cluster.kv().Put(put, timeout=10)
        assert get(f"{member.client_url}/health", certificates) == (200, '{"health":"true","reason":""}')
        assert "etcd_debugging_mvcc_keys_total 1.0" in get(f"{member.client_url}/metrics", certificates)[1]
        if secure:
            with pytest.raises(OSError, match=r".*"):
                get(f"{member.client_url}/health", certificates, None)
        cluster.kv().Put(put, timeout=10)
        assert member.stop() == 0
        assert "Traceback" not in member.log()


def test_kvctl_accepts_any_server_certificate_with_insecure_skip_tls_verify(
    one_secure: Callable[[str], Member], certificates: Certificates
) -> None:
    member = one_secure("grpcio")
    pair = certificates.client
    flags = [f"--cert={pair.cert}", f"--key={pair.key}", "--insecure-skip-tls-verify"]
    assert tool("kvctl", f"--endpoints={member.client_url}", *flags, "put", "k", "v").stdout == "OK\n"


def test_renewed_certificate_is_served_without_a_restart(
    implementation: str, make_cluster: Callable[..., Cluster], own: Certificates
) -> None:
    with make_cluster(1, tls=own, flags=transport_flags(implementation)) as cluster:
        member = cluster.members[0]

        def serial() -> int:
            return serial_of(ssl.get_server_certificate(("127.0.0.1", member.client_port)))

        before = serial()
        stub = rpc_pb2_grpc.KVStub(member.channel)
        stub.Put(rpc_pb2.PutRequest(key=b"k", value=b"1"), timeout=10)
        own.renew_server()
        wait_for(lambda: serial() != before, "the renewed certificate is shown")
        stub.Put(rpc_pb2.PutRequest(key=b"k", value=b"2"), timeout=10)  # existing connections keep working
        assert member.running


def test_the_ca_is_replaced_without_a_restart(
    implementation: str, make_cluster: Callable[..., Cluster], own: Certificates
) -> None:
    with make_cluster(3, tls=own, flags=transport_flags(implementation)) as cluster:
        cluster.wait_leader()
        own.other_authority.sign("server")
        own.ca.write_bytes(own.other_ca.read_bytes())
        for member in cluster.members:
            put = partial(tool, "kvctl", f"--endpoints={member.client_url}", *show(own, "other"), "put", "k", "v")
            wait_for(lambda put=put: put().returncode == 0, f"{member.name} accepts the new CA")
            assert not accepts(member.client_port, own, own.client)
            wait_for(partial(accepts, member.peer_port, own, own.other), f"{member.name} accepts new peers")
            assert not accepts(member.peer_port, own, own.client)


def accepts(port: int, certificates: Certificates, pair: Pair) -> bool:
    """Return whether the port accepts an HTTP/2 connection from a client that presents this certificate."""
    context = client_context(certificates.ca)
    context.load_cert_chain(pair.cert, pair.key)
    context.set_alpn_protocols(["h2"])
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=30) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as secure,
        ):
            secure.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
            return secure.recv(9) != b""  # the server's own SETTINGS
    except ssl.SSLError, ConnectionError:
        return False


def test_peer_port_rejects_a_certificate_meant_for_clients(
    make_cluster: Callable[..., Cluster], certificates: Certificates
) -> None:
    """The trusted CA has signed the certificate, but its name is not a member's."""
    with make_cluster(3, tls=certificates, flags=["--peer-cert-allowed-cn=server"]) as cluster:
        member = cluster.wait_leader()
        assert accepts(member.peer_port, certificates, certificates.server)
        assert not accepts(member.peer_port, certificates, certificates.client)
        assert "has none of the allowed names" in member.log()
        cluster.kv(member).Put(rpc_pb2.PutRequest(key=b"k"), timeout=10)


def test_revoked_certificate_is_rejected_without_a_restart(
    make_cluster: Callable[..., Cluster], own: Certificates
) -> None:
    """Once a certificate is on the port's revocation list, it cannot connect. Members and other clients continue."""
    crl = own.revoke()
    flags = [f"--client-crl-file={crl}", f"--peer-crl-file={crl}"]
    with make_cluster(3, tls=own, flags=flags) as cluster:
        leader = cluster.wait_leader()
        stub = rpc_pb2_grpc.KVStub(leader.channel)
        stub.Put(rpc_pb2.PutRequest(key=b"k", value=b"1"), timeout=10)
        revoked = own.authority.sign("revoked")

        def let_in(pair: Pair) -> bool:
            shown = [f"--cacert={own.ca}", f"--cert={pair.cert}", f"--key={pair.key}", "--command-timeout=5s"]
            return tool("kvctl", f"--endpoints={leader.client_url}", *shown, "get", "k").returncode == 0

        assert let_in(revoked)
        own.revoke(revoked)
        wait_for(lambda: not let_in(revoked), "the list is read")
        assert let_in(own.client)
        stub.Put(rpc_pb2.PutRequest(key=b"k", value=b"2"), timeout=10)
        assert "is revoked" in leader.log()


def test_auto_tls_generates_certificates_and_keeps_them_across_restarts(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3, flags=["--auto-tls", "--peer-auto-tls", "--self-signed-cert-validity=2"])
    for member in cluster.members:
        member.arguments = [flag.replace("http://", "https://") for flag in member.arguments]
        member.client_url = member.client_url.replace("http://", "https://")
        member.start()
    for member in cluster.members:
        wait_for(lambda member=member: READY in member.log(), "ready")  # type: ignore[misc]
    believe = "--insecure-skip-tls-verify"
    member = cluster.members[0]
    assert tool("kvctl", f"--endpoints={member.client_url}", believe, "put", "k", "v").stdout == "OK\n"
    folder = member.data_dir / "fixtures"
    for kind in ("client", "peer"):
        assert (folder / kind / "key.pem").stat().st_mode & 0o077 == 0
    serial = serial_of((folder / "client" / "cert.pem").read_text())
    member.stop()
    member.start()
    wait_for(lambda: READY in member.log(), "ready again")
    assert serial == serial_of((folder / "client" / "cert.pem").read_text()), "they are kept"
    cluster.stop()


@pytest.mark.parametrize(
    "flag", ["--client-crl-file={crl}", "--tls-min-version=TLS1.3", "--client-cert-allowed-hostname=a"]
)
def test_tls_options_that_grpcio_does_not_support_prevent_startup(tmp_path: Path, own: Certificates, flag: str) -> None:
    [port, peer] = free_ports(2)
    member = Member("m1", tmp_path, port, peer, own)
    member.arguments = [
        *("--rpc=grpcio", f"--data-dir={member.data_dir}", f"--listen-client-urls={member.client_url}"),
        *(f"--advertise-client-urls={member.client_url}", f"--cert-file={own.server.cert}"),
        *(f"--key-file={own.server.key}", f"--trusted-ca-file={own.ca}", flag.format(crl=own.revoke())),
    ]
    member.start()
    assert member.wait_exit() == 1
    assert "--rpc=grpcio does not support" in member.log()
    assert "Traceback" not in member.log()
    assert not member.data_dir.exists()


def test_member_exits_beside_a_silent_tls_client_even_if_warnings_are_errors(
    make_cluster: Callable[..., Cluster], certificates: Certificates
) -> None:
    context = client_context(certificates.ca)
    context.load_cert_chain(certificates.client.cert, certificates.client.key)
    context.set_alpn_protocols(["h2"])
    program = [sys.executable, "-W", "error::ResourceWarning", "-m", "kvstore", "serve"]
    with make_cluster(1, tls=certificates, program=program) as cluster:
        [member] = cluster.members
        connection = socket.create_connection(("127.0.0.1", member.client_port), timeout=60)
        with context.wrap_socket(connection, server_hostname="127.0.0.1") as silent:
            silent.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert silent.recv(1)  # the member has begun to serve this connection
            assert member.stop() == 0

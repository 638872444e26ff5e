"""Without --insecure, another machine reads and changes nothing, and no key or value crosses the network in clear.

Each machine is a network namespace. The members run on m1 and m2, and everything else comes from the other two.
"""

import asyncio
import base64
import ipaddress
import json
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, Request, TextMessage

from kvstore.client import Client, errors
from kvstore.errors import STRANGER
from kvstore.rpc import ChannelTls
from kvstore.rpc.tls import client_context
from tests.jepsen.network import Network
from tests.jepsen.probe import missing, probe
from tests.support.certificates import NAMES, Authority, KeyFiles, Pair
from tests.support.cluster import Member
from tests.support.waiting import WAIT_SECONDS, wait_for

KEY = b"the-secret-key-"  # 15 bytes, so that its base64 has no padding
VALUE = b"the-secret-data"
RANGE = json.dumps({"key": base64.b64encode(KEY).decode()})
EVERY_PROTOCOL = socket.htons(3)  # ETH_P_ALL


class Site:
    def __init__(self, network: Network, folder: Path, cleanup: ExitStack) -> None:
        self.network = network
        self.m1 = network.address["m1"]
        self.folder = folder
        self._cleanup = cleanup
        self.authority = Authority(folder, "ca")
        addresses = [x509.IPAddress(ipaddress.ip_address(network.address[name])) for name in ("m1", "m2")]
        self.pair = self.authority.sign("kvstore-member", names=[*NAMES, *addresses])

    def serve(self, machine: str, *flags: str, name: str = "") -> Member:
        """Start `kvstore serve`, with HOST in the flags standing for the machine's address."""
        member = Member(name or machine, self.folder, 2379, 2380)
        member.wrapper = self.network.enter(machine)
        flags = (f"--name={member.name}", f"--data-dir={member.data_dir}", "--bcrypt-cost=4", *flags)
        member.arguments = [flag.replace("HOST", self.network.address[machine]) for flag in flags]
        self._cleanup.callback(member.kill)
        member.start()
        return member

    def call[T](
        self, machine: str, url: str, action: Callable[[Client], Awaitable[T]], **options: Any
    ) -> T | Exception:
        """Return the result of a client's call from the machine, or its error."""

        async def run() -> T | Exception:
            try:
                async with Client(url, timeout=WAIT_SECONDS, **{"dial_timeout": WAIT_SECONDS} | options) as client:
                    return await action(client)
            except errors.ClientError as error:
                return error

        return self.network.inside(machine, lambda: asyncio.run(run()))

    def connect(self, port: int) -> ssl.SSLSocket:
        """Connect from the stranger's machine to m1, without a certificate."""
        plain = self.network.inside("stranger", lambda: socket.create_connection((self.m1, port), WAIT_SECONDS))
        return client_context(self.authority.path).wrap_socket(plain, server_hostname=self.m1)

    def request(self, port: int, method: str, path: str, body: str = "") -> tuple[int, str]:
        with closing(HTTPSConnection(self.m1, port)) as connection:
            connection.sock = self.connect(port)
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def first_websocket_message(self, port: int, path: str, text: str) -> str:
        websocket = WSConnection(ConnectionType.CLIENT)
        with self.connect(port) as connection:
            connection.sendall(websocket.send(Request(host=self.m1, target=path)))
            while True:
                websocket.receive_data(connection.recv(65536) or None)
                for event in websocket.events():
                    if not isinstance(event, AcceptConnection):
                        assert isinstance(event, TextMessage), event
                        return event.data
                    connection.sendall(websocket.send(TextMessage(text)))

    @contextmanager
    def capture(self) -> Iterator[bytearray]:
        """Collect every packet that passes the link of m1."""
        packets = bytearray()
        is_over = threading.Event()

        def listen() -> socket.socket:
            tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, EVERY_PROTOCOL)
            tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
            tap.bind(("eth0", 0))
            return tap

        def collect() -> None:
            while not is_over.is_set():
                with suppress(TimeoutError):
                    while True:
                        packets.extend(tap.recv(1 << 17))

        with self.network.inside("m1", listen) as tap:
            tap.settimeout(0.02)  # less than the interval of heartbeats
            collector = threading.Thread(target=collect)
            collector.start()
            try:
                yield packets
            finally:
                is_over.set()
                collector.join()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    if reason := missing(("ip netns", "bridge", "veth"), probe()):
        pytest.skip(f"machine limit: {reason}")
    with Network(["m1", "m2", "user", "stranger"]) as network, ExitStack() as cleanup:
        yield Site(network, tmp_path, cleanup)


def wait_for_line(member: Member, text: str = "ready to serve client requests") -> None:
    wait_for(lambda: text in member.log(), lambda: f"{text!r} in the log of {member.name}:\n{member.log()}")


def urls(scheme: str) -> list[str]:
    """Return the URLs of the manual's recipes."""
    clients = [f"--{flag}-client-urls={scheme}://HOST:2379" for flag in ("listen", "advertise")]
    return [*clients, *(f"--{flag}-peer-urls={scheme}://HOST:2380" for flag in ("listen", "initial-advertise"))]


def certificate(pair: Pair, prefix: str = "") -> list[str]:
    return [f"--{prefix}cert-file={pair.cert}", f"--{prefix}key-file={pair.key}"]


def read(client: Client) -> Awaitable[Any]:
    return client.get(KEY)


def write(client: Client) -> Awaitable[Any]:
    return client.put(KEY, b"overwritten")


def served_strangers(site: Site, spoken: str = "") -> list[str]:
    """Return what a client without credentials achieves at m1. It is patient only with the scheme `spoken`."""
    served = []
    for scheme, tls in (("http", None), ("https", ChannelTls(verify=False))):
        options = {"tls": tls, "dial_timeout": WAIT_SECONDS if scheme == spoken else 1}
        for action in (read, write):
            if not isinstance(site.call("stranger", f"{scheme}://{site.m1}:2379", action, **options), Exception):
                served.append(f"{action.__name__} by {scheme}")
    return served


def joined_strangers(site: Site) -> list[str]:
    """Return the schemes with which a member without any secret joins m1."""
    strangers = {
        scheme: site.serve(
            "stranger",
            *("--insecure", f"--join={site.m1}:2380", f"--listen-peer-urls={scheme}://HOST:{port}"),
            *(f"--{flag}-client-urls=http://127.0.0.1:{port + 1}" for flag in ("listen", "advertise")),
            f"--peer-auto-tls={scheme == 'https'}",
            name=f"stranger-{scheme}",
        )
        for scheme, port in (("http", 3000), ("https", 4000))
    }
    for member in strangers.values():
        wait_for(lambda log=member.log: "cannot join" in log() or "ready to serve" in log(), member.log)
        member.kill()
    return [scheme for scheme, member in strangers.items() if "ready to serve" in member.log()]


def test_open_recipes_refuse_to_start(site: Site) -> None:
    recipes = [
        urls("http"),
        ["--join=HOST:2380"],
        ["--join=HOST:2380", "--bootstrap-expect=1"],
        ["--discovery-srv=kvstore.invalid"],
        [*urls("https"), "--auto-tls", "--peer-auto-tls"],
        [*urls("https"), *certificate(site.pair), *certificate(site.pair, "peer-")],
    ]
    for member in [site.serve("m1", *flags, name=f"recipe{number}") for number, flags in enumerate(recipes)]:
        assert member.wait_exit() == 2, member.log()
        assert "kvstore key create" in member.log()
        assert not member.data_dir.exists()


def test_member_without_settings_is_out_of_reach(site: Site) -> None:
    wait_for_line(site.serve("m1"))
    assert not isinstance(site.call("m1", "127.0.0.1:2379", write), Exception)
    assert (served_strangers(site), joined_strangers(site)) == ([], [])


@pytest.mark.parametrize("way", ["cluster key", "own CA", "insecure"])
def test_only_an_insecure_cluster_is_open(site: Site, way: str) -> None:
    url, tls = f"https://{site.m1}:2379", None
    if way == "cluster key":
        files = KeyFiles(site.folder)
        flags = ["--advertise-client-urls=https://HOST:2379", *files.member_flags()]
        tls = ChannelTls(ca_file=files.ca, cert_file=files.client.cert, key_file=files.client.key)
    elif way == "own CA":
        flags = urls("https")
        for prefix in ("", "peer-"):
            flags += [*certificate(site.pair, prefix), f"--{prefix}trusted-ca-file={site.authority.path}"]
        user = site.authority.sign("user")
        tls = ChannelTls(ca_file=site.authority.path, cert_file=user.cert, key_file=user.key)
    else:
        url, flags = f"http://{site.m1}:2379", [*urls("http"), "--insecure"]

    with site.capture() as packets:
        founders = (f"--join={site.m1}:2380,{site.network.address['m2']}:2380", "--bootstrap-expect=2")
        for member in [site.serve(machine, *flags, *founders) for machine in ("m1", "m2")]:
            wait_for_line(member)
        assert not isinstance(site.call("user", url, lambda client: client.put(KEY, VALUE), tls=tls), Exception)
        assert site.call("user", url, read, tls=tls).kvs[0].value == VALUE
        # With an own CA, no connection comes about without a certificate.
        spoken = {"cluster key": "https", "insecure": "http"}.get(way, "")
        achieved = served_strangers(site, spoken), joined_strangers(site)

    seen = [text for text in (KEY, VALUE) if text in packets]
    for machine in ("m2", "user"):
        assert socket.inet_aton(site.network.address[machine]) in packets
    if way == "insecure":
        assert (achieved, seen) == ((["read by http", "write by http"], ["http"]), [KEY, VALUE])
    else:
        assert (achieved, seen) == (([], []), [])


@pytest.mark.parametrize("implementation", ["--rpc=native", "--relays=1", "--rpc=grpcio"])
def test_tls_alone_serves_other_machines_only_with_a_login(site: Site, implementation: str) -> None:
    http_port = 2381 if implementation == "--rpc=grpcio" else 2379
    unix = f"unix://{site.folder}/socket"
    flags = [
        f"--listen-client-urls=https://0.0.0.0:2379,{unix}",
        "--advertise-client-urls=https://HOST:2379",
        implementation,
    ]
    if http_port != 2379:
        flags.append(f"--listen-client-http-urls=https://0.0.0.0:{http_port}")
    wait_for_line(site.serve("m1", *flags, *certificate(site.pair), "--listen-metrics-urls=https://HOST:2382"))
    tls = ChannelTls(ca_file=site.authority.path)
    remote = f"https://{site.m1}:2379"

    def at_home(action: Callable[[Client], Awaitable[Any]], **login: str) -> None:
        assert not isinstance(site.call("m1", "https://127.0.0.1:2379", action, tls=tls, **login), Exception)

    async def watch(client: Client) -> None:
        async with client.watch(KEY) as events:
            await anext(aiter(events))

    async def lock(client: Client) -> None:
        async with client.lock("a"):
            pass

    at_home(lambda client: client.put(KEY, VALUE))
    assert site.call("m1", unix, read).kvs[0].value == VALUE
    for action in (read, write, watch, lock, lambda client: client.auth.user_add("root", "mine")):
        assert STRANGER.message in str(site.call("stranger", remote, action, tls=tls))
    for method, path, body in (
        *[("POST", path, RANGE) for path in ("/v3/kv/range", "/v3/kv/put", "/v3/history/read")],
        *[("POST", path, "{}") for path in ("/v3/maintenance/snapshot", "/v3/cluster/member/list")],
        *[("GET", path, "") for path in ("/ui/", "/metrics", "/debug/vars")],
    ):
        status, text = site.request(http_port, method, path, body)
        assert (status, STRANGER.message in text) == (403, True), path
    assert STRANGER.message in site.first_websocket_message(http_port, "/v3/watch", f'{{"create_request": {RANGE}}}')
    for port, path in ((http_port, "/health"), (http_port, "/readyz"), (2382, "/metrics")):
        assert site.request(port, "GET", path)[0] == 200

    at_home(lambda client: client.auth.user_add("root", "pw"))
    at_home(lambda client: client.auth.user_grant_role("root", "root"))
    at_home(lambda client: client.auth.enable())
    assert site.call("user", remote, read, tls=tls, user="root", password="pw").kvs[0].value == VALUE
    assert isinstance(site.call("stranger", remote, read, tls=tls), errors.ClientError)
    assert site.request(http_port, "GET", "/ui/")[0] == 200

    async def disable_while_watching(client: Client) -> None:
        async with client.watch(KEY) as events:
            await client.auth.disable()
            await anext(aiter(events))

    ended = site.call("user", remote, disable_while_watching, tls=tls, user="root", password="pw")
    assert STRANGER.message in str(ended)

"""How a client finds and keeps a connection: URLs, names, reasons for failures, replaced members, and its host."""

import asyncio
import logging
import socket
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.client import Client, SyncClient, errors
from kvstore.client.calls import membership, resumption
from kvstore.common.client_urls import ClientUrl, parse_endpoints
from kvstore.embedded import Member
from kvstore.kvctl.settings import resolve
from kvstore.pb.rpc_pb2 import MemberListResponse
from kvstore.rpc import ChannelTls
from kvstore.settings.values import SettingsError
from kvstore.tasks import App
from tests.kvstore.tasks.workers import working
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.relay import Relay
from tests.support.waiting import WAIT_SECONDS, until

UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import asyncio, os, sys, gevent
from django.utils.asyncio import async_unsafe
from kvstore.client import SyncClient

def view():
    client.put("color", "green")
    async_unsafe(lambda: None)()  # the check that comes before each SQL query
    return asyncio.run(asyncio.sleep(0, client.get("color").value))

client = SyncClient(sys.argv[1], timeout=30)
print(gevent.spawn(view).get().decode(), flush=True)

with client.lock("lock", ttl=1):
    if os.fork():
        os._exit(0)
    with SyncClient(sys.argv[1], timeout=30).lock("lock"):  # the child must not keep its parent's lock alive
        print("taken", flush=True)
    os._exit(0)
"""


@pytest.fixture(scope="module")
def member():
    with Member() as running:
        yield running


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("a:1, http://b:2", ClientUrl(["a:1", "http://b:2"])),
        ("unix:///run/a@b?c", ClientUrl(["unix:///run/a@b?c"])),
        ("http://a:1,unix:/run/a@b", ClientUrl(["http://a:1", "unix:/run/a@b"])),
        ("kvstore://a,[::1],b:2/", ClientUrl(["http://a:2379", "http://[::1]:2379", "http://b:2"])),
        ("kvstore://ann:p%40ss@a:1", ClientUrl(["http://a:1"], "ann", "p@ss")),
        ("kvstore://ann:p@:/,?#@a:1", ClientUrl(["http://a:1"], "ann", "p@:/,?#")),
        ("https://ann:pw@a:1,https://b:2", ClientUrl(["https://a:1", "https://b:2"], "ann", "pw")),
        ("ann:pw@a:1,ann:pw@b:2", ClientUrl(["a:1", "b:2"], "ann", "pw")),
        ("http://a:1/?timeout=5", ClientUrl(["http://a:1"])),
        ("kvstores://a?cacert=/web@1/c+a.pem", ClientUrl(["https://a:2379"], files={"cacert": Path("/web@1/c+a.pem")})),
    ],
)
def test_urls(text, url):
    assert replace(parse_endpoints(text), is_plain=False) == url


@pytest.mark.parametrize(
    "text",
    [
        "kvstore://:secret@a",
        "kvstore://ann:secret",
        "KVSTORE://ann:secret",
        "kvstore://ann:secret%40a:1",
        "kvstore://ann:secret@a:1/0",
        "kvstore+tls://ann:secret@a",
        "kvstore://ann:secret@a?cacert=x",
        "kvstores://a?password=secret",
        "kvstores://ann:secret@a?cert=x",
        "http://ann:secret@a:1,http://bob:secret@b:2",
    ],
)
def test_a_bad_url_is_refused_without_its_password(text):
    with pytest.raises(ValueError, match=r"URL|endpoints") as refusal:
        Client(text)
    assert "secret" not in str(refusal.value)


async def test_one_variable_gives_clients_apps_and_kvctl_their_endpoints_and_credentials(monkeypatch):
    with Member() as member:
        async with Client(member.address) as root:
            await root.auth.user_add("root", "s@cret")
            await root.auth.role_add("root")
            await root.auth.user_grant_role("root", "root")
            await root.auth.enable()
        monkeypatch.setenv("KVSTORE_URL", url := f"kvstore://root:s%40cret@{member.address}")
        async with Client() as client, App() as app:
            await client.put("color", "green")
            assert (await app.client.get("color")).value == b"green"
        with SyncClient() as blocking:
            assert (await asyncio.to_thread(blocking.get, "color")).value == b"green"
    settings = resolve({}, {"KVSTORE_URL": url})
    assert (settings.endpoints, settings.user, settings.password) == ((f"http://{member.address}",), "root", "s@cret")
    settings = resolve({}, {"KVSTORE_URL": url, "ETCDCTL_ENDPOINTS": "other:1"})
    assert (settings.endpoints, settings.password or "") == (("other:1",), "")


def test_a_plain_url_with_tls_options_is_refused(certificates):
    with pytest.raises(ValueError, match="use kvstores://"):
        Client("kvstore://ann:secret@a", tls=ChannelTls())
    with pytest.raises(SettingsError, match="use kvstores://"):
        resolve({"cacert": str(certificates.ca)}, {"KVSTORE_URL": "kvstore://ann:secret@a"})


def test_kvctl_sends_a_password_only_to_the_cluster_that_it_was_given_for(tmp_path):
    def resolved(flags, **environment):
        settings = resolve(flags, environment)
        return settings.endpoints, settings.user, settings.password

    (config := tmp_path / "prod.yaml").write_text("endpoints: [prod:1]\nuser: root\npassword: prod")
    assert resolved({"config": str(config)}, KVSTORE_URL="kvstore://ann:dev@dev") == (("prod:1",), "root", "prod")
    flags = {"config": str(config), "endpoints": "kvstore://ann:dev@dev:1"}
    assert resolved(flags, ETCDCTL_USER="bob", ETCDCTL_PASSWORD="other") == (("http://dev:1",), "ann", "dev")
    assert resolved(flags | {"user": "eve", "password": "own"}) == (("http://dev:1",), "eve", "own")


async def test_a_client_with_tls_follows_no_member_that_advertises_a_plain_address():
    async with Client("https://m1:1") as client:
        members = [{"clientURLs": [f"http://{name}:1"]} for name in ("m1", "m2")]
        client._membership._apply(client._pool, MemberListResponse(header={"cluster_id": 1}, members=members))
        assert (client._membership._is_stopped, client._membership._voters) == (True, [])


@pytest.mark.slow
async def test_a_failure_to_connect_names_its_reason(member, certificates, tmp_path, monkeypatch):
    async def reason(endpoint, ca=None):
        async with Client(endpoint, tls=ca and ChannelTls(ca_file=ca), dial_timeout=2, timeout=WAIT_SECONDS) as client:
            with pytest.raises(errors.NotConnected) as failure:
                await client.get("color")
        return str(failure.value)

    def look_up(host, *arguments, **options):
        if host == "absent.test":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return real("127.0.0.1" if host == "other.test" else host, *arguments, **options)

    real = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with Cluster(1, tmp_path, tls=certificates) as cluster:
        secure = cluster.members[0].target
        expected = {
            "certificate verify failed": reason(secure, certificates.other_ca),
            "not valid for 'other.test'": reason(secure.replace("127.0.0.1", "other.test"), certificates.ca),
            "absent.pem": reason(secure, tmp_path / "absent.pem"),
            "use https://": reason(f"http://{secure}"),
            "use http://": reason(f"https://{member.address}", certificates.ca),
            "DNS resolution failed": reason("absent.test:2379"),
            "Connection refused": reason(f"127.0.0.1:{free_ports(1)[0]}"),
        }
        found = dict(zip(expected, await asyncio.gather(*expected.values()), strict=True))
    assert {part: text for part, text in found.items() if part not in text} == {}


@pytest.mark.parametrize("accepts", [False, True], ids=["drops packets", "accepts and says nothing"])
async def test_a_name_connects_although_its_first_address_is_silent(member, monkeypatch, accepts):
    with ExitStack() as stack:
        silent = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=100 * accepts))
        for _ in range(3):  # once its backlog is full, a listener drops each SYN
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(silent.getsockname())
        addresses = [silent.getsockname(), ("127.0.0.1", int(member.address.rpartition(":")[2]))]
        found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", address) for address in addresses]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        async with Client("store.test:2379", timeout=WAIT_SECONDS, dial_timeout=WAIT_SECONDS) as client:
            assert (await client.put("color", "green")).header.revision


@pytest.mark.slow
async def test_a_client_follows_replaced_members_unless_it_was_given_a_proxy(tmp_path, monkeypatch):
    monkeypatch.setattr(membership, "POLL_SECONDS", 0.05)
    with Cluster(3, tmp_path, flags=["--strict-reconfig-check=false"]) as cluster:
        leader = cluster.wait_leader()
        given = next(one for one in cluster.members if one is not leader)
        async with (
            Relay(leader.target) as relay,
            Client(given.target, timeout=WAIT_SECONDS, dial_timeout=WAIT_SECONDS) as client,
            Client(relay.at) as proxied,
        ):
            await asyncio.gather(client.put("color", "green"), proxied.get("color"))
            await until(lambda: client._membership._voters and proxied._membership._is_stopped)
            assert len(client._pool.endpoints) == 1
            monkeypatch.setattr(membership, "POLL_SECONDS", 3600)  # the failure itself must lead to a poll
            await asyncio.to_thread(cluster.remove_member, given)
            given.kill()
            assert (await client.put("color", "red")).header.revision
            async with client._connect_again() as copy:  # as after a fork
                assert (await copy.get("color", timeout=WAIT_SECONDS)).value == b"red"
            assert [one.url for one in proxied._pool.endpoints] == [relay.at]


@pytest.mark.slow
async def test_an_upload_that_a_nearby_proxy_passes_on_slowly_keeps_its_connection(member, monkeypatch):
    async def forward(reader, writer, pause):
        while data := await reader.read(10_000):
            await asyncio.sleep(pause * len(data))
            writer.write(data)
        writer.close()

    async def serve(reader, writer):
        connections.append(asyncio.current_task())
        host, port = member.address.split(":")
        from_member, to_member = await asyncio.open_connection(host, port)
        await asyncio.gather(forward(reader, to_member, 1e-5), forward(from_member, writer, 0), return_exceptions=True)

    connections = []
    monkeypatch.setattr("kvstore.client.client.PROBE_MS", 300)
    async with await asyncio.start_server(serve, "127.0.0.1", limit=1 << 20) as proxy:
        async with Client("{}:{}".format(*proxy.sockets[0].getsockname()), timeout=WAIT_SECONDS) as client:
            await client.put("small", "")
            session = client._pool.preferred.channel._connector._session
            await client.put("large", bytes(200_000))
            assert not session.is_closed
        await asyncio.wait(connections)


async def test_a_worker_logs_an_outage_and_its_end_once(member, caplog, monkeypatch):
    def logged():
        return [word for one in caplog.messages for word in ("is unreachable", "reachable again") if word in one]

    monkeypatch.setattr(resumption, "OUTAGE_SECONDS", 0)
    caplog.set_level(logging.INFO, "kvstore.tasks.worker")
    async with Relay(member.address) as relay, App(relay.at) as app, working(app):
        await until(lambda: any(call.path.endswith("/Work") for link in relay.links for call in link.calls.values()))
        target = relay.target
        relay.target = ("127.0.0.1", free_ports(1)[0])
        for link in list(relay.links):
            link.close()
        await until(lambda: app.client._pool.preferred.failures > 3)
        relay.target = target
        await until(lambda: "reachable again" in logged())
    assert logged() == ["is unreachable", "reachable again"]


@pytest.mark.slow
def test_the_blocking_client_does_not_disturb_a_program_under_gevent(member):
    command = [sys.executable, "-c", UNDER_GEVENT, member.address]
    assert subprocess.run(command, timeout=60, check=True, capture_output=True).stdout == b"green\ntaken\n"


async def test_misuse_raises_instead_of_hanging(member):
    async with asyncio.timeout(WAIT_SECONDS), Client(member.address) as client:
        with pytest.raises(RuntimeError, match="`with` block"):
            await anext(client.watch("color"))
        kept = client.lease_keep_alive((await client.lease_grant(60)).id)
        for waiting in (kept.lost, kept.__anext__):
            with pytest.raises(RuntimeError, match="`with` block"):
                await waiting()
        async with (watch := client.watch("color")), kept:
            with pytest.raises(RuntimeError, match="only once"):
                await watch.__aenter__()
        assert [one async for one in watch] == [one async for one in kept] == []

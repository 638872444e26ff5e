"""Real members with --cluster-key: whom they refuse, and how certificates and the key change under load."""

import itertools
import json
import re
import ssl
import struct
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPResponse
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from kvstore.client import SyncClient, errors
from kvstore.errors import KvError
from kvstore.member.cluster_key import CLIENT, FOREVER, SERVER, ClusterKey
from kvstore.member.own_certificates import PEER_NAME
from kvstore.rpc import ChannelTls, make_peer_channel
from kvstore.store.membership.leader_calls import ask_members
from tests.jepsen.faults.clocks import library
from tests.support.certificates import KeyFiles, serial_of
from tests.support.cluster import Cluster, Member
from tests.support.ports import free_ports
from tests.support.programs import shared_kvctl
from tests.support.waiting import WAIT_SECONDS, wait_for

SHORT_LIFETIME = """
from kvstore.cli.main import main
from kvstore.member import own_certificates
own_certificates.LIFETIME_SECONDS = 12
main()
"""


def url_of(members: list[Member], credentials: Path) -> str:
    return f"kvstores://{','.join(member.target for member in members)}?credentials={credentials}"


def connect(members: list[Member], credentials: Path) -> SyncClient:
    return SyncClient(url_of(members, credentials), timeout=WAIT_SECONDS, dial_timeout=WAIT_SECONDS)


def without_certificate(member: Member, files: KeyFiles, **login: str) -> SyncClient:
    return SyncClient(
        member.client_url, tls=ChannelTls(ca_file=files.ca), timeout=WAIT_SECONDS, dial_timeout=WAIT_SECONDS, **login
    )


@contextmanager
def load(cluster: Cluster, credentials: Path) -> Iterator[Callable[[], None]]:
    """Write from four threads, and fail if a write fails or is lost. Yield a function that awaits more writes."""
    stopping = threading.Event()
    written: list[str] = []

    def write(thread: int) -> None:
        for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
            client.put(f"load/{thread}/{number}", "value")
            written.append(f"load/{thread}/{number}")

    def await_writes() -> None:
        enough = len(written) + 50
        wait_for(lambda: len(written) > enough or any(writer.done() for writer in writers), "more writes")

    with connect(cluster.members, credentials) as client, ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write, thread) for thread in range(4)]
        try:
            await_writes()
            yield await_writes
            await_writes()
        finally:
            stopping.set()
        for writer in writers:
            writer.result()
        assert {kv.key.decode() for kv in client.get("load/", prefix=True, keys_only=True).kvs} == set(written)
        print(f"{len(written)} writes, none failed or lost")


async def is_peer(member: Member, ca: Path, cert: Path, key: Path) -> bool:
    """Whether the member's peer port serves the holder of a certificate."""
    tls = ChannelTls(ca_file=ca, cert_file=cert, key_file=key, server_name=PEER_NAME)
    try:
        await ask_members(member.peer_url, 10, lambda *arguments: make_peer_channel(*arguments, tls=tls))
    except KvError:
        return False
    return True


def member_certificate(files: KeyFiles) -> Path:
    path = files.key.with_suffix(".member")
    path.write_bytes(b"".join(ClusterKey(files.key).issue(PEER_NAME, FOREVER, [SERVER, CLIENT], [PEER_NAME])))
    return path


def check_refusals(member: Member, reason: str, count: int) -> None:
    """The member has counted at least so many refusals, and has logged this reason once."""
    [flag] = [flag for flag in member.arguments if flag.startswith("--listen-metrics-urls=")]

    def counted() -> float:
        with urlopen(f"{flag.partition('=')[2]}/metrics", timeout=WAIT_SECONDS) as response:
            return float(re.findall(r"\nkvstore_tls_refused_total (.*)", response.read().decode())[0])

    wait_for(lambda: counted() >= count and reason in member.log(), member.log)
    [line] = [line for line in member.log().splitlines() if reason in line]
    print(f"{counted():.0f} counted; {line}")


@pytest.mark.long
async def test_each_refusal_is_counted_and_logged_once(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    replaced = files.credentials("root").rename(tmp_path / "replaced")
    files.key.write_bytes(KeyFiles(tmp_path, "new").key.read_bytes())
    files.credentials("root")
    with Cluster(
        1, tmp_path, tls=files, flags=[f"--listen-metrics-urls=http://127.0.0.1:{free_ports(1)[0]}"]
    ) as cluster:
        [member] = cluster.members
        count = 0
        for reason, tls in (("does not use TLS", None), ("did not trust this member's", KeyFiles(tmp_path, "other"))):
            joiner = Cluster(1, tmp_path / f"joiner-{count}", tls=tls).join_member(member)
            try:
                wait_for(lambda joiner=joiner: joiner.log().count("cannot join yet") >= 2, joiner.log)
            finally:
                joiner.stop()
            count += 4  # each attempt makes two calls
            check_refusals(member, reason, count)

        for _ in range(5):
            assert not await is_peer(member, files.ca, files.root / "tls.crt", files.root / "tls.key")
        check_refusals(member, "(common name: root) has none of the allowed names", count + 5)

        leaked = ChannelTls(ca_file=files.ca, cert_file=replaced / "tls.crt", key_file=replaced / "tls.key")
        for _ in range(5):
            with SyncClient(member.client_url, tls=leaked) as client, pytest.raises(errors.Unavailable):
                client.get("a", timeout=1)
        check_refusals(member, "its certificate is not trusted", count + 10)


def test_anonymous_calls_are_refused_from_the_very_first_start(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    cluster = Cluster(3, tmp_path, tls=files)

    def call_until_refused(member: Member, call: Callable[[SyncClient], object]) -> None:
        outcomes: Counter[str] = Counter()

        def is_refused() -> bool:
            with without_certificate(member, files) as client, pytest.raises(errors.ClientError) as raised:
                call(client)
            outcomes[raised.value.message] += 1
            return outcomes["etcdserver: user name is empty"] > 2

        wait_for(is_refused, lambda: f"refusals, but got {outcomes}")

    calls = [lambda client: client.put("a", "b"), lambda client: client.get("a", serializable=True)]
    with ThreadPoolExecutor(6) as pool:
        callers = [pool.submit(call_until_refused, member, call) for member in cluster.members for call in calls]
        with cluster:
            for caller in callers:
                caller.result()
            with connect(cluster.members, files.root) as root:
                assert root.get("a").header.revision == 1, "nothing was ever written"
    assert all("refused a call without a login" in member.log() for member in cluster.members)
    first = next(member.log() for member in cluster.members if "turned authentication on" in member.log())
    assert first.index("turned authentication on") < first.index('"listening"')


def test_member_serves_nobody_while_another_has_turned_authentication_off(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    with Cluster(2, tmp_path, tls=files) as cluster:
        strict, moving = cluster.members
        assert moving.stop() == 0
        moving.arguments.append("--moving-to-cluster-key")
        moving.start()
        moving.wait_ready()
        browser = ssl.create_default_context(cafile=files.ca)

        def post(path: str, body: bytes) -> HTTPResponse:
            return urlopen(f"{strict.client_url}/v3/{path}", body, context=browser, timeout=WAIT_SECONDS)

        def response_to(path: str, body: bytes) -> bytes:
            try:
                with post(path, body) as response:
                    return response.readline()
            except HTTPError as error:
                return error.read()

        with connect([moving], files.root) as root:
            root.put("a", "b")
            root.auth.user_change_password("root", "secret")
            lease = root.lease_grant(600).id
            token = json.loads(response_to("auth/authenticate", b'{"name": "root", "password": "secret"}'))["token"]
            watch = b'{"create_request": {"key": "YQ=="}}'
            request = Request(f"{strict.client_url}/v3/watch", watch, {"Authorization": token})
            with urlopen(request, context=browser, timeout=WAIT_SECONDS) as open_watch:
                assert b'"created"' in open_watch.readline()
                root.auth.disable()
                root.put("a", "c")
                assert b"events" not in open_watch.readline()

            wait_for(lambda: "authentication is off" in strict.log(), strict.log)
            for path, body in (
                ("kv/range", b'{"key": "YQ==", "serializable": true}'),
                ("kv/put", b'{"key": "YQ=="}'),
                ("watch", watch),
                ("lease/keepalive", b'{"ID": %d}' % lease),
                ("lock/lock", b'{"name": "YQ==", "lease": %d}' % lease),
                ("maintenance/snapshot", b"{}"),
                ("auth/user/add", b'{"name": "stranger", "password": "pw"}'),
            ):
                assert b"kvctl auth enable" in response_to(path, body), path
            with pytest.raises(HTTPError, match="503"):
                urlopen(f"{strict.client_url}/readyz", context=browser, timeout=WAIT_SECONDS)
            with connect([strict, moving], files.root) as client:
                for _ in range(4):
                    client.put("a", "d")  # a client that knows another member goes there

            root.auth.enable()
        with connect([strict], files.root) as root:
            assert root.get("a").kvs[0].value == b"d"


def test_authentication_is_turned_on_although_root_exists(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    with Cluster(1, tmp_path, tls=files) as cluster:
        [member] = cluster.members
        assert member.stop() == 0
        member.arguments.append("--moving-to-cluster-key")
        member.start()
        with connect([member], files.root) as root:
            root.auth.disable()
        assert member.stop() == 0
        member.arguments.pop()
        member.start()
        with connect([member], files.root) as root:
            assert root.auth.status().enabled


async def test_users_log_in_but_are_no_members(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    with Cluster(1, tmp_path, tls=files, flags=["--relays=1"]) as cluster, connect(cluster.members, files.root) as root:
        [member] = cluster.members
        assert root.auth.access().workers_need_write
        with pytest.raises(errors.ClientError, match="--cluster-key requires authentication"):
            root.auth.disable()
        root.auth.user_change_password("root", "secret")
        with without_certificate(member, files, user="root", password="secret") as client:
            client.put("a", "b")
        with connect([member], files.credentials("stranger")) as client, pytest.raises(errors.PermissionDenied):
            client.get("a")

        browser = ssl.create_default_context(cafile=files.ca)
        for path in ("/health", "/readyz", "/ui/"):
            urlopen(member.client_url + path, context=browser, timeout=WAIT_SECONDS).close()
        with pytest.raises(HTTPError, match="404"):
            urlopen(f"{member.client_url}/metrics", context=browser, timeout=WAIT_SECONDS)

        peer = member_certificate(files)
        assert await is_peer(member, files.ca, peer, peer)
        for user in ("root", PEER_NAME):
            folder = files.credentials(user)
            assert not await is_peer(member, files.ca, folder / "tls.crt", folder / "tls.key")
            assert f"(common name: {user}) has none of the allowed names" in member.log()


@pytest.mark.long
def test_only_a_joiner_with_the_key_is_admitted(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    with Cluster(1, tmp_path, tls=files) as cluster:
        [first] = cluster.members
        strangers = {
            "no-key": Cluster(1, tmp_path / "no-key"),
            "other-key": Cluster(1, tmp_path / "other-key", tls=KeyFiles(tmp_path, "other")),
        }
        try:
            joiners = [stranger.join_member(first) for stranger in strangers.values()]
            cluster.join_member(first).wait_ready()
            for joiner in joiners:
                assert joiner.wait_exit(2 * WAIT_SECONDS) == 1
                assert "cannot join" in joiner.log().splitlines()[-1]
                print(joiner.log().splitlines()[-1])
            assert re.search("certificate verify failed.*same cluster key", joiners[1].log().splitlines()[-1])
        finally:
            for stranger in strangers.values():
                stranger.stop()
        with connect([first], files.root) as root:
            assert len(root.member_list().members) == 2


@pytest.mark.long
def test_certificates_are_renewed_without_a_failed_write(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    program = [sys.executable, "-c", SHORT_LIFETIME, "serve"]
    with Cluster(3, tmp_path, tls=files, program=program) as cluster, load(cluster, files.root):
        serials: dict[Member, set[int]] = {member: set() for member in cluster.members}

        def have_outlived_a_certificate() -> bool:
            for member, seen in serials.items():  # each of these handshakes verifies the certificate
                seen.add(serial_of(ssl.get_server_certificate(("127.0.0.1", member.client_port), ca_certs=files.ca)))
            return all(len(seen) > 4 for seen in serials.values())

        wait_for(have_outlived_a_certificate, "four renewals", 2 * WAIT_SECONDS)


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_key_is_replaced_without_a_failed_write(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    old = files.key.read_bytes()
    new = KeyFiles(tmp_path, "new").key.read_bytes()
    old_member = member_certificate(files)
    old_root = files.root.rename(tmp_path / "leaked")
    files.credentials("root")

    with Cluster(3, tmp_path, tls=files) as cluster, load(cluster, files.root) as await_writes:
        assert await is_peer(cluster.members[0], files.ca, old_member, old_member)
        for content in (old + new, new + old, new):
            files.key.write_bytes(content)
            if content == new + old:
                files.credentials("root")  # the running client reloads them
            for member in cluster.members:
                assert member.stop() == 0
                member.close()  # the channel of the tests does not reload its credentials
                member.start()
                member.wait_ready()
                await_writes()
        files.credentials("root")

        # These callers trust the new key, so it is the members that refuse.
        leaked = ChannelTls(ca_file=files.ca, cert_file=old_root / "tls.crt", key_file=old_root / "tls.key")
        for member in cluster.members:
            assert not await is_peer(member, files.ca, old_member, old_member)
            with SyncClient(member.client_url, tls=leaked) as client, pytest.raises(errors.Unavailable):
                client.get("load/0/0")


@pytest.mark.long
def test_backup_lacks_the_key_and_is_restored_with_a_new_one(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    backup = tmp_path / "backup.db"
    with Cluster(1, tmp_path / "old", tls=files, flags=["--log-level=debug"]) as old:
        with connect(old.members, files.root) as root:
            root.put("a", "b")
        url = url_of(old.members, files.root)
        subprocess.run([shared_kvctl(), "--endpoints", url, "backup", "create", backup], check=True)
    secret = files.key.read_bytes().splitlines()[-3]
    for path in (backup, *filter(Path.is_file, (tmp_path / "old").rglob("*"))):  # the data and the log
        assert secret not in path.read_bytes()
        assert b"PRIVATE KEY" not in path.read_bytes()

    new_files = KeyFiles(tmp_path, "new")
    new = Cluster(1, tmp_path / "new", tls=new_files)
    [member] = new.members
    flags = [flag for flag in member.arguments if flag.startswith(("--name", "--data-dir", "--initial-"))]
    subprocess.run([sys.executable, "-m", "kvstore", "restore", f"--from={backup}", *flags], check=True)
    with new, connect(new.members, new_files.root) as root:
        assert root.get("a").kvs[0].value == b"b"
        with without_certificate(member, new_files) as client, pytest.raises(errors.ClientError, match="name is empty"):
            client.get("a")


@pytest.mark.long
@pytest.mark.parametrize("years", [-10, 10])
def test_member_with_a_wrong_clock_stays_in_the_cluster_and_serves(tmp_path: Path, years: int) -> None:
    files = KeyFiles(tmp_path)
    skew = tmp_path / "skew"
    skew.write_bytes(struct.pack("q", years * 365 * 86400 * 10**9))
    with Cluster(3, tmp_path, tls=files) as cluster:
        with connect(cluster.members, files.root) as root:
            root.auth.user_change_password("root", "secret")
        member = cluster.members[0]
        member.stop()
        member.environment |= {"LD_PRELOAD": str(library()), "SKEW_FILE": str(skew)}
        member.start()
        # A password, because the member checks the dates of a user's certificate by its own clock.
        with without_certificate(member, files, user="root", password="secret") as client:
            client.put("a", "b")


def test_deleted_name_stays_refused_until_the_key_is_replaced(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    snapshot = tmp_path / "snapshot.db"
    with Cluster(1, tmp_path / "old", tls=files) as old, connect(old.members, files.root) as root:
        root.auth.user_add("shop", None)
        root.auth.user_delete("shop")
        with pytest.raises(errors.ClientError, match="its certificates would work again"):
            root.auth.user_add("shop", None)
        with pytest.raises(errors.ClientError, match="needs https:// for its peers"):
            root.member_add(["http://127.0.0.1:1"], learner=True)
        with pytest.raises(errors.ClientError, match="needs https:// for its peers"):
            root.member_update(root.member_list().members[0].id, ["http://127.0.0.1:1"])
        url = url_of(old.members, files.root)
        subprocess.run([shared_kvctl(), "--endpoints", url, "snapshot", "save", snapshot], check=True)

    new = Cluster(1, tmp_path / "new", tls=files)
    [member] = new.members
    flags = [flag for flag in member.arguments if flag.startswith(("--name", "--data-dir", "--initial-"))]
    subprocess.run([sys.executable, "-m", "kvstore", "restore", f"--from={snapshot}", *flags], check=True)
    with new:
        with connect(new.members, files.root) as root, pytest.raises(errors.ClientError, match="would work again"):
            root.auth.user_add("shop", None)
        assert member.stop() == 0
        files.key.write_bytes(KeyFiles(tmp_path, "other").key.read_bytes())
        files.credentials("root")
        member.close()
        member.start()
        member.wait_ready()
        with connect(new.members, files.root) as root:
            root.auth.user_add("shop", None)

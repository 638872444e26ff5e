"""A running cluster without TLS or users gets both, while its clients write."""

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.client import SyncClient, errors
from kvstore.rpc import ChannelTls
from tests.support.certificates import Certificates, KeyFiles, tls_flags
from tests.support.cluster import Cluster, Member
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_SECONDS, wait_for

URL_FLAGS = ("--listen-client-urls", "--advertise-client-urls", "--listen-peer-urls", "--initial-advertise-peer-urls")
MOVING = "--moving-to-cluster-key"
OF_THE_MOVE = (MOVING, "--initial-cluster=")  # the latter has http:// URLs


@contextmanager
def load(client: SyncClient, written: list[str]) -> Iterator[Callable[[], None]]:
    """Write from four threads, and fail if a write fails. Yield a function that awaits more writes."""
    stopping = threading.Event()
    numbers = itertools.count(len(written))

    def write() -> None:
        while not stopping.is_set():
            key = f"shop/{next(numbers)}"
            client.put(key, "value")
            written.append(key)

    def await_writes() -> None:
        enough = len(written) + 50
        wait_for(lambda: len(written) > enough or any(writer.done() for writer in writers), "more writes")

    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write) for _ in range(4)]
        try:
            await_writes()
            yield await_writes
        finally:
            stopping.set()
        for writer in writers:
            writer.result()


def restart(member: Member, *urls: str) -> None:
    """Restart the member with these values of URL_FLAGS."""
    assert member.stop() == 0
    member.arguments = [flag for flag in member.arguments if not flag.startswith(URL_FLAGS)]
    member.arguments += [f"{flag}={url}" for flag, url in zip(URL_FLAGS, urls, strict=True)]
    member.start()
    wait_for(lambda: "ready to serve" in member.log(), member.log)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("with_key", [False, True], ids=["own CA", "cluster key"])
def test_plain_cluster_moves_without_a_failed_write(tmp_path: Path, with_key: bool) -> None:
    if with_key:
        files = KeyFiles(tmp_path)
        flags = [f"--cluster-key={files.key}", MOVING]
        folder = files.credentials("shop")
        tls = ChannelTls(ca_file=files.ca, cert_file=folder / "tls.crt", key_file=folder / "tls.key")
    else:
        own = Certificates(tmp_path)
        flags = tls_flags(own, own.server)
        pair = own.authority.sign("shop")
        tls = ChannelTls(ca_file=own.ca, cert_file=pair.cert, key_file=pair.key)

    written: list[str] = []
    with Cluster(3, tmp_path) as cluster, SyncClient(cluster.endpoints, timeout=WAIT_SECONDS) as plain:
        client_urls = {member: f"https://127.0.0.1:{free_ports(1)[0]}" for member in cluster.members}
        peer_urls = {member: f"https://127.0.0.1:{free_ports(1)[0]}" for member in cluster.members}
        with load(plain, written) as await_writes:
            for member in cluster.members:
                member.arguments += flags
                both_for_clients = f"{member.client_url},{client_urls[member]}"
                both_for_peers = f"{member.peer_url},{peer_urls[member]}"
                restart(member, both_for_clients, member.client_url, both_for_peers, member.peer_url)
                await_writes()
            for member in cluster.members:
                plain.member_update(member.member_id, [peer_urls[member]])
                await_writes()

        assert not plain.auth.status().enabled
        for user in ("root", "shop"):
            plain.auth.user_add(user, "pw")
            plain.auth.role_add(user)
            plain.auth.user_grant_role(user, user)
        plain.auth.role_grant_permission("shop", "readwrite", "shop/", prefix=True)

        with SyncClient(list(client_urls.values()), tls=tls, timeout=WAIT_SECONDS) as secure:
            with load(secure, written) as await_writes:
                plain.auth.enable()
                await_writes()
                with pytest.raises(errors.ClientError, match="user name is empty"):
                    plain.put("a", "b")

                # A plain peer port has verified no certificate, so it must not admit a member.
                stranger = Cluster(1, tmp_path / "stranger").join_member(cluster.members[0])
                try:
                    assert stranger.wait_exit() == 1
                finally:
                    stranger.stop()
                assert "must present a certificate or a token" in stranger.log()

                for member in cluster.members:
                    member.arguments = [flag for flag in member.arguments if not flag.startswith(OF_THE_MOVE)]
                    restart(member, client_urls[member], client_urls[member], peer_urls[member], peer_urls[member])
                    await_writes()

            assert {kv.key.decode() for kv in secure.get("shop/", prefix=True, keys_only=True).kvs} == set(written)
            for listed in secure.member_list().members:
                assert all(url.startswith("https://") for url in (*listed.peer_urls, *listed.client_urls))
    print(f"{len(written)} writes, none failed or lost")


def test_member_of_a_plain_cluster_refuses_the_key_without_a_move(tmp_path: Path) -> None:
    with Cluster(2, tmp_path) as cluster:
        member = cluster.members[0]
        assert member.stop() == 0
        plain = member.arguments
        member.arguments = [flag.replace("http://", "https://") for flag in plain if "--initial-cluster" not in flag]
        member.arguments.append(f"--cluster-key={KeyFiles(tmp_path).key}")
        member.start()
        assert member.wait_exit(WAIT_SECONDS) == 1
        assert "security.md#move-a-running-cluster-to-tls" in member.log().splitlines()[-1]

        member.arguments = plain
        member.start()
        member.wait_ready()

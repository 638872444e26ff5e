"""raft.Member with real ports and directories: TLS, SyncMember, and incomplete or outdated directories."""

import asyncio
import errno
import shutil
import subprocess
import sys
import weakref
from contextlib import AsyncExitStack
from pathlib import Path
from unittest import mock

import pytest

from raft import ConfigError, Corrupt, DeadlineExceeded, InUse, LostEntries, Member, Stopped, SyncMember, Tls
from raft.member import Environment
from raft.runtime import Runtime
from raft.storage.file_system import OsFileSystem
from raft.transport.grpc_network import GrpcNetwork
from tests.raft.account import Account, balance
from tests.support.certificates import Certificates
from tests.support.ports import free_ports


def addresses(count):
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


async def test_members_with_tls_serve_each_other_and_refuse_others(tmp_path):
    files = Certificates(tmp_path)
    tls = Tls(files.server.cert, files.server.key, files.ca)
    foreign = Tls(files.other.cert, files.other.key, files.ca)
    *peers, outsider = addresses(4)
    async with AsyncExitStack() as stack:
        members = [
            await stack.enter_async_context(Member(Account(), tmp_path / at, at, peers, tls=tls)) for at in peers
        ]
        assert sorted(await asyncio.gather(*[member.execute(1, timeout=60) for member in members])) == [1, 2, 3]
        for name, other in (("plain", None), ("foreign", foreign)):
            async with Member(Account(), tmp_path / name, outsider, join=peers[0], tls=other) as member:
                with pytest.raises(DeadlineExceeded, match=f"{peers[0]} is unreachable"):
                    await member.execute(1, timeout=0)
    with pytest.raises(ConfigError, match="cannot load"):
        Member(Account(), tmp_path, outsider, tls=Tls(tls.certificate, foreign.key, tls.ca))


async def test_renewed_certificates_are_used_without_a_restart(tmp_path, caplog):
    files = Certificates(tmp_path)
    tls = Tls(files.server.cert, files.server.key, files.ca)
    first, second = addresses(2)
    async with Member(Account(), tmp_path / "a", first, tls=tls, election_seconds=0.2) as member:
        await member.execute(1, timeout=60)
        with pytest.raises(DeadlineExceeded):
            await member.add(second, timeout=0.1)  # leaves a channel with the old certificate
        _, channel = member._life._network._channels[second]
        channel.close = mock.AsyncMock(wraps=channel.close)
        shutil.copy(files.other.cert, tls.certificate)
        while "previous certificates stay in use" not in caplog.text:
            with pytest.raises(DeadlineExceeded):
                await member.add(second, timeout=0.1)
        shutil.copy(files.other.key, tls.key)
        shutil.copy(files.other_ca, tls.ca)
        async with Member(Account(), tmp_path / "b", second, join=first, tls=tls) as joined:
            assert await joined.execute(1, timeout=60) == 2
            channel.close.assert_awaited()


async def test_server_is_freed_without_the_garbage_collector_so_that_a_later_child_can_use_grpc():
    server = weakref.ref(GrpcNetwork(None, None)._server([]))
    assert server() is None


async def test_address_of_another_machine_is_not_reported_as_in_use(tmp_path):
    with pytest.raises(OSError, match="cannot listen on") as raised:
        await Member(Account(), tmp_path, "192.0.2.1:7001").start()
    assert raised.value.errno == errno.EADDRNOTAVAIL


@pytest.mark.parametrize("renewed", ["ca", "pair", "host"])
async def test_renewed_files_that_do_not_fit_together_are_not_used(tmp_path, caplog, renewed):
    files = Certificates(tmp_path)
    tls = Tls(files.server.cert, files.server.key, shutil.copy(files.ca, tmp_path / "trusted.pem"))
    unchanged = Tls(files.client.cert, files.client.key, files.ca)
    first, second = addresses(2)
    async with Member(Account(), tmp_path / "a", first, tls=tls, election_seconds=0.2):
        if renewed == "ca":
            shutil.copy(files.other_ca, tls.ca)
        elif renewed == "pair":
            files.other_authority.sign("server")
        else:
            files.authority.sign("server", names=())
        async with Member(Account(), tmp_path / "b", second, join=first, tls=unchanged) as joined:
            assert await joined.execute(1, timeout=60) == 1
    assert "previous certificates stay in use" in caplog.text


async def test_member_without_tls_names_it_as_a_cause(tmp_path):
    files = Certificates(tmp_path)
    first, second = addresses(2)
    async with (
        Member(Account(), tmp_path / "a", first, tls=Tls(files.server.cert, files.server.key, files.ca)),
        Member(Account(), tmp_path / "b", second, join=first) as member,
    ):
        message = ""
        while "TLS" not in message:
            with pytest.raises(DeadlineExceeded) as raised:
                await member.execute(1, timeout=0.05)
            message = str(raised.value)


@pytest.mark.parametrize(("lost", "error"), [("log", LostEntries), ("state", Corrupt), ("identity.json", Corrupt)])
async def test_directory_that_lacks_a_part_is_refused(tmp_path, lost, error):
    [address] = addresses(1)
    small = Environment(GrpcNetwork(None, None), OsFileSystem(), Runtime(), segment_bytes=512)
    async with Member(
        Account(), tmp_path, address, election_seconds=0.1, checkpoint_seconds=0.01, environment=small
    ) as member:
        while member._life.directory.log.first_index == 1:
            await member.execute(1, timeout=60)
    shutil.rmtree(tmp_path / lost) if lost == "log" else (tmp_path / lost).unlink()
    with pytest.raises(error, match="call remove"):
        await Member(Account(), tmp_path, address).start()


async def test_member_that_starts_from_an_old_copy_stops_permanently(tmp_path):
    peers = addresses(3)
    members = [Member(Account(), tmp_path / at, at, peers) for at in peers]
    async with members[0], members[1]:
        async with members[2] as member:
            await member.execute(1, timeout=60)
        shutil.copytree(tmp_path / peers[2], tmp_path / "copy")
        for _ in range(2):
            async with Member(Account(), tmp_path / peers[2], peers[2]) as member:
                await member.execute(1, timeout=60)
        async with Member(Account(), tmp_path / "copy", peers[2]) as member:
            with pytest.raises(LostEntries):
                await member.wait_stopped()
    with pytest.raises(LostEntries):
        await Member(Account(), tmp_path / "copy", peers[2]).start()


@pytest.mark.slow
def test_blocking_member_keeps_its_state_and_guards_its_directory_and_port(tmp_path):
    """This runs in its own process, which must also exit, because SyncMember's event loop would outlive the test."""
    script = f"import sys, {__name__} as tests; tests.use_blocking_members(*sys.argv[1:])"
    subprocess.run([sys.executable, "-c", script, tmp_path, *addresses(2)], check=True, timeout=100)


def use_blocking_members(folder, address, other):
    tmp_path = Path(folder)
    with SyncMember(state := Account(), tmp_path / "a", address) as member:
        assert member.execute(3, timeout=60) == 3
        with pytest.raises(InUse):
            SyncMember(Account(), tmp_path / "a", other).start()
        with pytest.raises(OSError, match="cannot listen"):
            SyncMember(Account(), tmp_path / "b", address).start()
        with pytest.raises(RuntimeError, match="within"):
            member.read(lambda _: member.execute(1), timeout=60)
        with pytest.raises(SystemExit):
            member.read(lambda _: sys.exit(), timeout=60)
        with member.leadership() as (term, lost):
            assert (term > 0, lost.is_set(), member.is_leader, member.members) == (True, False, True, [address])
            member.stop()
            assert lost.wait(60)
    with pytest.raises(Stopped):
        member.execute(1)
    with pytest.raises(ConfigError, match="create a new state"):
        SyncMember(state, tmp_path / "a", address).start()
    with SyncMember(Account(), tmp_path / "a", other) as member:
        assert (member.read(balance, timeout=60), member.leader) == (3, other)

"""The embedded member."""

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvstore import embedded
from kvstore.client import SyncClient, errors
from kvstore.embedded import Member, MemberFailed, _fail
from kvstore.member import opening
from kvstore.member.server import KvServer
from kvstore.settings.values import SettingsError
from tests.support.cluster import clean_environment
from tests.support.waiting import wait_for


def test_data_persists_across_restarts_in_a_private_folder(tmp_path: Path) -> None:
    member = Member(tmp_path / "data")
    for color in (None, b"green"):
        with member, SyncClient(member.address) as client:
            assert client.get("color").value == color
            client.put("color", "green")
    assert (tmp_path / "data").stat().st_mode & 0o77 == 0


def test_temporary_folder_is_deleted_when_the_member_stops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with Member() as one, Member() as other:
        assert len(list(tmp_path.iterdir())) == 2
        with SyncClient(one.address) as client:
            client.put("a", "1")
        with SyncClient(other.address) as client:
            assert client.get("a").count == 0
    assert not list(tmp_path.iterdir())


def test_invalid_setting_raises_on_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(SettingsError, match="--election-timeout"):
        Member(election_timeout="1").start()
    with pytest.raises(SettingsError, match="--colour"):
        Member(colour="green").start()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("settings", "has_slept", "expires"),
    [
        ({}, False, False),
        ({}, True, True),
        ({"single_clock": "true"}, False, True),
        ({"single_clock": "false"}, True, False),
        ({"listen_peer_urls": "http://127.0.0.2:0"}, True, False),
    ],
)
def test_time_follows_a_sleep_by_default_and_the_wall_clock_on_request(
    monkeypatch: pytest.MonkeyPatch, settings: dict[str, str], has_slept: bool, expires: bool
) -> None:
    jump_ns = 0
    kernel_clock = time.clock_gettime_ns

    def after_sleep(clock: int) -> int:
        return kernel_clock(clock) + (jump_ns if has_slept and clock == time.CLOCK_BOOTTIME else 0)

    monkeypatch.setattr(time, "clock_gettime_ns", after_sleep)
    monkeypatch.setattr(opening, "KvServer", partial(KvServer, wall_clock=lambda: time.time_ns() + jump_ns))
    with Member(None, 0, **settings) as member, SyncClient(member.address, timeout=60) as client:
        client.put("before", "1", ttl=3600)
        jump_ns = 8 * 3600 * 10**9
        client.put("after", "1", ttl=3600)
        assert client.get("before").count == (0 if expires else 1)
        assert client.get("after").count == 1


def test_chosen_port_stays_reserved_while_the_member_starts() -> None:
    with socket.socket() as other, pytest.raises(OSError, match="already in use"):
        other.bind((embedded.HOST, embedded._free_port()))


def test_port_in_use_raises_if_given_and_is_retried_if_chosen_automatically(monkeypatch: pytest.MonkeyPatch) -> None:
    with Member() as first:
        taken = int(first.address.partition(":")[2])
        with pytest.raises(OSError, match="already in use"):
            Member(port=taken).start()
        free = embedded._free_port
        ports = iter([taken, taken])
        monkeypatch.setattr(embedded, "_free_port", lambda: next(ports, None) or free())
        with Member() as second:  # the first two ports that it picks are taken
            assert second.address != first.address


def test_member_failure_is_logged_and_does_not_terminate_the_program() -> None:
    with capture_logs() as lines, Member() as member, SyncClient(member.address, timeout=0.5) as client:
        client.put("a", "1", timeout=30)
        member._loop.call_soon_threadsafe(_fail, OSError("the disk is gone"))
        wait_for(lambda: member.error, "it has ended")
        assert isinstance(member.error, MemberFailed)
        assert "the disk is gone" in str(member.error)
        with pytest.raises(errors.Unavailable):
            client.put("a", "2")
    assert [line["reason"] for line in lines if line["log_level"] == "critical"] == ["the disk is gone"]


@pytest.mark.slow
def test_member_stops_when_the_program_exits(tmp_path: Path) -> None:
    program = "from kvstore.embedded import Member; member = Member(); member.start(); print(member.address)"
    environment = {**clean_environment(), "TMPDIR": str(tmp_path), "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False, env=environment
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert not list(tmp_path.iterdir())


def test_an_interrupted_start_leaves_nothing_running(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    run = Member._run
    threads = []

    def interrupt_and_run(member: Member) -> None:
        threads.append(threading.current_thread())
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        run(member)

    monkeypatch.setattr(Member, "_run", interrupt_and_run)
    with pytest.raises(KeyboardInterrupt):
        Member().start()
    assert not threads[0].is_alive()
    assert not list(tmp_path.iterdir())

"""Tests `kvstore local`: the tour without a terminal, and a member that exits unexpectedly."""

import asyncio
import fcntl
import os
import re
import signal
import socket
import subprocess
import sys
import termios
from pathlib import Path

import pytest

from kvstore.cli.local_cluster import LocalCluster
from kvstore.client import Client
from tests.support.cluster import clean_environment
from tests.support.ports import ports_in_a_row
from tests.support.quiet.plugin import Quiet
from tests.support.steady_load import add_users
from tests.support.waiting import wait_for

READY = "ready to serve client requests"
TIMEOUT_SECONDS = 90.0  # how long a cluster may take to start


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "kvstore", "local", *arguments]


def test_tour_runs_without_a_terminal_and_exits_0(tmp_path: Path, quiet: Quiet) -> None:
    result = subprocess.run(
        command("--tour", f"--base-port={ports_in_a_row(6)}", f"--data-dir={tmp_path}"),
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
        stdin=subprocess.DEVNULL,
        env=clean_environment() | quiet.environment,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    for text in ("put greeting hello", "hello, watcher", "kill -9", "new leader", "survived", "That was the tour."):
        assert text in result.stdout
    assert re.search(r"\d{4}-\d\d-\d\dT.*PUT\s+greeting\s+hello", result.stdout)
    assert result.stderr == ""
    for name in ("m1", "m2", "m3"):
        lines = (tmp_path / f"{name}.log").read_text().splitlines()
        connections = [line for line in lines if "raft.transport" in line]
        assert connections
        assert not [line for line in connections if '"level": "info"' not in line]
    quiet.read_output(result.stdout)


def test_member_that_dies_is_reported_and_not_restarted_and_its_data_is_kept(tmp_path: Path) -> None:
    base = ports_in_a_row(2)
    log = tmp_path / "out"
    arguments = command("--size=1", f"--base-port={base}", f"--data-dir={tmp_path / 'data'}")
    member_log = tmp_path / "data/m1.log"
    for _ in range(2):  # the second run reuses the data directory of the first
        with log.open("w") as out:
            process = subprocess.Popen(arguments, stdout=out, stderr=out, env=clean_environment())
        try:
            line = wait_for(
                lambda: re.search(r"m1: leader \(pid (\d+)", log.read_text()), "the member's line", TIMEOUT_SECONDS
            )
            # The member becomes leader shortly before it logs READY, which the assertions below look for.
            wait_for(lambda: READY in member_log.read_text(), "a member that is ready")
            os.kill(int(line.group(1)), signal.SIGKILL)
            assert process.wait(30) == 1
        finally:
            process.kill()
            process.wait()
        member_log.unlink()
        text = log.read_text()
        assert "member m1 exited with code -9; its last log lines" in text
        assert READY in text
        assert "all members have exited" in text


def test_sighup_stops_the_cluster_only_if_the_terminal_is_closed(tmp_path: Path) -> None:
    log = tmp_path / "out"
    terminal, its_end = os.openpty()

    def take_terminal() -> None:
        os.setsid()
        fcntl.ioctl(its_end, termios.TIOCSCTTY, 0)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup

    with log.open("w") as out:
        process = subprocess.Popen(
            command("--size=1", f"--base-port={ports_in_a_row(2)}"),
            stdout=out,
            stderr=out,
            env={**clean_environment(), "TMPDIR": str(tmp_path)},
            preexec_fn=take_terminal,  # noqa: PLW1509
        )
    os.close(its_end)
    try:
        with open(terminal, "rb"):
            wait_for(lambda: "m1: leader" in log.read_text(), "the member's line", TIMEOUT_SECONDS)
            (member_log,) = tmp_path.glob("*/m1.log")
            process.send_signal(signal.SIGHUP)
            wait_for(lambda: "no certificates to reload" in member_log.read_text(), "the member's response")
            assert process.poll() is None
        assert process.wait(30) == 0
        assert not member_log.parent.exists()
    finally:
        process.kill()
        process.wait()


def test_ctrl_c_stops_all_members(tmp_path: Path) -> None:
    log = tmp_path / "out"
    with log.open("w") as out:
        process = subprocess.Popen(command("--size=1", f"--base-port={ports_in_a_row(2)}"), stdout=out, stderr=out)
    try:
        line = wait_for(
            lambda: re.search(r"m1: leader \(pid (\d+)", log.read_text()), "the member's line", TIMEOUT_SECONDS
        )
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0
        with pytest.raises(ProcessLookupError):
            os.kill(int(line.group(1)), 0)
    finally:
        process.kill()
        process.wait()


def test_ctrl_c_during_the_tour_stops_the_running_command(tmp_path: Path) -> None:
    log = tmp_path / "out"
    hanging = tmp_path / "kvctl"
    pid = tmp_path / "pid"
    hanging.write_text(f"#!/bin/sh\necho $$ > {pid}\nexec sleep 100\n")
    hanging.chmod(0o755)
    replace = f"import kvstore.cli.tour as t, runpy; t.kvctl_command = lambda: {str(hanging)!r}"
    program = f"{replace}; runpy.run_module('kvstore', run_name='__main__')"
    arguments = [sys.executable, "-c", program, "local", "--tour", "--size=1", f"--base-port={ports_in_a_row(2)}"]
    with log.open("w") as out:
        process = subprocess.Popen(arguments, stdout=out, stderr=out)
    try:
        child = int(wait_for(lambda: pid.exists() and pid.read_text(), "the first command", TIMEOUT_SECONDS))
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0
        assert "Traceback" not in log.read_text()
        with pytest.raises(ProcessLookupError):
            os.kill(child, 0)
    finally:
        process.kill()
        process.wait()


@pytest.mark.parametrize("other", [["--size=3"], ["--base-port=33000"]])
def test_data_directory_made_with_another_size_or_port_is_refused(tmp_path: Path, other: list[str]) -> None:
    (tmp_path / "local.json").write_text('{"size": 1, "base_port": 32500}')
    arguments = command("--size=1", "--base-port=32500", f"--data-dir={tmp_path}", *other)
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert "run it with --size 1 --base-port 32500" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize("folder", ["", "m1"])
def test_directory_of_a_member_is_refused_instead_of_getting_an_empty_cluster(tmp_path: Path, folder: str) -> None:
    (tmp_path / folder).mkdir(exist_ok=True)
    (tmp_path / folder / "member.json").write_text("{}")
    result = subprocess.run(command(f"--data-dir={tmp_path}"), capture_output=True, text=True, timeout=20, check=False)
    assert result.returncode == 1
    assert "`kvstore serve`" in result.stderr
    assert [path.name for path in tmp_path.iterdir()] == [folder or "member.json"]


def test_start_fails_if_a_port_is_in_use(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        arguments = command("--size=1", f"--base-port={port}")
        result = subprocess.run(arguments, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert f"port {port} is in use" in result.stderr


def test_cluster_with_authentication_starts_again(tmp_path: Path) -> None:
    port = ports_in_a_row(2)

    async def start_twice() -> None:
        for is_first in (True, False):
            cluster = LocalCluster(1, tmp_path, port)
            cluster.start()
            try:
                await cluster.wait_all()
                assert cluster.members[0].state() == "leader"
                if is_first:
                    async with Client(cluster.endpoints, timeout=60) as client:
                        await add_users(client)
            finally:
                await cluster.stop()

    asyncio.run(start_twice())

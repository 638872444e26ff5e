"""Tests the Docker backend without a container engine: a member's command, and what a user is told to install."""

import os
from pathlib import Path

import pytest

from tests.jepsen import engine
from tests.jepsen.__main__ import CANNOT, give_to_user, main
from tests.jepsen.containers import Containers
from tests.jepsen.engine import BASE, IMAGE
from tests.support.cluster import PROGRAM

RESPONDS = "echo 28.0.0"
STOPPED = "echo 'Cannot connect to the Docker daemon. Is the docker daemon running?' >&2; exit 1"
DENIED = "echo 'permission denied while trying to connect to the Docker daemon socket' >&2; exit 1"
NETWORK_TOOLS = {"ip": "", "iptables": ""}
# The user's id, the programs on the PATH with their scripts, and the advice.
MACHINES = {
    "no client": (0, NETWORK_TOOLS, "apt install docker.io"),
    "only a client": (0, NETWORK_TOOLS | {"docker": STOPPED}, "apt install docker.io"),
    "stopped": (0, NETWORK_TOOLS | {"docker": STOPPED, "dockerd": ""}, "systemctl start docker"),
    "stopped, as a user": (1000, {"docker": STOPPED, "dockerd": ""}, "systemctl start docker"),
    "no permission": (
        1000,
        {"docker": DENIED, "dockerd": ""},
        "may not use the Docker engine. Run the command as root",
    ),
    "in the group docker": (1000, {"docker": RESPONDS}, "partition the network. Run the command as root"),
    "no ip": (0, {"docker": RESPONDS}, "Install the package iproute2"),
    "no iptables": (0, {"docker": RESPONDS, "ip": ""}, "Install the package iptables"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "code", "end"),
    [
        (PROGRAM, None, IMAGE),
        (PROGRAM, Path("/older"), f"--entrypoint=kvstore {IMAGE} serve"),
        (["/usr/bin/etcd"], None, BASE),
    ],
    ids=["kvstore", "other code", "etcd"],
)
def test_container_member_is_started_with_docker_run(
    program: list[str], code: Path | None, end: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Containers, "enter", lambda *_: [])
    monkeypatch.setattr(os, "chown", lambda *_: None)
    network = Containers(["m1"])
    network.engine.client = ["echo", "docker"]
    member = network.member("m1", tmp_path, 1, 2)
    member.program = program
    network.use_code(member, code)
    member.arguments = ["--name=m1"]
    member.start()
    assert member.wait_exit() == 0
    assert member.log().startswith("docker run --rm --name")
    assert member.log().endswith(f" {end} --name=m1\n")


@pytest.mark.slow
@pytest.mark.parametrize("machine", MACHINES)
def test_run_in_docker_says_what_is_missing_and_uses_no_other_backend(
    machine: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    user, programs, advice = MACHINES[machine]
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(engine, "STATE", tmp_path / "state")
    assert main(["--backend=docker", f"--out={tmp_path}/results"]) == CANNOT
    error, reason, *_ = capsys.readouterr().out.splitlines()
    assert error == "ERROR     The backend docker cannot run on this machine."
    assert advice in reason
    assert not (tmp_path / "results").exists()


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="machine limit: not root")
def test_results_belong_to_the_user_who_called_sudo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    report = tmp_path / "results" / "report.html"
    report.parent.mkdir()
    report.touch()
    monkeypatch.setenv("SUDO_UID", "1234")
    monkeypatch.setenv("SUDO_GID", "5678")
    give_to_user(report.parent)
    assert {(path.stat().st_uid, path.stat().st_gid) for path in (report, report.parent)} == {(1234, 5678)}

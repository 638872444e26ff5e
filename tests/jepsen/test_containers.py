"""Tests the start of a containerized member, without a container engine."""

import os
from pathlib import Path

import pytest

from tests.jepsen.containers import Containers
from tests.jepsen.engine import BASE, IMAGE
from tests.support.cluster import PROGRAM


@pytest.mark.slow
@pytest.mark.parametrize(("program", "end"), [(PROGRAM, IMAGE), (["/usr/bin/etcd"], BASE)], ids=["kvstore", "etcd"])
def test_container_member_is_started_with_docker_run(
    program: list[str], end: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Containers, "enter", lambda *_: [])
    monkeypatch.setattr(os, "chown", lambda *_: None)
    network = Containers(["m1"])
    network.engine.client = ["echo", "docker"]
    member = network.member("m1", tmp_path, 1, 2)
    member.program = program
    member.arguments = ["--name=m1"]
    member.start()
    assert member.wait_exit() == 0
    assert member.log().startswith("docker run --rm --name")
    assert member.log().endswith(f" {end} --name=m1\n")

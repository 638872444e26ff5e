"""Tests the admin socket: its commands, its errors and its access restrictions."""

import asyncio
import json
import socket
import stat
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.common.failpoints import FailpointError, disarm, listing
from kvstore.operations.admin_socket import CONNECTIONS_MAX, LINE_BYTES_MAX, AdminSocket
from kvstore.operations.loop_lag import LoopLag


class Role(IntEnum):
    LEADER = 3


@dataclass(frozen=True)
class Status:
    node_id: int
    role: Role
    progress: dict[int, int]


MEMBER: Any = SimpleNamespace(
    member_id=0xAB,
    cluster_id=0xCD,
    waiting_requests=3,
    status=lambda: Status(0xAB, Role.LEADER, {0xAB: 7}),
    store=SimpleNamespace(current_revision=5, compact_revision=2),
    transport=SimpleNamespace(connected=lambda: frozenset({0xEF})),
)


@pytest.fixture
async def path(tmp_path: Path) -> AsyncIterator[Path]:
    lag = LoopLag()
    admin = AdminSocket(tmp_path / "data" / "admin.sock", MEMBER, lag)
    await admin.start()
    yield tmp_path / "data" / "admin.sock"
    await admin.close()
    lag.close()
    for point in listing():
        disarm(point.name)
    assert not (tmp_path / "data" / "admin.sock").exists()


async def ask(path: Path, *lines: str) -> list[dict[str, Any]]:
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write("".join(line + "\n" for line in lines).encode())
    answers = [json.loads(await reader.readline()) for _ in lines]
    writer.close()
    return answers


async def test_only_the_owner_can_open_the_socket(path: Path) -> None:
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


async def test_failpoints_are_set_listed_and_cleared(path: Path) -> None:
    done, listed, cleared, after = await ask(
        path,
        '{"do": "set", "name": "walBeforeSync", "actions": "1*error"}',
        '{"do": "failpoints"}',
        '{"do": "clear"}',
        '{"do": "failpoints"}',
    )
    assert done == {"ok": True}
    armed = [point for point in listed["failpoints"] if point["actions"]]
    assert [(point["name"], point["actions"], point["hits"]) for point in armed] == [("walBeforeSync", "1*error", 0)]
    assert cleared == {"ok": True, "cleared": ["walBeforeSync"]}
    assert not [point for point in after["failpoints"] if point["actions"]]


async def test_status_lag_and_tasks_commands_report_the_members_state(path: Path) -> None:
    status, lag, tasks = await ask(path, '{"do": "status"}', '{"do": "lag"}', '{"do": "tasks"}')
    assert status["raft"] == {"node_id": "ab", "role": "leader", "progress": {"ab": 7}}
    assert (status["member"], status["revision"], status["connected"]) == ("ab", 5, ["ef"])
    assert set(lag) == {"ok", "stall_ms", "late_ms", "cpu_ms"}
    assert any("LoopLag._run" in line for line in tasks["tasks"])


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("x", "not JSON"),
        ("[]", "is required"),
        ('{"do": "stop"}', "is required, with one of failpoints"),
        ('{"do": []}', "is required"),
        ('{"do": "set", "name": "walBeforeSync"}', "'actions' must be a string"),
        ('{"do": "set", "name": 1, "actions": "off"}', "'name' must be a string"),
        ('{"do": "set", "name": "walBeforSync", "actions": "off"}', "similar names: walBeforeSync"),
        ('{"do": "clear", "name": "nowhere"}', "no failpoint"),
    ],
)
async def test_invalid_command_gets_an_error_with_the_reason(path: Path, line: str, reason: str) -> None:
    answer, after = await ask(path, line, '{"do": "lag"}')
    assert not answer["ok"]
    assert reason in answer["error"]
    assert after["ok"]


async def test_overlong_line_closes_the_connection(path: Path) -> None:
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(b"x" * (2 * LINE_BYTES_MAX))
    assert await reader.read() == b""
    writer.close()


async def test_connections_are_bounded(path: Path) -> None:
    held = [await asyncio.open_unix_connection(path) for _ in range(CONNECTIONS_MAX)]
    for reader, writer in held:
        writer.write(b'{"do": "lag"}\n')
        await reader.readline()
    reader, writer = await asyncio.open_unix_connection(path)
    assert await reader.read() == b""
    for _, one in [*held, (reader, writer)]:
        one.close()


async def test_a_stale_socket_is_replaced_and_a_live_one_is_not(path: Path, tmp_path: Path) -> None:
    lag = LoopLag()
    with pytest.raises(FileExistsError, match="another process listens"):
        await AdminSocket(path, MEMBER, lag).start()
    plain = tmp_path / "file"
    plain.touch()
    with pytest.raises(FileExistsError, match="is not a socket"):
        await AdminSocket(plain, MEMBER, lag).start()
    stale = tmp_path / "stale.sock"
    with socket.socket(socket.AF_UNIX) as closed:
        closed.bind(str(stale))
    assert stale.is_socket()
    second = AdminSocket(stale, MEMBER, lag)
    await second.start()
    assert (await ask(stale, '{"do": "lag"}'))[0]["ok"]
    await second.close()
    lag.close()


@pytest.mark.slow
def test_member_does_not_start_with_an_unknown_failpoint(tmp_path: Path) -> None:
    flags = [f"--data-dir={tmp_path / 'data'}", "--failpoints=raftBeforeSav=panic"]
    command = [sys.executable, "-m", "kvstore", "serve", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1
    assert "similar names: raftBeforeSave" in done.stderr
    assert not (tmp_path / "data").exists()
    with pytest.raises(FailpointError):
        disarm("raftBeforeSav")

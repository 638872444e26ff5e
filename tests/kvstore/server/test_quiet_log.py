"""The server logs no warning while all is well, and one warning for a peer that stays away."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvstore.server.members.peers import UNREACHABLE_SECONDS
from tests.kvstore.server.live import Live
from tests.support.waiting import until


def warnings_in(lines: list[Any]) -> list[str]:
    return [line["event"] for line in lines if line["log_level"] not in ("debug", "info")]


async def test_bootstrap_election_restart_and_stop_log_no_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine, the first readings of the clocks may be late.
    monkeypatch.setattr("kvstore.server.members.clocks.START_SECONDS", 60.0)
    monkeypatch.setattr("kvstore.server.timeout_advice.SETTLED_SECONDS", 3600.0)
    with capture_logs() as lines:
        async with Live(tmp_path, 3) as live:
            leader = await live.leader()
            await leader.server.hand_over()
            await leader.stop()
            await live.leader(healthy=False)
            await leader.start()
            await leader.server.published.wait()
            await asyncio.gather(*[member.server.hand_over() for member in live.running])
    assert "became leader" in [line["event"] for line in lines]
    assert warnings_in(lines) == []


async def test_peer_that_stays_unreachable_causes_one_warning(tmp_path: Path) -> None:
    async with Live(tmp_path, 2) as live:
        survivor, stopped = live.running
        peers = survivor.server.peers
        await stopped.stop()
        await until(lambda: not survivor.server.transport.connected(), "the disconnect")

        now = survivor.server.now()
        with capture_logs() as lines:
            peers.tick(now)
            assert warnings_in(lines) == []
            peers.tick(now + UNREACHABLE_SECONDS + 1)
            peers.tick(now + UNREACHABLE_SECONDS + 2)
        assert warnings_in(lines) == ["peer has been unreachable for a minute"]

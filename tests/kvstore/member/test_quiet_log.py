"""The server logs no warning while all is well."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from tests.kvstore.store.live import Live


def warnings_in(lines: list[Any]) -> list[str]:
    return [line["event"] for line in lines if line["log_level"] not in ("debug", "info")]


async def test_bootstrap_election_restart_and_stop_log_no_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine, the first readings of the clocks may be late.
    monkeypatch.setattr("kvstore.store.clocks.clocks.START_SECONDS", 60.0)
    monkeypatch.setattr("kvstore.store.leadership.SETTLED_SECONDS", 3600.0)
    with capture_logs() as lines:
        async with Live(tmp_path, 3) as live:
            leader = await live.leader()
            await leader.server.hand_over()
            await leader.stop()
            await live.leader(healthy=False)
            await leader.start()
            await leader.server.replica.published.wait()
            await asyncio.gather(*[member.server.hand_over() for member in live.running])
    assert "became leader" in [line["event"] for line in lines]
    assert warnings_in(lines) == []

"""LoopLag detects a stalled event loop. The test of big deletes relies on it."""

import asyncio
import time

import pytest
from structlog.testing import capture_logs

from kvstore.server.lag import VARIABLE, LoopLag, wants_lag


async def worst(lag: LoopLag) -> float:
    """Return the longest reported stall in milliseconds, after letting the monitor's task wake up once more."""
    await asyncio.sleep(0.02)
    with capture_logs() as logs:
        lag.report()
    return float(logs[0]["stall_ms"])


@pytest.mark.load_sensitive
async def test_stall_is_reported_and_reset_after_each_report() -> None:
    lag = LoopLag()
    try:
        await asyncio.sleep(0.01)
        time.sleep(0.15)  # block the event loop on purpose
        assert await worst(lag) > 100
        assert await worst(lag) < 100
    finally:
        lag.close()


async def test_lag_monitor_is_off_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(VARIABLE, raising=False)
    assert not wants_lag()

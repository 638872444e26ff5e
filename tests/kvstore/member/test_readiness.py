"""A member reports its readiness once, however often it reopens for a repair."""

import asyncio
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from kvstore.member import app
from kvstore.settings.config import resolve


async def test_readiness_is_reported_once_after_an_early_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    becomes_ready = [False, True, True]

    async def run_once(config: object, stopping: object, ready: Callable[[], None], die: object) -> bool:
        if becomes_ready.pop(0):
            ready()
        return bool(becomes_ready)

    monkeypatch.setattr(app, "_open_serve_and_close", run_once)
    on_ready = Mock()
    await app.serve(resolve({}, {}), asyncio.Event(), on_ready, Mock())
    on_ready.assert_called_once()

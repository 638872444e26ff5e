"""Fixtures for a member that dispatches few messages at a time and retains no history."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.queues.services.topics import dispatch, dispatchers
from kvstore.queues.space import subscription_checks
from tests.kvstore.store.services.member import RunningMember


@pytest.fixture
async def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningMember]:
    for name, value in {"WINDOW": 4, "FED_MAX": 2}.items():
        monkeypatch.setattr(dispatch, name, value)
    for name in ("POLL_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(dispatchers, name, 0.005)
    monkeypatch.setattr(subscription_checks, "ITEMS_MAX", 3)
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def client(member: RunningMember) -> AsyncIterator[Client]:
    async with Client(member.url) as client:
        await client.set_history_retention(0)
        yield client

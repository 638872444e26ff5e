"""Runs kvctl in the test's own process."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvstore.kvctl.main import build
from kvstore.tasks import App
from tests.kvstore.store.live import Live


class Outcome(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def documents(self) -> list[Any]:
        return [json.loads(line) for line in self.out.splitlines()]


Kvctl = Callable[..., Awaitable[Outcome]]


@pytest.fixture
async def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[App]:
    async with Live(tmp_path, 1) as live, App(live.running[0].url) as app:
        monkeypatch.setenv("KVCTL_ENDPOINTS", live.running[0].url)
        monkeypatch.setenv("HOME", str(tmp_path))
        yield app


@pytest.fixture
def kvctl(app: App, capfd: pytest.CaptureFixture[str]) -> Kvctl:
    async def run(*arguments: str) -> Outcome:
        capfd.readouterr()
        code = await asyncio.to_thread(build().main, list(arguments), prog_name="kvctl", standalone_mode=False)
        sys.stdout.flush()
        return Outcome(int(code or 0), *capfd.readouterr())

    return run

"""Tests the output of `kvctl history erase`, and how other subcommands treat erased values."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import typer

from kvstore.client import Client
from kvstore.kvctl.main import build
from tests.kvstore.kvctl.in_process import Kvctl, Outcome
from tests.kvstore.store.live import Live

pytestmark = pytest.mark.slow


@pytest.fixture
async def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    """db/password is "hunter2" (revision 2) and then "new" (3); db/host is "old" (4) and then "h" (5)."""
    async with Live(tmp_path, 1) as live, Client(live.running[0].url) as client:
        monkeypatch.setenv("KVCTL_ENDPOINTS", live.running[0].url)
        monkeypatch.setenv("HOME", str(tmp_path))
        for key, value in (("password", "hunter2"), ("password", "new"), ("host", "old"), ("host", "h")):
            await client.put(f"db/{key}", value)
        yield client


@pytest.fixture
def kvctl(client: Client, capfd: pytest.CaptureFixture[str]) -> Kvctl:
    async def run(*arguments: str) -> Outcome:
        capfd.readouterr()
        code = await asyncio.to_thread(build().main, list(arguments), prog_name="kvctl", standalone_mode=False)
        sys.stdout.flush()
        return Outcome(int(code or 0), *capfd.readouterr())

    return run


async def test_erase_shows_what_it_will_erase_and_keep_before_prompting(
    client: Client, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    assert (await kvctl("history", "erase", "db/password")).code == 2, "there is nobody to ask"
    assert (await kvctl("history", "erase", "", "--prefix", "--yes")).code == 2
    shown: list[str] = []

    def refuse(*_: object, **__: object) -> None:
        shown.append(capfd.readouterr().err)
        raise typer.Abort

    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(typer, "confirm", refuse)
    with pytest.raises(typer.Abort):
        await kvctl("history", "erase", "db/password")
    assert 'To erase: 1 past value of the key "db/password"\nNOT erased: the current value of 1 key\n' in shown[0]
    assert "hunter2" not in shown[0]
    assert (await client.erasures()).erasures == ()


async def test_erased_values_are_shown_as_erased_and_never_restored(client: Client, kvctl: Kvctl) -> None:
    await client.auth.user_add("root", "secret")
    await client.auth.user_grant_role("root", "root")
    await client.auth.enable()

    async def root(*arguments: str) -> Outcome:
        return await kvctl("--user=root:secret", "history", *arguments)

    done = await root("erase", "db/password", "--yes")
    assert (done.code, "No file of any member holds the erased values" in done.out) == (0, True)
    assert '\t"root"\tthe key "db/password"\tup to revision 5\n' in (await root("erasures")).out
    assert "db/password\t(erased)\n" in (await root("state", "db/", "--prefix", "--at", "2")).out
    assert "- db/password\t(erased)\n+ db/password\tnew\n" in (await root("diff", "--from", "2")).out
    assert "db/host\told\n" in (await root("log", "db/host")).out
    refused = await root("restore", "db/", "--at", "2", "--yes")
    assert (refused.code, "has been erased, and nothing was restored" in refused.err) == (1, True)
    assert (await root("verify")).code == 0

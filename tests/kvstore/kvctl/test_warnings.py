"""kvctl says on stderr what a command may leave out, repeat or undo. It runs inside the test process."""

from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from kvstore.client import Client, errors, txn
from kvstore.kvctl.commands import job
from kvstore.kvctl.commands.history import restore as history
from kvstore.kvctl.commands.task import watch
from kvstore.tasks import App
from tests.kvstore.kvctl import in_process
from tests.kvstore.kvctl.in_process import Kvctl
from tests.kvstore.kvctl.workflow_family import run_family
from tests.kvstore.tasks.workers import working

app = in_process.app  # a fixture
kvctl = in_process.kvctl  # a fixture


async def test_history_restore_says_if_it_compared_only_some_ttls(app: App, kvctl: Kvctl) -> None:
    async def restore() -> str:
        await app.client.put("a/1", "later")
        return (await kvctl("history", "restore", "a/", "--at", str(revision), "--yes")).err

    revision = (await app.client.txn(then=[txn.put("a/1"), txn.put("a/2")])).header.revision
    said = await restore()
    assert ("warning" in said, "Only the TTLs" in said) == (False, False)
    with mock.patch.object(history, "KEYS_MAX", 1):
        said = await restore()
    assert "Only the TTLs of the first 1 keys" in said


async def test_history_marks_the_ttl_changes_that_it_lacks(app: App, kvctl: Kvctl) -> None:
    await app.client.put("a")
    for ttls, has_gap in ((range(100, 108), False), ([108], True)):
        await app.client.txn(then=[txn.expire("a", ttl) for ttl in ttls])
        assert ("[...]" in (await kvctl("history", "a")).err) == has_gap
        assert ("follows_gap" in (await kvctl("history", "a", "-w", "json")).out) == has_gap


async def test_files_and_checks_say_what_they_lack(app: App, kvctl: Kvctl, tmp_path: Path) -> None:
    await app.client.put("a", "secret", ttl=60)
    await app.client.delete("a")
    export = ("history", "export", str(tmp_path / "changes.csv"))
    assert (await kvctl(*export)).err == "Changes whose TTL or expiry only a .jsonl file would show: 1\n"
    assert not (await kvctl("history", "export", str(tmp_path / "changes.jsonl"))).err
    await kvctl("history", "erase", "a", "--yes")
    assert "empty because they were erased: 1" in (await kvctl(*export)).err
    saved = await kvctl("snapshot", "save", str(tmp_path / "snapshot"))
    assert "no idempotency keys. In etcd, keys with a TTL never expire" in saved.err
    assert "tasks, schedules and quotas are ignored" in saved.err
    assert "only the periodic check" in (await kvctl("check", "-w", "table")).err


async def test_erasing_a_child_names_the_parent_that_keeps_its_result(app: App, kvctl: Kvctl) -> None:
    await run_family(app)
    said = (await kvctl("task", "delete", "middle", "--erase", "--yes")).err
    assert ("the run top stays" in said, "the run middle" in said) == (True, False)


async def test_a_key_quota_that_refuses_a_message_says_that_ids_count(app: App, kvctl: Kvctl) -> None:
    await kvctl("team", "set", "shop", "--max-keys=2")
    await app.client.publish("shop.orders", "a cat", id="1")
    with pytest.raises(errors.QuotaExceeded, match=r"may hold 2 keys.*message id counts as a key"):
        await app.client.publish("shop.orders", "a dog", id="2")


async def test_import_does_not_repeat_a_write_whose_response_was_lost(
    app: App, kvctl: Kvctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = Client.txn
    lost = [errors.DeadlineExceeded("no response", outcome_unknown=True)]

    async def losing(*args: Any, **options: Any) -> Any:
        result = await commit(*args, **options)
        if lost:
            raise lost.pop()
        return result

    monkeypatch.setattr(Client, "txn", losing)
    (file := tmp_path / "keys.jsonl").write_text('{"key_utf8": "a"}\n')
    assert "may be applied twice" in (await kvctl("import", str(file), "--prefix=in/")).err
    assert (await app.client.get("in/a")).kvs[0].version == 1


async def test_task_watch_says_that_it_leaves_tasks_out(app: App, kvctl: Kvctl) -> None:
    @app.task
    async def watches() -> str:
        return (await kvctl("task", "watch")).err

    with mock.patch.object(watch, "WATCHED_MAX", 0):
        async with working(app):
            assert "the others are not watched" in await (await app.submit(watches)).result(30)


async def test_a_filtered_list_of_a_subscription_must_ask_for_its_dead_letters(app: App, kvctl: Kvctl) -> None:
    await app.client.set_subscription("mail", topic="orders")
    command = ("task", "list", "--queue", "kvstore/subscription/mail")
    assert "dead letters" not in (await kvctl(*command)).err
    refused = await kvctl(*command, "--since", "1h ago")
    assert refused.code != 0
    assert "only the dead letters" in refused.err


async def test_a_backup_by_hand_keeps_as_many_as_the_schedules_do(app: App, kvctl: Kvctl) -> None:
    assert await job._default_keep(app.client) == 7
    for name, keep, expected in (("hourly", 3, 7), ("nightly", 30, 30), ("yearly", 0, 0)):
        await kvctl("task", "schedule", name, "backup", f'{{"keep": {keep}}}', "--queue=kvstore/backup", "--every=1h")
        assert await job._default_keep(app.client) == expected


async def test_an_export_to_a_directory_warns_of_leases(app: App, kvctl: Kvctl, tmp_path: Path) -> None:
    await app.client.put("a/plain")
    assert not (await kvctl("export", "--prefix", "a/", str(tmp_path / "out"))).err
    async with app.client.lock("a/lock"):
        exported = await kvctl("export", "--prefix", "a/", str(tmp_path / "out"), "--leased=keep")
        assert "leases are not exported" in exported.err


async def test_an_import_warns_of_toml_times_that_lose_digits(kvctl: Kvctl, tmp_path: Path) -> None:
    file = tmp_path / "a.toml"
    for line, is_cut in (("b = 10:00:00.123456000", False), ("b = 2030-01-31T10:00:00.123456789Z", True)):
        file.write_text(f'a = "11:00:00.123456789"  # 12:00:00.123456789\n{line}\n')
        assert ("microseconds" in (await kvctl("import", str(file), "--prefix", "a/")).err) == is_cut

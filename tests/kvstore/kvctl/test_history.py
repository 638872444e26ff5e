"""Tests the output of `kvctl history`, and that a restore is atomic. kvctl runs inside the test process."""

import asyncio
import csv
import json
import sqlite3
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import typer

from kvstore.client import Client, txn
from kvstore.kvctl.commands.history import replay as history_replay
from kvstore.kvctl.commands.history.export import cell, parquet_rows
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.main import build
from kvstore.store.state.mvcc import schema
from tests.kvstore.kvctl.in_process import Kvctl, Outcome
from tests.kvstore.store.services.member import RunningMember


@pytest.fixture
async def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningMember]:
    """A member with this history, compacted at revision 4.

    Revision 2 puts c/a=1 and c/b=1, 3 puts c/a=2, 4 deletes c/b, and 5 puts the keys "c/=x" and "d".
    """
    async with RunningMember(tmp_path / "state") as member, Client([member.url]) as client:
        monkeypatch.setenv("KVCTL_ENDPOINTS", member.url)
        monkeypatch.setenv("HOME", str(tmp_path))
        await client.txn(then=[txn.put("c/a", "1"), txn.put("c/b", "1")])
        await client.put("c/a", "2")
        await client.delete("c/b")
        await client.txn(then=[txn.put("c/=x", "a\tb\x1b[31m"), txn.put("d", "1")])
        await client.compact(4, physical=True)
        yield member


@pytest.fixture
def kvctl(member: RunningMember, capfd: pytest.CaptureFixture[str]) -> Kvctl:
    async def run(*arguments: str) -> Outcome:
        capfd.readouterr()
        code = await asyncio.to_thread(build().main, list(arguments), prog_name="kvctl", standalone_mode=False)
        sys.stdout.flush()
        return Outcome(int(code or 0), *capfd.readouterr())

    return run


async def test_history_without_a_subcommand_lists_changes(kvctl: Kvctl) -> None:
    lines = (await kvctl("history", "c/a")).out.splitlines()
    assert [line.split("\t")[3:] for line in lines] == [["PUT", "c/a", "1"], ["PUT", "c/a", "2"]]
    assert (await kvctl("history", "--from", "4", "-w", "json")).documents[0]["type"] == 1
    assert await kvctl("history", "--", "log") == Outcome(0, "", ""), "a key with the name of a subcommand"


async def test_history_names_the_user_in_every_format(kvctl: Kvctl, member: RunningMember) -> None:
    async with Client([member.url]) as client:
        await client.auth.user_add("root", "pw")
        await client.auth.role_add("root")
        await client.auth.user_grant_role("root", "root")
        await client.auth.enable()
    await kvctl("put", "e", "1", "--user=root:pw")
    simple = await kvctl("history", "log", "e", "--user=root:pw")
    assert (simple.out.split("\t")[3:], simple.err) == (["PUT", "e", "1\n"], "\tby root\n")
    for style in ("table", "json", "fields"):
        assert "root" in (await kvctl("history", "log", "e", "--user=root:pw", "-w", style)).out


async def test_history_log_is_paginated_and_filtered(kvctl: Kvctl) -> None:
    everything = (await kvctl("history", "log")).out.splitlines()
    assert len(everything) == 6
    page = await kvctl("history", "log", "--reverse", "--limit", "1", "--only", "put")
    assert (page.out.splitlines(), page.err) == (everything[:4:-1], "For the next page, add --after 5.1\n")
    page = await kvctl("history", "log", "--reverse", "--limit", "9", "--after", "5.1")
    assert (page.out.splitlines(), page.err) == (everything[4::-1], "")
    assert (await kvctl("history", "log", "--by", "ann")).out == ""
    assert (await kvctl("history", "log", "--from", "2020-01-01")).out == ""


async def test_state_and_diff_show_past_revisions(kvctl: Kvctl) -> None:
    state = await kvctl("history", "state", "--at", "2")
    assert state.out == "c/a\t1\nc/b\t1\n"
    assert state.err.startswith("As of revision 2, made 1970-")
    assert (await kvctl("history", "state")).out == "c/=x\ta\\tb\\x1b[31m\nc/a\t2\nd\t1\n"
    assert (await kvctl("history", "diff", "c/", "--prefix", "--from", "2", "--to", "4")).out == (
        "- c/a\t1\n+ c/a\t2\n- c/b\t1\n"
    )
    [one] = (await kvctl("history", "diff", "c/b", "--from", "2", "-w", "json")).documents
    assert (one["before"]["mod_revision"], one["after"]) == (2, None)
    refused = await kvctl("history", "state", "--at", "9")
    assert (refused.code, "required revision is a future revision" in refused.err) == (1, True)


async def test_follow_prints_past_changes_until_it_has_caught_up(
    kvctl: Kvctl, member: RunningMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stop(news: Any, write: Any = sys.stdout.buffer.write) -> None:
        if b"caught_up" in news:
            raise Failure("that is all")

    found = []
    monkeypatch.setattr("kvstore.kvctl.commands.history.query.print_change", lambda _, change: found.append(change))
    monkeypatch.setattr("kvstore.kvctl.commands.history.query.write_json", lambda news: stop(json.dumps(news).encode()))
    assert (
        await kvctl("history", "follow", "c/", "--prefix", "--from", "3", "-w", "json")
    ).err == "Error: that is all\n"
    assert [change.revision for change in found] == [3, 4, 5]


async def test_export_writes_csv_and_json_lines(kvctl: Kvctl, tmp_path: Path) -> None:
    assert (await kvctl("history", "export", str(tmp_path / "a.csv"), "c/", "--prefix")).out.startswith(
        "exported 5 changes"
    )
    assert (tmp_path / "a.csv").read_text().count("\ufeff") == 1
    with (tmp_path / "a.csv").open(newline="", encoding="utf-8-sig") as file:
        rows = list(csv.DictReader(file))
    assert [(row["revision"], row["type"], row["key"], row["value"]) for row in rows][3:] == [
        ("4", "DELETE", "c/b", ""),
        ("5", "PUT", "c/=x", "a\\tb\\x1b[31m"),
    ]
    await kvctl("history", "export", str(tmp_path / "a.jsonl"))
    printed = (await kvctl("history", "log", "-w", "json")).documents
    assert [json.loads(line) for line in (tmp_path / "a.jsonl").read_text().splitlines()] == printed
    for name, text in (("a.parquet", "pip install pyarrow"), ("a.txt", "must be one of .jsonl, .csv, .parquet")):
        assert text in (await kvctl("history", "export", str(tmp_path / name))).err
        assert not (tmp_path / name).exists()


def test_csv_cells_are_escaped_against_formula_injection() -> None:
    assert [cell(value) for value in (b"=1+1", "@a", b"-2+3", b"+1", b"\xef\xbc\x9d1")] == [
        *("'=1+1", "'@a", "'-2+3", "'+1", "'\uff1d1")
    ]
    assert [cell(value) for value in (b"-2.5", b'{"a": 1}', b"\xff\n=", -3)] == ["-2.5", '{"a": 1}', "\\xff\\n=", -3]


def test_csv_cells_that_would_lose_digits_stay_text() -> None:
    for text in ("01067", "12345678901234567890", "1.10", "12e4", "-007", ".5"):
        assert cell(text.encode()) == f"'{text}"
    for text in ("0", "8080", "0.25", "123456789012345", "10.0.0.1", ""):
        assert cell(text.encode()) == text
    assert cell(2**62) == f"'{2**62}"


def test_parquet_is_written_in_row_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """The test uses a stand-in for pyarrow, which is not a development dependency."""
    groups: list[Any] = []
    types = {name: lambda *_: None for name in ("int64", "binary", "string", "timestamp", "schema")}
    parquet = SimpleNamespace(write_batch=groups.append, close=lambda: groups.append("closed"))
    monkeypatch.setitem(
        sys.modules,
        "pyarrow",
        SimpleNamespace(**types, RecordBatch=SimpleNamespace(from_pylist=lambda rows, _: [*rows])),  # type: ignore[arg-type]
    )
    monkeypatch.setitem(sys.modules, "pyarrow.parquet", SimpleNamespace(ParquetWriter=lambda *_: parquet))  # type: ignore[arg-type]
    monkeypatch.setattr("kvstore.kvctl.commands.history.export.GROUP_ROWS", 2)
    kv = SimpleNamespace(key=b"k", value=b"v", version=1, lease=0)
    event = SimpleNamespace(type="PUT", kv=kv)
    change: Any = SimpleNamespace(revision=2, time_ns=5000, event=event, user="", member_id=1, request_id="")
    with parquet_rows(None) as add:  # type: ignore[arg-type]
        for _ in range(3):
            add(change)
    assert [len(group) for group in groups] == [2, 1, 6]
    assert (groups[0][0]["time"], groups[0][0]["value"]) == (5, b"v")


async def test_restore_reverts_keys_and_fails_if_they_change_concurrently(
    kvctl: Kvctl, member: RunningMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Client([member.url]) as client:
        lease = (await client.lease_grant(60)).id
        await client.put("c/held", "1", lease=lease)  # revision 6
        refused = await kvctl("history", "restore", "c/", "--at", "2")
        assert (refused.code, "add --yes" in refused.err) == (2, True)
        done = await kvctl("history", "restore", "c/", "--at", "2", "--yes")
        assert done.out == "- c/=x\ta\\tb\\x1b[31m\n- c/a\t2\n+ c/a\t1\n+ c/b\t1\n"
        assert done.err == (
            "Keys skipped because they have or had a lease: 1\n"
            "Changed 3 keys in revision 7; `history restore --at 6` undoes this\n"
        )
        assert [(kv.key, kv.value) for kv in (await client.get("", prefix=True)).kvs] == [
            *((b"c/a", b"1"), (b"c/b", b"1"), (b"c/held", b"1"), (b"d", b"1"))
        ]
        assert "Nothing to restore" in (await kvctl("history", "restore", "c/", "--at", "2", "--yes")).err

        monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
        asked: list[str] = []

        def meanwhile(question: str, **_: object) -> None:
            asked.append(question)
            asyncio.run_coroutine_threadsafe(client.put("c/new", "1"), loop).result(10)

        loop = asyncio.get_running_loop()
        monkeypatch.setattr(typer, "confirm", meanwhile)
        late = await kvctl("history", "restore", "c/", "--at", "3")
        assert asked[0].startswith("Restore 1 key to revision 3, made 1970-")
        assert (late.code, "nothing was written: a key has changed" in late.err) == (1, True)
        assert (await client.get("c/a")).value == b"1"


async def test_restore_reports_keys_that_differ_only_in_their_ttl(kvctl: Kvctl, member: RunningMember) -> None:
    async with Client([member.url]) as client:
        ttls = {"t/changed": 100, "t/gained": None, "t/lost": 100, "t/same": 100}
        point = (await client.txn(then=[txn.put(key, "1", ttl=ttl) for key, ttl in ttls.items()])).header.revision
        await client.put("t/lost", "1")
        await client.expire("t/changed", 5000)
        await client.expire("t/gained", 200)
        done = await kvctl("history", "restore", "t/", "--at", str(point), "--yes")
        assert done.err.splitlines()[:-1] == [
            "Keys left alone because only their TTL differs: 3; set it with `kvctl expire`",
            "  t/changed: TTL 100s then, TTL 5000s now",
            "  t/gained: no TTL then, TTL 200s now",
            "  t/lost: TTL 100s then, no TTL now",
        ]
        assert done.err.splitlines()[-1].startswith("Nothing to restore: the keys have the values that they had at")
        assert await client.ttl("t/lost") is None


async def test_restore_changes_more_keys_than_max_txn_ops_in_one_revision(kvctl: Kvctl, member: RunningMember) -> None:
    async with Client([member.url]) as client:
        for part in (range(100), range(100, 130)):
            await client.txn(then=[txn.put(f"many/{number}") for number in part])
        many = await kvctl("history", "restore", "many/", "--at", "5", "--yes")
        assert "Changed 130 keys in revision 8" in many.err
        assert not await client.get("many/", prefix=True, count_only=True)


async def test_replay_writes_an_sqlite_file_that_agrees_with_verify(
    kvctl: Kvctl, member: RunningMember, tmp_path: Path
) -> None:
    file = tmp_path / "then.sqlite"
    [replayed] = (await kvctl("history", "replay", str(file), "--at", "3", "-w", "json")).documents
    assert (replayed["revision"], replayed["changes"], replayed["keys"]) == (3, 3, 2)
    found = sqlite3.connect(file).execute("SELECT value FROM keys WHERE CAST(key AS TEXT) LIKE 'c/%'").fetchall()
    assert found == [(b"2",), (b"1",)]
    assert file.stat().st_mode & 0o777 == 0o600
    assert "exists" in (await kvctl("history", "replay", str(file))).err
    [verified] = (await kvctl("history", "verify", "--at", "3", "-w", "json")).documents
    assert verified == replayed
    shown = (await kvctl("history", "verify", "--cluster")).out
    assert "6 changes make the same 3 keys as the store has" in shown
    assert "all 1 members have the same changes" in shown


async def test_setting_the_unread_size_keeps_the_retention_policy(kvctl: Kvctl) -> None:
    await kvctl("history", "retention", "--size", "10GB")
    shown = (await kvctl("history", "retention", "--unread-size", "5GB")).out
    assert "retention: 10 GB\n" in shown
    assert "subscriptions can keep 5.0 GB more" in shown
    assert "--unread-size must be a size" in (await kvctl("history", "retention", "--unread-size", "much")).err


async def test_retention_policy_is_set_shown_and_enforced(kvctl: Kvctl, member: RunningMember) -> None:
    """Reads of pruned revisions are rejected, and the remaining history can still be verified."""
    shown = (await kvctl("history", "retention")).out
    assert "retention: none, everything is kept\nhistory takes " in shown
    assert "begins at revision 1, which is before the first change\n" in shown
    assert (
        "retention: 10 GB and 30 days\n" in (await kvctl("history", "retention", "--size", "10GB", "--age", "30d")).out
    )
    assert "Only compacted revisions" in (await kvctl("history", "retention", "--size", "0")).err
    await member.server.space.prune_history()
    [found] = (await kvctl("history", "retention", "-w", "json")).documents
    assert (found["size"], found["age_seconds"], found["first_revision"]) == (0, 30 * 86_400, 4)
    for refused in (("state", "--at", "3"), ("diff", "--from", "3"), ("log", "--from", "3")):
        outcome = await kvctl("history", *refused)
        assert "the history begins at revision 4, made " in outcome.err
        assert outcome.code
    assert len((await kvctl("history", "log")).out.splitlines()) == 3  # the deletion in revision 4, and two puts
    assert "2 changes make the same 3 keys as the store has" in (await kvctl("history", "verify")).out
    assert "retention: none" in (await kvctl("history", "retention", "--none")).out
    shown = (await kvctl("history", "retention", "--age", "7d", "--prefix", "a=b/=52w", "--prefix", "locks/=1h")).out
    assert 'begin with "a=b/": 364 days\n  keys that begin with "locks/": 1 hour\n' in shown
    for wrong in (
        ("--prefix", "a"),
        ("--prefix", "a=1"),
        ("--size", "much"),
        ("--age", "3"),
        ("--none", "--size", "1GB"),
    ):
        assert (await kvctl("history", "retention", *wrong)).code


async def test_retention_changes_only_what_is_named(kvctl: Kvctl) -> None:
    async def policy_after(*options: str) -> tuple[int | None, int | None, int]:
        [found] = (await kvctl("history", "retention", *options, "-w", "json")).documents
        return found["size"], found["age_seconds"], len(found["prefixes"])

    await policy_after("--size", "1GB", "--prefix", "audit/=52w")
    assert await policy_after("--age", "1h") == (10**9, 3600, 1)
    assert await policy_after("--prefix", "locks/=1h") == (10**9, 3600, 2)
    assert await policy_after("--size", "none", "--remove-prefix", "locks/") == (None, 3600, 1)
    assert await policy_after("--age", "none") == (None, None, 1)
    assert await policy_after("--size", "1GB", "--replace") == (10**9, None, 0)


async def test_pruned_changes_fail_an_export_and_are_mentioned_by_a_log(
    kvctl: Kvctl, member: RunningMember, tmp_path: Path
) -> None:
    await kvctl("history", "retention", "--size", "0")
    await member.server.space.prune_history()
    for command in (("history", "c/a"), ("history", "log", "c/a")):
        outcome = await kvctl(*command)
        assert (outcome.code, outcome.out, "are missing" in outcome.err) == (0, "", True)
    assert (await kvctl("history", "log", "d")).err == (await kvctl("history", "verify")).err == ""

    file = tmp_path / "changes.jsonl"
    for command in (("export", str(file)), ("follow", "--from", "1")):
        outcome = await kvctl("history", *command)
        assert (outcome.code, "--partial" in outcome.err, file.exists()) == (1, True, False)
    assert "exported 3 changes" in (await kvctl("history", "export", str(file), "--partial")).out
    assert "exported 1 changes" in (await kvctl("history", "export", str(file), "d")).out


async def test_log_of_a_key_that_has_left_no_trace_says_where_the_history_begins(
    kvctl: Kvctl, member: RunningMember, tmp_path: Path
) -> None:
    assert (await kvctl("history", "log", "gone")).err == ""
    for command in (("put", "gone", "1"), ("del", "gone"), ("put", "a", "1"), ("put", "a", "2")):
        await kvctl(*command)
    revision = member.server.store.current_revision
    await kvctl("compact", str(revision))
    await kvctl("history", "retention", "--size", "0")
    await member.server.space.prune_history()

    for command in (("gone",), ("log", "gone"), ("export", str(tmp_path / "changes.jsonl"), "gone")):
        outcome = await kvctl("history", *command)
        assert (outcome.code, outcome.err.count(f"begins at revision {revision}")) == (0, 1)
    assert (await kvctl("history", "log", "gone", "--from", str(revision))).err == ""


async def test_retention_keeps_prefixes_and_topics_apart_from_the_policy(kvctl: Kvctl) -> None:
    await kvctl("history", "retention", "--keep", "a/", "--keep-topic", "ledger")
    shown = (await kvctl("history", "retention", "--size", "1GB", "--prefix", "audit/=52w")).out
    assert 'kept: "a/" from revision 1,' in shown
    assert "prunes these keys too" in shown
    [found] = (await kvctl("history", "retention", "--stop-keeping", "a/", "-w", "json")).documents
    assert (found["size"], len(found["kept"])) == (10**9, 1)
    for wrong in (("--keep", ""), ("--stop-keeping", ""), ("--keep-topic", "a*")):
        assert wrong[0] in (await kvctl("history", "retention", *wrong)).err


async def test_verify_finds_the_first_revision_in_which_members_differ(
    kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def digests(_: object, urls: tuple[str, ...], first: int, last: int) -> list[bytes]:
        return [b"a", b"b" if first <= 3 <= last or first <= 5 <= last else b"a"]

    async def targets(*_: object, **__: object) -> tuple[str, ...]:
        return "m1", "m2"

    monkeypatch.setattr(history_replay, "targets", targets)
    monkeypatch.setattr(history_replay, "_digests", digests)
    outcome = await kvctl("history", "verify", "--cluster")
    assert "the members have different changes in revision 3: m1 61, m2 62" in outcome.err
    assert outcome.code == 1


async def test_verify_names_the_corrupt_key(kvctl: Kvctl, member: RunningMember) -> None:
    store = member.server.store
    event = store.engine.get(schema.event_row(5, 1))
    assert event is not None
    batch = store.engine.batch()
    batch.put(schema.event_row(5, 1), event.replace(b"1", b"2"))
    store.write(batch)
    assert '"d" differs' in (await kvctl("history", "verify")).err
    batch = store.engine.batch()
    batch.delete(schema.event_row(2, 0))
    store.write(batch)
    assert (
        '"c/a" in revision 3 does not follow from a key that does not exist' in (await kvctl("history", "verify")).err
    )

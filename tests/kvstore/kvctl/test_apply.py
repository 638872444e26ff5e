"""Tests `kvctl diff` and `apply`, and what `import` and `history restore` share with them, inside the test process."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import typer

from kvstore.client import Client, txn
from kvstore.kvctl.applying import commits
from kvstore.kvctl.applying.edits import Edit, compare
from kvstore.kvctl.copying import KeyRange
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.other_cluster import other_settings
from kvstore.kvctl.settings import resolve
from kvstore.tasks import App
from tests.kvstore.kvctl import in_process
from tests.kvstore.kvctl.in_process import Kvctl

app = in_process.app  # a fixture
kvctl = in_process.kvctl  # a fixture

Write = Callable[[], Awaitable[object]]


@pytest.fixture
async def client(app: App) -> Client:
    await app.client.txn(then=[txn.put(key, "1") for key in ("c/changed", "c/gone", "c/same", "c0", "cx")])
    return app.client


@pytest.fixture
def file(tmp_path: Path) -> str:
    (tmp_path / "c.yaml").write_text("changed: 2\nnew: 2\nsame: 1\n")
    return str(tmp_path / "c.yaml")


async def stored(client: Client, prefix: str = "c/") -> dict[str, str]:
    kvs = (await client.get(prefix, prefix=True)).kvs
    return {kv.key.decode().removeprefix(prefix): kv.value.decode() for kv in kvs}


async def revision(client: Client) -> int:
    return (await client.get("c")).header.revision


def at_the_prompt(monkeypatch: pytest.MonkeyPatch, write: Write) -> None:
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(typer, "confirm", lambda *_, **__: asyncio.run_coroutine_threadsafe(write(), loop).result(30))


def before_transaction(monkeypatch: pytest.MonkeyPatch, number: int, write: Write) -> None:
    loop = asyncio.get_running_loop()
    send = commits.send
    sent = []

    async def sending(*arguments: Any, **options: Any) -> Any:
        sent.append(arguments)
        if len(sent) == number:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(write(), loop))
        return await send(*arguments, **options)

    monkeypatch.setattr(commits, "send", sending)


async def test_apply_writes_what_diff_shows_in_one_revision(client: Client, kvctl: Kvctl, file: str) -> None:
    shown = await kvctl("diff", file, "--prefix=c/")
    assert (shown.code, shown.out) == (4, "- c/changed\t1\n+ c/changed\t2\n- c/gone\t1\n+ c/new\t2\n")
    assert (await kvctl("apply", file, "--prefix=c/")).code == 2
    assert await revision(client) == 2

    assert (await kvctl("apply", file, "--prefix=c/", "--yes"))[:2] == (0, shown.out)
    assert await stored(client, "c") == {"/changed": "2", "/new": "2", "/same": "1", "0": "1", "x": "1"}
    assert (await client.get("c/same")).kvs[0].mod_revision == 2
    assert await kvctl("diff", file, "--prefix=c/") == (0, "", "")
    assert (await kvctl("apply", file, "--prefix=c/", "--yes")).code == 0
    assert await revision(client) == 3

    assert (await kvctl("apply", "--at=2", "--prefix=c/", "--yes")).code == 0
    assert await stored(client) == {"changed": "1", "gone": "1", "same": "1"}


async def test_diff_compares_text_by_lines(client: Client, kvctl: Kvctl) -> None:
    await client.txn(then=[txn.put("a/text", 'one\n"two"\n'), txn.put("b/text", "one\n\x1b[2J")])
    await client.put("b/zeros", bytes(300))
    assert (await kvctl("diff", "--prefix=a/", "--from-prefix=b/")).out.splitlines() == [
        "~ a/text",
        "    @@ -1,2 +1,2 @@",
        "     one",
        '    -"two"',
        "    +\\x1b[2J",
        "    \\ No newline at the end",
        "+ a/zeros\t(300 B of binary data)",
    ]


async def test_apply_refuses_an_empty_or_incomplete_source(client: Client, kvctl: Kvctl, tmp_path: Path) -> None:
    for folder in ("empty", "mounted"):
        (tmp_path / folder).mkdir()
    (tmp_path / "mounted/same").write_text("1")
    (tmp_path / "mounted/link").symlink_to("same")
    (tmp_path / "empty.jsonl").touch()
    (tmp_path / "torn.jsonl").write_text('{"key_utf8": "a"}\n{"key_u')
    (tmp_path / "expired.jsonl").write_text('{"key_utf8": "a", "expires_at": "2020-01-01T00:00:00Z"}\n')
    (tmp_path / "leased.jsonl").write_text('{"key_utf8": "a", "lease": 7}\n')
    (tmp_path / "null.json").write_text("null\n")  # what jq prints for a misspelt field
    files = ("empty", "mounted", "empty.jsonl", "torn.jsonl", "expired.jsonl", "leased.jsonl", "null.json")
    for source in (*(str(tmp_path / name) for name in files), "--from-prefix=typo/", "--at=1"):
        refused = await kvctl("apply", source, "--prefix=c/", "--yes")
        assert (refused.code, "nothing was written" in refused.err) == (1, True), source
    for sources in ((), ("--at=2", "--from-prefix=d/"), ("--from-prefix=c/sub/",)):
        assert (await kvctl("apply", *sources, "--prefix=c/", "--yes")).code == 2
    assert await revision(client) == 2


async def test_source_prefix_without_a_slash_must_be_confirmed(client: Client, kvctl: Kvctl) -> None:
    await client.put("d/same", "1")
    command = ("apply", "--prefix=c/", "--from-prefix=d", "--yes")
    refused = await kvctl(*command)
    assert (refused.code, "--any-prefix" in refused.err, await revision(client)) == (2, True, 3)
    assert (await kvctl(*command, "--any-prefix")).code == 0
    assert await stored(client) == {"/same": "1"}


async def test_a_mounted_config_map_is_refused_with_the_way_to_apply_it(
    client: Client, kvctl: Kvctl, tmp_path: Path
) -> None:
    (mount := tmp_path / "mount").mkdir()
    (mount / "..2027_01_05").mkdir()
    (mount / "..2027_01_05/same").write_text("1")
    (mount / "..data").symlink_to("..2027_01_05")
    (mount / "same").symlink_to("..data/same")
    refused = await kvctl("apply", str(mount), "--prefix=c/", "--yes")
    assert (refused.code, f"name {mount}/..data/ instead" in refused.err) == (1, True)
    assert (await kvctl("apply", f"{mount}/..data/", "--prefix=c/", "--yes")).code == 0
    assert await stored(client) == {"same": "1"}


@pytest.mark.parametrize("command", [("apply", "--yes"), ("import",)])
async def test_gits_own_files_are_no_keys(client: Client, kvctl: Kvctl, tmp_path: Path, command: tuple[str]) -> None:
    for name in (".git/config", "module/.git", ".gitignore", "module/port"):  # a submodule's `.git` is a file
        (tmp_path / "checkout" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "checkout" / name).write_text("1")
    assert (await kvctl(*command, str(tmp_path / "checkout"), "--prefix=new/")).code == 0
    assert await stored(client, "new/") == {".gitignore": "1", "module/port": "1"}


@pytest.mark.parametrize("login", [{"user": "root", "password": "secret"}, {"token_file": Path("token")}])
def test_login_of_a_cluster_with_tls_is_not_sent_to_another_without(login: dict[str, Any]) -> None:
    own = replace(resolve({"endpoints": "https://a.invalid:2379"}, {}), **login)
    for plain in ("b.invalid:2379", "http://b.invalid:2379", "kvstore://b.invalid", "https://b.invalid:1,c.invalid:1"):
        with pytest.raises(Failure, match="without TLS"):
            other_settings(own, "--from-cluster", plain)
    for safe in ("https://b.invalid:2379", "kvstores://b.invalid", "127.0.0.1:2379"):
        assert other_settings(own, "--from-cluster", safe).user == login.get("user", "")
    assert other_settings(own, "--from-cluster", "kvstore://ann:own@b.invalid").password == "own"


async def test_the_printed_way_back_undoes_a_first_apply(client: Client, kvctl: Kvctl, file: str) -> None:
    way_back = (await kvctl("apply", file, "--prefix=new/", "--yes")).err.split("`")[1]
    assert (await kvctl(*way_back.split(), "new/", "--yes")).code == 0
    assert await stored(client, "new/") == {}


async def test_apply_leaves_leased_and_reserved_keys_alone(client: Client, kvctl: Kvctl, tmp_path: Path) -> None:
    lease = (await client.lease_grant(1000)).id
    await client.txn(then=[txn.put("lock", "1", lease=lease), txn.put("held", "1", lease=lease)])
    await client.publish("orders", "a cat")
    await client.append("c/events")
    before = await stored(client, "kvstore/")
    entries = [{"key_utf8": "held"}, {"key_utf8": "c0", "lease": 7}, {"key_utf8": "kvstore/x"}, {"key_utf8": "new"}]
    (file := tmp_path / "all.jsonl").write_text("\n".join(map(json.dumps, entries)))
    for prefix in ("", "c"):
        assert "--any-prefix" in (await kvctl("apply", str(file), "--prefix", prefix, "--yes")).err
    assert (await kvctl("apply", str(file), "--prefix=", "--any-prefix", "--yes")).code == 0
    reserved = {f"kvstore/{key}": value for key, value in before.items()}
    assert await stored(client, "") == {"c0": "1", "held": "1", "lock": "1", "new": "", **reserved}


async def test_a_ttl_is_a_part_of_a_key(client: Client, kvctl: Kvctl) -> None:
    await client.txn(then=[txn.put("a/gains"), txn.put("a/loses", ttl=1000), txn.put("a/same", ttl=1000)])
    await client.txn(then=[txn.put("b/gains", ttl=1000), txn.put("b/loses"), txn.put("b/same", ttl=1000)])
    assert "Changed 2 keys" in (await kvctl("apply", "--prefix=a/", "--from-prefix=b/", "--yes")).err
    assert [await client.ttl(key) for key in ("a/gains", "a/loses")] == pytest.approx([1000, None], abs=100)


async def test_key_that_expires_while_it_is_read_does_not_pass_for_a_permanent_one(client: Client) -> None:
    read = (await client.put("a/brief", "1", ttl=1000)).header.revision
    await client.delete("a/brief")
    puts = [Edit.put(b"a/brief", b"1", deadline=None)]
    [edit] = [one async for one in compare(client, KeyRange.of_prefix(b"a/"), read, puts, with_ttls=True)]
    assert not edit.changes_nothing
    assert edit.before_deadline


@pytest.mark.parametrize("in_parts", [(), ("--in-parts",)])
@pytest.mark.parametrize(("call", "key"), [("put", "c/gone"), ("put", "c/unseen"), ("delete", "c/same")])
async def test_a_write_during_the_prompt_stops_the_apply(
    client: Client,
    kvctl: Kvctl,
    file: str,
    monkeypatch: pytest.MonkeyPatch,
    call: str,
    key: str,
    in_parts: tuple[str, ...],
) -> None:
    at_the_prompt(monkeypatch, lambda: getattr(client, call)(key))
    late = await kvctl("apply", file, "--prefix=c/", *in_parts)
    assert (late.code, "nothing was written: a key has changed" in late.err) == (1, True)
    assert await revision(client) == 3


async def test_a_delete_just_before_the_commit_is_reported(
    client: Client, kvctl: Kvctl, file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before_transaction(monkeypatch, 1, lambda: client.delete("c/same"))
    late = await kvctl("apply", file, "--prefix=c/", "--yes")
    assert (late.code, "somebody else deleted 1 key meanwhile" in late.err) == (1, True)


async def test_parts_put_first_and_spare_a_key_that_is_put_between_them(
    client: Client, kvctl: Kvctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commits, "PART_KEYS", 2)
    (file := tmp_path / "c.env").write_text("a=2\nh=2\nx=2\ny=2\nz=2\n")
    command = ("apply", str(file), "--prefix=c/", "--yes", "--in-parts")
    before_transaction(monkeypatch, 4, lambda: client.put("c/gone", "mine"))
    stopped = await kvctl(*command)
    assert (stopped.code, "only 6 of 8 keys were changed" in stopped.err) == (1, True)
    assert await stored(client) == dict.fromkeys("ahxyz", "2") | {"gone": "mine", "same": "1"}
    types = [change.event.type async for change in client.history("c/", prefix=True, from_revision=3)]
    assert types == ["PUT"] * 6 + ["DELETE"]

    assert (await kvctl(*command)).code == 0
    assert await stored(client) == dict.fromkeys("ahxyz", "2")


async def test_a_change_beyond_one_request_needs_parts(
    client: Client, kvctl: Kvctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := tmp_path / "large").mkdir()
    for name in "abc":
        (folder / name).write_bytes(bytes(700_000))
    at_the_prompt(monkeypatch, lambda: client.put("prompted"))
    refused = await kvctl("apply", str(folder), "--prefix=c/")
    assert (refused.code, "--in-parts" in refused.err, await revision(client)) == (1, True, 2)
    assert (await kvctl("apply", str(folder), "--prefix=c/", "--yes", "--in-parts")).code == 0
    assert list(await stored(client)) == ["a", "b", "c"]


async def test_restore_needs_to_know_whether_a_name_is_a_key_or_a_prefix(client: Client, kvctl: Kvctl) -> None:
    await client.txn(then=[txn.put("timeout", "1"), txn.put("timeout_ms", "1")])
    await client.txn(then=[txn.put("timeout", "2"), txn.put("timeout_ms", "2")])
    command = ("history", "restore", "timeout", "--at=3")
    refused = await kvctl(*command, "--yes")
    assert (refused.code, '"timeout_ms"; add --prefix, or --exact' in refused.err) == (2, True)
    assert (await kvctl(*command, "--exact", "--dry-run"))[:2] == (0, "- timeout\t2\n+ timeout\t1\n")
    assert await revision(client) == 4
    await kvctl(*command, "--exact", "--yes")
    assert await stored(client, "timeout") == {"": "1", "_ms": "2"}
    await kvctl(*command, "--prefix", "--yes")
    assert await stored(client, "timeout") == {"": "1", "_ms": "1"}


async def test_import_skips_equal_and_leased_keys_and_names_the_others(
    client: Client, kvctl: Kvctl, file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commits, "PART_KEYS", 1)
    await client.txn(then=[txn.put("c/a"), txn.put("c/z")])
    await client.put("c/new", "held", lease=(await client.lease_grant(1000)).id)
    done = await kvctl("import", file, "--prefix=c/", "-w", "json")
    assert done.documents == [{"acknowledged": 2, "unchanged": 1, "not_in_source": 3, "left_out": {}}]
    assert done.err.endswith('"c/a", "c/gone", "c/z"\n')
    assert await stored(client) == {"a": "", "changed": "2", "gone": "1", "new": "held", "same": "1", "z": ""}
    assert (await client.get("c/same")).kvs[0].version == 1


async def test_import_does_not_take_a_leased_key_for_stored(client: Client, kvctl: Kvctl, file: str) -> None:
    lease = (await client.lease_grant(1000)).id
    await client.put("c/same", "1", lease=lease)
    done = await kvctl("import", file, "--prefix=c/", "-w", "json")
    assert (done.documents[0]["acknowledged"], '"c/same"' in done.err) == (2, True)
    await kvctl("import", file, "--prefix=c/", "--leased=keep")
    await client.lease_revoke(lease)
    assert (await client.get("c/same")).value == b"1"


@pytest.mark.parametrize(("permission", "keys"), [("write", "c/"), ("readwrite", "c/n")])
async def test_import_needs_no_permission_to_read_its_prefix(
    client: Client, kvctl: Kvctl, tmp_path: Path, permission: Any, keys: str
) -> None:
    for name in ("root", "ann"):
        await client.auth.user_add(name, "pw")
        await client.auth.role_add(name)
        await client.auth.user_grant_role(name, name)
    await client.auth.role_grant_permission("ann", permission, keys, prefix=True)
    await client.auth.enable()
    (file := tmp_path / "c.env").write_text("new=2\n")
    done = await kvctl("--user=ann:pw", "import", str(file), "--prefix=c/")
    assert (done.code, "may not read" in done.err) == (0, True)
    assert (await kvctl("--user=root:pw", "get", "c/new", "--raw")).out == "2"


async def test_options_for_a_file_are_refused_for_a_directory(kvctl: Kvctl, tmp_path: Path) -> None:
    (folder := tmp_path / "empty").mkdir()
    options = ("--format=yaml", "--encoding=cp1250", "--separator=.", "--document=1", "--key-column=a", "--base64")
    for option in (*options, "--value-column=b"):
        refused = await kvctl("import", str(folder), "--prefix=c/", option)
        assert (refused.code, f"{option.partition('=')[0]} does not apply to a directory" in refused.err) == (1, True)

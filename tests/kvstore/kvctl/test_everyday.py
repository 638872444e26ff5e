"""Tests `kvctl ls`, `du` and `edit`, conditional puts, `get --raw`, and `watch` with a command."""

import base64
import shlex
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import typer
from structlog.testing import capture_logs

from kvstore.client import Client, txn
from kvstore.client.errors import InvalidRequest
from kvstore.client.types import FolderSize, GetResult
from kvstore.errors import unimplemented
from kvstore.store.services import keys as keys_service
from kvstore.store.state.mvcc.reads import sizes
from kvstore.tasks import App
from tests.kvstore.kvctl.in_process import Kvctl, app, kvctl

__all__ = ["app", "kvctl"]


@pytest.fixture(autouse=True)
def _without_log() -> Iterator[None]:
    """The member would log to the stdout that kvctl prints to."""
    with capture_logs():
        yield


@pytest.fixture
def drafts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "drafts"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return folder


def use_editor(monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    """The script gets the file as $1."""
    monkeypatch.setenv("EDITOR", shlex.join(["sh", "-c", script, "editor"]))


async def test_ls_lists_one_level(app: App, kvctl: Kvctl) -> None:
    keys = ["a", "a/", "a//x", "a/b", "a/b/c", "a/b/d/e", "a/b0", "a/line\nbreak", "ab/c", "x:y:z"]
    await app.client.txn(then=[txn.put(key) for key in keys])
    assert (await kvctl("ls")).out.split() == ["a", "a/", "ab/", "x:y:z"]
    assert (await kvctl("ls", "a/")).out.split() == ["a/", "a//", "a/b", "a/b/", "a/b0", "a/line\\nbreak"]
    assert (await kvctl("ls", "a/b/", "-w", "json")).documents == [
        {"key": base64.b64encode(b"a/b/c").decode()},
        {"prefix": base64.b64encode(b"a/b/d/").decode()},
    ]
    assert await kvctl("ls", "missing/") == (0, "", "")


async def test_ls_skips_the_keys_of_each_folder(app: App, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    folders = [f"t/{name}/" for name in "abc"]
    files = [f"t/b{number:03}" for number in range(50)]
    for folder in folders:
        await app.client.txn(then=[txn.txn(then=[txn.put(f"{folder}{a}/{b}", "v") for b in range(50)]) for a in "xyz"])
        await app.client.txn(then=[txn.txn(then=[txn.put(f"{folder}{a}/{b}", "v") for b in range(50)]) for a in "uvw"])
    await app.client.txn(then=[txn.put(key, "v") for key in files])
    received = []
    get = Client.get

    async def recording_get(*arguments: Any, **options: Any) -> GetResult:
        result = await get(*arguments, **options)
        received.extend(result.kvs)
        return result

    monkeypatch.setattr(Client, "get", recording_get)
    assert (await kvctl("ls", "t/")).out.split() == sorted(folders + files)
    assert len(received) < 4 * len(folders + files)
    assert not any(kv.value for kv in received)


async def test_du_prints_the_largest_folders_and_keys(app: App, kvctl: Kvctl) -> None:
    values = {"a/x/1": 10, "a/x/2": 20, "a/y": 5000, "b": 100, "c/1": 0}
    await app.client.txn(then=[txn.put(key, bytes(length)) for key, length in values.items()])
    assert (await kvctl("du")).out == "5043\t3\ta/\n101\t1\tb\n3\t1\tc/\n"
    assert (await kvctl("du", "a/")).out == "5003\t1\ta/y\n40\t2\ta/x/\n"
    assert (await kvctl("du", "--depth=2", "--limit=1", "-w", "json")).documents == [
        {"name": base64.b64encode(b"a/y").decode(), "keys": 1, "size": 5003}
    ]
    total = (await kvctl("du", "--limit=1", "-w", "table")).out.splitlines()[-2]
    assert [cell.strip() for cell in total.split("|")[2:4]] == ["5", "(total)"]
    assert await kvctl("du", "missing/") == (0, "", "")


@pytest.mark.parametrize("limit", ["PAGE_KEYS", "PAGE_BYTES", "PAGE_NAME_BYTES"])
async def test_sizes_are_added_up_across_bounded_pages(app: App, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    await app.client.txn(then=[txn.put(f"{folder}/{number}", "v") for folder in "ab" for number in range(5)])
    keys_by_page = []

    async def recording_page(*arguments: Any) -> Any:
        page = await sizes.sizes_page(*arguments)
        keys_by_page.append(sum(folder.keys for folder in page.sizes))
        return page

    monkeypatch.setattr(keys_service, "sizes_page", recording_page)
    monkeypatch.setattr(sizes, "_STEP_KEYS", 3)
    monkeypatch.setattr(sizes, limit, 1)
    assert [folder async for folder in app.client.sizes()] == [FolderSize(b"a/", 5, 20), FolderSize(b"b/", 5, 20)]
    assert keys_by_page == [3, 3, 3, 1]


async def test_sizes_refuse_an_excessive_depth(app: App) -> None:
    with pytest.raises(InvalidRequest, match="must be at most 256"):
        await anext(app.client.sizes(depth=257))


async def test_du_names_the_cause_if_the_member_lacks_the_call(kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys_service, "sizes_page", AsyncMock(side_effect=unimplemented("/kvstore.v1.Keys/Sizes")))
    outcome = await kvctl("du")
    assert (outcome.code, "this member cannot add up sizes" in outcome.err) == (1, True)


async def test_put_writes_only_if_its_conditions_hold(app: App, kvctl: Kvctl) -> None:
    missing = await kvctl("put", "k", "v", "--if-value=")
    assert (missing.code, "does not exist; nothing was written" in missing.err) == (1, True)
    [created] = (await kvctl("put", "k", "one", "--if-absent", "-w", "json")).documents
    revision = created["header"]["revision"]
    assert created["header"]["cluster_id"]

    for conditions in (["--if-absent"], ["--if-value=two"], ["--if-mod-revision=0", "--if-value=one"]):
        refused = await kvctl("put", "k", "lost", *conditions)
        assert (refused.code, refused.out) == (1, "")
        assert f"last modified at revision {revision}" in refused.err

    swap = ("put", "k", "two", "--if-value=one", f"--if-mod-revision={revision}", "--ttl=1h", "--idempotency-key=i")
    for _ in range(2):
        assert (await kvctl(*swap, "--prev-kv")).out == "OK\nk\none\n"
    assert (await app.client.get("k")).value == b"two"
    assert await app.client.ttl("k")


async def test_get_raw_prints_exactly_the_value_of_one_key(app: App, kvctl: Kvctl) -> None:
    await app.client.txn(then=[txn.put("k", "a\0b\tc"), txn.put("empty")])
    assert await kvctl("get", "k", "--raw") == (0, "a\0b\tc", "")
    assert await kvctl("get", "empty", "--raw") == (0, "", "")
    assert await kvctl("get", "missing", "--raw") == (1, "", 'Error: "missing" does not exist\n')
    for option in ("--prefix", "--keys-only", "--count-only", "--write-out=json"):
        assert (await kvctl("get", "k", "--raw", option)).code == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "typed", "after"),
    [(b"green", "blue\\n", b"blue"), (b"a\n", "b\\n", b"b\n"), (b"a", "b\\r\\n", b"b"), (None, "new\\n", b"new")],
)
async def test_edit_keeps_the_final_line_break_as_it_was(
    app: App, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch, drafts: Path, before: bytes, typed: str, after: bytes
) -> None:
    if before is not None:
        await app.client.put("../app.yaml", before)
    use_editor(monkeypatch, f'case "$1" in *.yaml) printf "{typed}" > "$1";; esac')
    assert (await kvctl("edit", "../app.yaml")).out == "OK\n"
    assert (await app.client.get("../app.yaml")).value == after
    assert not list(drafts.iterdir())


@pytest.mark.slow
async def test_edit_keeps_leases_and_ttls(app: App, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    lease = await app.client.lease_grant(600)
    await app.client.txn(then=[txn.put("leased", "a", lease=lease.id), txn.put("expiring", "a", ttl=600)])
    use_editor(monkeypatch, 'echo b >> "$1"')
    for key in ("leased", "expiring"):
        assert (await kvctl("edit", key)).code == 0
        assert (await app.client.get(key)).value == b"ab"
    assert (await app.client.get("leased")).kvs[0].lease == lease.id
    assert await app.client.ttl("expiring")


@pytest.mark.slow
@pytest.mark.parametrize(("script", "code"), [("true", 0), ('echo >> "$1"', 0), ("exit 3", 1), ('rm "$1"', 1)])
async def test_edit_without_a_change_writes_nothing(
    app: App, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch, drafts: Path, script: str, code: int
) -> None:
    await app.client.put("k", "v")
    use_editor(monkeypatch, script)
    assert (await kvctl("edit", "k")).code == code
    assert (await app.client.get("k")).kvs[0].version == 1
    assert not list(drafts.iterdir())


@pytest.mark.slow
async def test_edit_keeps_the_text_if_the_key_has_changed(
    app: App, kvctl: Kvctl, monkeypatch: pytest.MonkeyPatch, drafts: Path
) -> None:
    await app.client.put("k", "v")
    use_editor(monkeypatch, f'echo mine > "$1"; {sys.executable} -m kvstore.kvctl.main put k theirs')
    outcome = await kvctl("edit", "k")
    [draft] = drafts.glob("*/*")
    assert (outcome.code, draft.read_text(), draft.parent.stat().st_mode & 0o777) == (1, "mine\n", 0o700)
    assert f"Your text is in {draft}" in outcome.err
    assert (await app.client.get("k")).value == b"theirs"


@pytest.mark.slow
@pytest.mark.parametrize("selection", [["--", "-k"], ["--prefix", "--", "-"], ["+", "a"]])
async def test_watch_runs_the_command_after_each_change(app: App, kvctl: Kvctl, selection: list[str]) -> None:
    await app.client.put("-k", 'say "hi"')
    await app.client.put("other", "v")
    await app.client.put("-k", "x" * 200_000)
    await app.client.delete("-k")
    script = (
        'echo "$1" $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY ${ETCD_WATCH_VALUE-unset}; [ $ETCD_WATCH_REVISION -gt 1 ]'
    )
    script += ' && [ "$ETCD_WATCH_VALUE" != \'""\' ]'
    outcome = await kvctl("watch", "--rev=1", *selection, "--", "sh", "-c", script, "sh", "--ran")
    runs = [line for line in outcome.out.splitlines() if line.startswith("--ran")]
    assert runs == ['--ran "PUT" "-k" "say \\"hi\\""', '--ran "PUT" "-k" unset', '--ran "DELETE" "-k" ""']
    assert "other" not in outcome.out
    assert (outcome.code, "sh exited with 1" in outcome.err) == (1, True)


async def test_watch_refuses_what_is_no_command(kvctl: Kvctl) -> None:
    outcome = await kvctl("watch", "a", "--", "no-such-program")
    assert (outcome.code, "no such command" in outcome.err) == (2, True)
    with pytest.raises(typer.TyperException, match="write -- before a command"):
        await kvctl("watch", "a", "b", "true")

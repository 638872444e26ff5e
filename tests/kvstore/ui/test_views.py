"""The web UI of a real member, in a real browser."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kvstore import embedded
from kvstore.client import SyncClient, txn
from kvstore.operations.recovery import progress
from kvstore.rpc.server.waiting.room import Source, WaitingRoom
from kvstore.tasks.function import make_task
from tests.kvstore.ui.support import MARKUP, OVERRIDE, column, command, go, post, texts
from tests.support.browser import PROGRAM, Browser
from tests.support.cluster import Member
from tests.support.programs import kvctl
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="Chromium is not installed")]

Run = Callable[[str], str]
BINARY = b"bin/\x00\xff\\"
MANY = 2500


@pytest.fixture(scope="module")
def client(member: Member) -> Iterator[SyncClient]:
    with SyncClient(member.target) as client:
        for name in (f"{MARKUP}/<b>", f"names/{OVERRIDE}", "config/color"):
            client.put(name, "<script>document.title = 'owned'</script>")
        client.put(BINARY, bytes(range(256)))
        yield client


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    """Yield a function that runs a command from the footer in bash and returns its output."""
    with kvctl() as folder:
        environment = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"}

        def run(text: str) -> str:
            done = subprocess.run(["bash", "-c", text], capture_output=True, check=False, env=environment)
            assert done.returncode == 0, done.stderr
            return done.stdout.decode(errors="backslashreplace")

        yield run


def all_commands(browser: Browser) -> str:
    browser.click("footer .fold")
    browser.wait("!document.querySelector('footer .collapsed')")
    found = "\n".join(texts(browser, "footer pre"))
    browser.click("footer .fold")
    return found


def is_in_sight(browser: Browser, selector: str) -> bool:
    """True if the whole element is inside the window and above the footer."""
    box, footer = (f"document.querySelector({one!r}).getBoundingClientRect()" for one in (selector, "footer"))
    return bool(browser.run(f"{box}.top >= 0 && {box}.bottom <= Math.min({footer}.top, innerHeight)"))


def test_markup_and_control_characters_in_keys_and_values_are_shown_as_text(browser: Browser) -> None:
    browser.click("header a", "Keys")
    browser.click(".rows a", f"{MARKUP}/")
    browser.click(".rows a", "<b>")
    browser.wait_text("<script>document.title = 'owned'</script>", ".value")
    assert browser.run("document.title") == "kvstore"
    go(browser, "#/keys?in=names/")
    browser.wait_text("a\\u202ecba", ".rows")
    go(browser, "#/keys?in=bin/&key=bin/%00%ff%5c")
    browser.wait_text("\\x00\\x01", ".value")
    assert browser.text("h2 span") == "bin/\\x00\\xff\\"


def test_folders_are_counted_and_searched(browser: Browser, client: SyncClient) -> None:
    for first in range(0, MANY, 100):
        client.txn([], [txn.put(f"many/{number % 3}/{number}", "") for number in range(first, first + 100)])
    go(browser, "#/keys?in=many/")
    browser.wait(
        "document.querySelectorAll('.rows a').length === 3 && document.querySelectorAll('.rows small').length === 3"
    )
    assert browser.text(".rows").split() == ["0/", "834", "1/", "833", "2/", "833"]
    browser.fill("[type=search]", "77")
    browser.press("Enter", 13)
    browser.wait_text("found in 2,500 keys")
    assert browser.run("document.querySelectorAll('.rows a').length") == sum("77" in str(one) for one in range(MANY))


def test_small_folders_are_counted_with_few_requests(browser: Browser, client: SyncClient) -> None:
    for folder in range(120):
        client.txn(then=[txn.put(f"small/{folder:03}/{number}", "") for number in range(folder % 60 + 1)])
    go(browser, "#/keys?in=small/")
    browser.wait(
        "document.querySelectorAll('.rows a').length === 100 && document.querySelectorAll('.rows small').length === 100"
    )
    assert len([url for url in browser.requests if url.endswith("/v3/kv/range")]) < 10
    browser.click("main button", "Show more")
    browser.wait("document.querySelectorAll('.rows small').length === 120")
    shown = browser.text(".rows").split()
    assert shown == [text for folder in range(120) for text in (f"{folder:03}/", str(folder % 60 + 1))]


def test_a_save_does_not_overwrite_a_concurrent_change(browser: Browser, client: SyncClient) -> None:
    client.put("config/color", "green")
    go(browser, "#/keys?in=config/&key=config/color")
    browser.wait_text("green", ".value")
    browser.click("button", "Edit")
    browser.fill("textarea", "it's\nred")
    client.put("config/color", "blue")
    browser.click("button", "Save")
    browser.wait_text("The key was modified while you were editing")
    assert texts(browser, ".problem .removed") == ["blue"]
    assert client.get("config/color").value == b"blue"
    browser.click("button", "Overwrite")
    browser.wait_text("it's\nred", ".value")
    assert client.get("config/color").value == b"it's\nred"


def test_binary_keys_and_values_can_be_written(browser: Browser, client: SyncClient) -> None:
    browser.click("header a", "Keys")
    browser.click("button", "New key")
    browser.click(".check input")
    browser.fill("[name=key]", r"new/\x00\xfe")
    browser.fill("textarea", r"\q")
    browser.click("button", "Save")
    browser.wait_text(r"\q is not a valid escape", ".problem")
    browser.fill("textarea", r"\\ \xff ä")
    browser.click("button", "Save")
    browser.wait_text(r"\ \xff ä", ".value")
    assert client.get(b"new/\x00\xfe").value == b"\\ \xff \xc3\xa4"
    browser.click("button", "Edit")
    browser.wait("document.querySelector('[type=file]') !== null")
    browser.run(
        """{
            const files = new DataTransfer();
            files.items.add(new File([new Uint8Array([0, 10, 13, 255])], "logo"));
            document.querySelector("[type=file]").files = files.files;
            document.querySelector("[type=file]").dispatchEvent(new Event("change"));
        }"""
    )
    browser.wait("document.querySelector('textarea').disabled")
    browser.click("button", "Save")
    browser.wait_text(r"\x00", ".value")
    assert client.get(b"new/\x00\xfe").value == b"\0\n\r\xff"
    browser.click("button", "Delete")
    browser.click("button", "Delete this key")
    browser.wait_text("This key does not exist")
    assert client.get(b"new/\x00\xfe").count == 0


@pytest.mark.parametrize("key", [f"-it's $HOME \\ {OVERRIDE}", BINARY])
def test_footer_command_does_the_same_as_the_ui_action(
    browser: Browser, client: SyncClient, run: Run, key: str | bytes
) -> None:
    client.put(key, "old")
    encoded = key if isinstance(key, bytes) else key.encode()
    go(browser, "#/keys?key=" + "".join(f"%{byte:02x}" for byte in encoded))
    browser.wait_text("old", ".value")
    assert "old" in run(command(browser))
    browser.click("button", "Edit")
    browser.fill("textarea", '-new "\\n" $HOME\n')
    browser.click("button", "Save")
    browser.wait_text("-new", ".value")
    written = command(browser)
    client.put(key, "old")
    [kv] = client.get(key).kvs
    revision = written.partition(' = "')[2].partition('"')[0]
    assert "SUCCESS" in run(written.replace(f'"{revision}"', f'"{kv.mod_revision}"'))
    assert client.get(key).value == b'-new "\\n" $HOME\n'
    client.delete(key)


def test_keys_can_be_browsed_at_past_revisions(browser: Browser, client: SyncClient, run: Run) -> None:
    client.put("past/door", "green")
    second = client.put("past/door", "red").header.revision
    client.put("past/lamp", "on")
    go(browser, "#/keys?in=past/&key=past/door")
    browser.wait_text("red", ".value")
    browser.click("button", "◀")  # go back to before past/lamp was put
    browser.wait_text(f"revision {second}", "output")
    browser.wait("document.querySelectorAll('.rows a').length === 1")
    browser.click("button", "◀")
    browser.wait_text("green", ".value")
    assert "--at" in command(browser)
    assert run(command(browser)).split() == ["past/door", "green"]
    browser.click("button", "Now")
    browser.wait_text("red", ".value")
    browser.run("document.querySelector('[type=range]').value = 0")  # move the slider to one hour ago
    browser.run("document.querySelector('[type=range]').dispatchEvent(new Event('input'))")
    browser.wait_text("did not exist at that time", "main")


def test_changes_view_shows_past_changes_live_changes_and_diffs(browser: Browser, client: SyncClient, run: Run) -> None:
    first = client.put("news/a", "1").header.revision
    client.put("news/a", "2")
    client.delete("news/a")
    go(browser, "#/changes?in=news/")
    browser.wait_text("Live")
    browser.wait_text("Changes of a TTL alone appear only after a reload")
    assert column(browser, "Value") == ["deleted", "2", "1"]
    client.put("news/live", "<b>")
    browser.wait_text("<b>", "tbody")
    go(browser, f"#/changes?in=news/&from={first}&show=diff")
    browser.wait_text("created", "main")
    browser.wait_text("TTLs are not compared")
    assert texts(browser, ".difference h2 > *") == ["news/a", "deleted", "news/live", "created"]
    assert (texts(browser, ".line.removed"), texts(browser, ".line.added")) == (["1"], ["<b>"])
    assert "-news/a" in "".join(run(command(browser)).split())


def test_the_old_value_cannot_be_edited_after_a_save(browser: Browser, client: SyncClient) -> None:
    client.put("twice", "old")
    go(browser, "#/keys?key=twice")
    browser.click("button", "Edit")
    browser.fill("[name=value]", "new")
    browser.run("""{
        const send = fetch, released = new Promise(release => window.release = release);
        window.fetch = async (url, options) => (url.endsWith("kv/range") && await released, send(url, options));
    }""")
    browser.click("button", "Save")
    browser.wait("document.querySelector('.editor') === null")
    assert "Edit" not in browser.text(".panel")
    browser.run("release()")
    browser.wait_text("new", ".value")


def test_lease_can_be_attached_to_and_detached_from_a_key(browser: Browser, client: SyncClient) -> None:
    browser.click("header a", "Leases")
    browser.fill("[name=ttl]", "600")
    browser.click("button", "Grant lease")
    browser.wait_text("10 min", "tbody")
    [lease] = client.leases().ids
    go(browser, "#/keys?in=config/&key=config/color")
    browser.click("button", "Edit")
    browser.fill("[name=lease]", "a lease")
    browser.click("button", "Save")
    browser.wait_text("up to 16 hexadecimal digits", ".problem")
    for typed, expected in ((f"{lease:x}", lease), ("", 0)):
        browser.fill("[name=lease]", typed)
        browser.click("button", "Save")
        browser.wait("document.querySelector('[name=lease]') === null")
        assert client.get("config/color").kvs[0].lease == expected
        browser.click("button", "Edit")
    client.lease_revoke(lease)


def test_lease_can_be_revoked_and_task_can_be_cancelled(browser: Browser, client: SyncClient, member: Member) -> None:
    lease = post(member, "lease/grant", TTL=600)["ID"]
    post(member, "kv/put", key="bGVhc2Vk", lease=lease)  # the key is "leased" in base64
    browser.click("header a", "Leases")
    browser.wait_text("leased", "tbody")
    browser.click("button", "Revoke")
    browser.click("button", "Revoke and delete 1 key")
    browser.wait_text("0 leases")
    assert client.get("leased").count == 0
    post(member, "tasks/submit", tasks=[{"queue": "post", "name": "greet<b>", "payload": "WyJ5b3UiXQ=="}])
    browser.click("header a", "Tasks")
    browser.click("button", "Pause")
    browser.wait_text("Resume", "tbody")
    browser.click("td a", "greet<b>")
    browser.wait_text('[\n  "you"\n]', ".value")
    browser.click("button", "Cancel task")
    browser.click("button", "Cancel this task")
    browser.wait_text("cancelled", ".state")


def test_topics_view_lists_groups_and_retries_a_dead_letter(browser: Browser, client: SyncClient, run: Run) -> None:
    client.publish("orders", "a <b>cat</b>", key="ann", id="order 7", headers={"from": "shop"})
    with client.consume("mail", topic="orders") as messages:
        messages.failed(next(iter(messages)), "no such address", final=True)
    client.publish("orders", "a dog", key="bob")
    browser.click("header a", "Topics")
    browser.wait_text("mail")
    tables = [text.split() for text in browser.run("[...document.querySelectorAll('tbody')].map(one => one.innerText)")]
    assert tables == [["orders", "2"], ["mail", "no", "consumers", "orders", *"10010", "Pause"]]
    assert "mail" in run(command(browser))
    browser.click("button", "Pause")
    browser.wait_text("Resume")
    browser.click("td[data-label='Dead letters'] a")
    browser.wait_text("no such address")
    assert browser.text(".panel > .value") == "a <b>cat</b>"
    assert texts(browser, ".headers :is(dt, dd)") == ["from", "shop"]
    assert "no such address" in run(command(browser))
    browser.click(".panel button", "Retry")
    browser.wait_text("No dead letters")
    browser.click("a.button", "Back")
    browser.wait("document.querySelector('td[data-label^=Waiting]').innerText === '2'")
    browser.click("td a", "orders")
    browser.wait_text("no consumers", "main")
    client.publish("orders", "a bird", key="ann")
    browser.wait_text("a bird", "main")
    assert texts(browser, "td .text") == ["a bird", "a dog", "a <b>cat</b>"]
    assert column(browser, "Key") == ["ann", "bob", "ann"]


def test_rejected_save_shows_an_error_and_adds_no_footer_command(browser: Browser, client: SyncClient) -> None:
    client.put("refused", "first")
    go(browser, "#/keys?key=refused")
    browser.click("button", "Edit")
    browser.fill("textarea", "mine")
    browser.fill("[name=lease]", "abc")
    browser.click("button", "Save")
    browser.wait_text("Not saved. etcdserver: requested lease not found")
    assert is_in_sight(browser, ".problem")
    browser.complaints.clear()  # Chromium logs each error response
    client.put("refused", "theirs\n" * 100)
    browser.fill("[name=lease]", "")
    browser.click("button", "Save")
    browser.wait_text("Not saved. The key was modified")
    assert is_in_sight(browser, ".problem")
    assert is_in_sight(browser, ".editor .buttons")
    assert "put" not in all_commands(browser)
    browser.click("button", "Overwrite")
    browser.wait_text("mine", ".value")
    assert 'put --keep-ttl --ignore-lease "refused" "mine"' in command(browser)


def test_prefix_quota_can_be_set_and_removed(browser: Browser, client: SyncClient) -> None:
    client.put("limited/<b>", "v")
    browser.click("header a", "Quotas")
    browser.wait_text("No prefix has a quota")
    browser.fill("[aria-label=Prefix]", "limited/<b>")
    browser.fill("[name=keys]", "1")
    browser.click("button", "Set quota")
    browser.wait_text("1 of 1", "tbody")
    assert "limited/<b>" in browser.text("tbody")
    assert command(browser).endswith("quota set --prefix 'limited/<b>' --max-keys 1")
    browser.click("button", "Remove")
    browser.click("button", "Remove this quota")
    browser.wait_text("No prefix has a quota")
    assert not client.quotas().prefixes


def test_rejected_action_adds_no_footer_command(browser: Browser) -> None:
    browser.click("header a", "Leases")
    browser.fill("[name=ttl]", "9000000001")
    # Remove the form's own check, so that the member rejects the TTL.
    browser.run("document.querySelector('[name=ttl]').removeAttribute('max')")
    browser.click("button", "Grant lease")
    browser.wait_text("too large lease TTL", ".problem")
    assert "grant" not in all_commands(browser)
    browser.click("button", "Dismiss")
    browser.wait("!document.querySelector('.problem')")
    browser.complaints.clear()  # Chromium logs each error response


@pytest.mark.parametrize("width", [1280, 760])
def test_table_headings_stay_on_one_line(browser: Browser, client: SyncClient, width: int) -> None:
    client.put(f"wide/{'k' * 300}", "v" * 300)
    browser.look(width=width, height=720)
    go(browser, "#/changes?in=wide/")
    browser.wait_text("vvv", "tbody")
    lines = browser.run(
        """[...document.querySelectorAll("th")].filter(one => one.innerText).map(one => {
            const range = new Range();
            range.selectNodeContents(one);
            return new Set([...range.getClientRects()].map(box => box.top)).size;
        })"""
    )
    assert lines == [1] * 5
    assert browser.run("document.documentElement.scrollWidth") <= width


def test_both_sliders_have_a_label_and_a_time_field(browser: Browser, client: SyncClient) -> None:
    times = []
    for value in "abc":
        client.put("timed", value)
        times.append((datetime.now(UTC) + timedelta(milliseconds=5)).isoformat())  # the page drops microseconds
        wait_for(lambda: datetime.now(UTC) - datetime.fromisoformat(times[-1]) > timedelta(milliseconds=5), "a gap")
    go(browser, "#/changes?key=timed")
    browser.wait_text("Live")
    labelled = "[...document.querySelectorAll('.timeline label')].map(one => [one.innerText, one.control.id])"
    assert browser.run(labelled) == [["From", "time-from"], ["To", "time-to"]]
    for field, typed, rows in (("#time-from", times[0], 2), ("#time-to", times[1], 1)):
        browser.fill(field, typed)
        browser.press("Enter", 13)
        browser.wait(f"document.querySelectorAll('tbody tr').length === {rows}")
    assert column(browser, "Value") == ["b"]
    local = datetime.fromisoformat(times[1]).astimezone()
    assert browser.run("document.querySelector('#time-to').value") == f"{local:%Y-%m-%d %H:%M:%S}"
    browser.fill("#time-to", "2026-02-30 10:00")
    browser.press("Enter", 13)
    browser.wait_text("Invalid time", ".problem")


def test_a_diff_marks_what_changed(browser: Browser, client: SyncClient) -> None:
    document = {f"field{number}": number for number in range(20)}
    first = client.put("marked", json.dumps(document)).header.revision
    client.put("marked", json.dumps({**document, "field1": 77, "field18": MARKUP}))
    go(browser, f"#/changes?key=marked&from={first}&show=diff")
    browser.wait_text("modified", "main")
    assert texts(browser, ".line.removed") == ['"field1": 1,', '"field18": 18,']
    assert (texts(browser, "del"), texts(browser, "ins")) == (["1", "18"], ["77", f'"{MARKUP}"'])
    assert texts(browser, ".gap") == ["10 unchanged lines"]


def test_a_restore_is_a_compare_and_swap(browser: Browser, client: SyncClient) -> None:
    old = b'{"a":1}\xff'
    first = client.put("restored", old).header.revision
    client.put("restored", "new")
    go(browser, f"#/changes?key=restored&from={first}&show=diff")
    browser.click("button", "Restore old value")
    client.put("restored", "concurrent")
    browser.click("button", "Confirm restore")
    browser.wait_text("Not restored")
    assert texts(browser, ".problem .removed") == ["concurrent"]
    assert client.get("restored").value == b"concurrent"
    assert "put" not in all_commands(browser)
    browser.click("button", "Restore old value")
    browser.click("button", "Confirm restore")
    browser.wait_text("Restored", "[role=status]")
    assert client.get("restored").value == old
    assert 'mod("restored")' in command(browser)


def test_a_deletion_and_a_creation_can_be_undone(browser: Browser, client: SyncClient) -> None:
    first = client.put("undone/deleted", "old").header.revision
    client.txn(then=[txn.delete("undone/deleted"), txn.put("undone/created", "new")])
    go(browser, f"#/changes?in=undone/&from={first}&show=diff")
    for label in ("Restore old value", "Confirm restore", "Undo creation", "Delete this key"):
        browser.click("button", label)
    browser.wait("document.querySelectorAll('[role=status]').length === 2")
    assert [(kv.key, kv.value) for kv in client.get("undone/", prefix=True).kvs] == [(b"undone/deleted", b"old")]


def test_json_is_pretty_printed_without_changing_the_stored_value(browser: Browser, client: SyncClient) -> None:
    stored = r'{"id":12345678901234567890123,"2":[1.10,1e400,{ }],"1":"ä\u00e4, \"{:"}'
    formatted = (
        '{\n  "id": 12345678901234567890123,\n  "2": [\n    1.10,\n    1e400,\n    {}\n  ],\n'
        '  "1": "ä\\u00e4, \\"{:"\n}'
    )
    client.put("json", stored)
    go(browser, "#/keys?key=json")
    browser.wait_text(formatted, ".value")
    browser.click("[name=raw]")
    browser.wait_text(stored, ".value")
    browser.click("[name=raw]")
    for labels, expected in ((["Edit", "Save"], stored), (["Edit", "Format JSON", "Save"], formatted)):
        for label in labels:
            browser.click("button", label)
        browser.wait("!document.querySelector('.editor')")
        written = client.get("json").kvs[0]
        assert written.value == expected.encode()
        browser.wait_text(f"revision {written.mod_revision}", ".facts")


def test_message_headers_are_shown_as_headers(browser: Browser, client: SyncClient) -> None:
    client.publish("headed", "body", key="k", headers={"trace": "ä1", "<b>": MARKUP})
    for fragment, body in (
        ("changes?in=kvstore/topics/headed/", ".text"),
        ("keys?key=kvstore/topics/headed/k", ".value"),
    ):
        go(browser, f"#/{fragment}")
        browser.wait_text("body", body)
        assert texts(browser, ".headers :is(dt, dd)") == ["trace", "ä1", "<b>", MARKUP]
        assert "\\x00" not in browser.text("main")
    client.put("unheaded", b'\0{"a":"b"}\nbody')  # outside a topic, this is just a value
    go(browser, "#/keys?key=unheaded")
    browser.wait_text('\\x00{"a":"b"}', ".value")


def test_internal_keys_are_hidden_by_default(browser: Browser, client: SyncClient) -> None:
    first = client.put("a/before", "").header.revision
    # These keys sort before and after kvstore/
    keys = [f"{folder}/{number:02}" for number in range(60) for folder in ("a", "z")]
    client.txn(then=[txn.put(key, "") for key in keys])
    client.txn(then=[txn.put(f"kvstore/flood/{number}", "") for number in range(120)])
    go(browser, f"#/changes?from={first}")
    browser.click("button", "Show more")
    browser.wait("document.querySelectorAll('tbody tr').length === 120")
    assert column(browser, "Key") == keys[::-1]
    client.txn(then=[txn.put("kvstore/flood/live", ""), txn.put("z/live", "")])
    browser.wait_text("z/live", "tbody")
    assert "kvstore/" not in browser.text("tbody")
    browser.click(".tabs a", "Diff")
    browser.click("button", "Show more")
    browser.wait_text("z/live", "main")
    assert texts(browser, ".difference h2 a") == [*sorted(keys), "z/live"]
    browser.click("[name=internal]")
    browser.wait_text("kvstore/flood/0", "main")


def test_schedules_are_listed_and_can_be_deleted(browser: Browser, client: SyncClient, run: Run) -> None:
    task = make_task("report", [], {}, {"queue": "reports"})
    client.tasks.set_schedule("nightly<b>", task, cron="0 3 * * *", time_zone="Europe/Berlin")
    client.tasks.set_schedule("often", task, every=5400, paused=True)
    browser.click("header a", "Schedules")
    browser.wait_text("often")
    assert column(browser, "Schedule") == ["nightly<b>", "often"]
    assert column(browser, "When") == ["0 3 * * * Europe/Berlin", "every 90 min"]
    assert [re.sub(r"^[\d: -]{20}in .*", "dated", text) for text in column(browser, "Next run")] == ["dated", "paused"]
    assert "often" in run(command(browser))
    browser.click("button", "Delete")
    browser.click("button", "Delete this schedule")
    browser.wait("document.querySelectorAll('tbody tr').length === 1")
    assert [one.name for one in client.tasks.schedules()] == ["often"]


def test_consumer_groups_stay_out_of_the_task_list(browser: Browser, client: SyncClient, member: Member) -> None:
    client.set_subscription("busy", "busy/", prefix=True)
    client.txn(then=[txn.put(f"busy/{number}", "") for number in range(60)])  # more than one page of tasks
    queue = "kvstore/subscription/busy"
    wait_for(lambda: len(post(member, "tasks/list", queue=queue).get("tasks", [])) == 60, "the group's tasks")
    post(member, "tasks/submit", tasks=[{"id": "zz", "queue": "post", "name": "last"}])
    browser.click("header a", "Tasks")
    browser.wait_text("last", "main")
    assert "busy" not in browser.text("main")
    go(browser, f"#/tasks?queue={queue}")
    browser.wait_text("busy/0", "tbody")
    assert browser.text("h1") == "Messages of consumer group busy"
    assert [name.partition("/")[0] for name in column(browser, "Message")] == ["busy"] * 50


def test_ordered_subscriptions_and_many_topics_are_listed(browser: Browser, client: SyncClient) -> None:
    client.txn(then=[txn.message(f"t{number:03}", "") for number in range(120)])
    with client.subscribe("sums", topic="t11?"):
        browser.click("header a", "Topics")
        browser.wait_text("t119", "tbody")
        browser.wait_text(f":{os.getpid()}", "main")
        rows = browser.run("[...document.querySelectorAll('tbody tr')].map(one => one.innerText)")
    assert not [url for url in browser.requests if url.endswith("/kv/range")]
    assert [row.split()[:4] for row in rows if "sums" in row] == [["sums", "ordered", "t11?", "10"]]


def edit(browser: Browser, **fields: str) -> None:
    browser.click("button", "Edit")
    for name, text in fields.items():
        browser.fill(f"[name={name}]", text)
    browser.click("button", "Save")
    browser.wait("!document.querySelector('.editor')")


def test_an_edit_and_a_restore_keep_the_ttl(browser: Browser, client: SyncClient) -> None:
    first = client.put("login", "old", ttl=9000).header.revision
    go(browser, "#/keys?key=login")
    browser.wait_text("expires in 2 h", ".facts")
    edit(browser, value="new")
    assert 8000 < (client.ttl("login") or 0) <= 9000
    go(browser, f"#/changes?key=login&from={first}&show=diff")
    browser.click("button", "Restore old value")
    browser.click("button", "Confirm restore")
    browser.wait_text("Restored", "[role=status]")
    assert 8000 < (client.ttl("login") or 0) <= 9000


def test_a_ttl_is_set_and_removed_without_a_put(browser: Browser, client: SyncClient, run: Run) -> None:
    client.put("expiring", "v")
    go(browser, "#/keys?key=expiring")
    edit(browser, ttl="9000.5")
    browser.wait_text("expires in 2 h", ".facts")
    setting = command(browser)
    browser.click("button", "Edit")
    browser.fill("[name=ttl]", "soon")
    browser.click("button", "Save")
    browser.wait_text("A TTL is a number", ".problem")
    browser.click("[name=persist]")
    browser.click("button", "Save")
    browser.wait("!document.querySelector('.editor')")
    assert (client.ttl("expiring"), client.get("expiring").kvs[0].version) == (None, 1)
    run(setting)
    assert client.ttl("expiring")


def test_a_key_that_expires_during_an_edit_does_not_become_permanent(browser: Browser, client: SyncClient) -> None:
    client.put("brief", "v", ttl=9000)
    go(browser, "#/keys?key=brief")
    browser.click("button", "Edit")
    client.delete("brief")
    browser.click("button", "Save")
    browser.click("button", "Overwrite")
    browser.wait_text("The key had a TTL", ".problem")


def test_write_repeated_after_a_lost_response_is_applied_once(browser: Browser, client: SyncClient) -> None:
    browser.click("header a", "Leases")
    browser.fill("[name=ttl]", "600")
    before = set(client.leases().ids)
    browser.lose_responses("lease/grant")
    browser.click("button", "Grant lease")
    browser.wait_text("not confirmed", ".banner")
    browser.restore()
    browser.click("button", "Dismiss")
    browser.click("button", "Grant lease")
    browser.wait_text("lease grant", "footer")
    [lease] = set(client.leases().ids) - before
    client.lease_revoke(lease)


def test_saving_a_message_needs_a_confirmation(browser: Browser, client: SyncClient) -> None:
    client.publish("guarded", "body", key="k")
    go(browser, "#/keys?key=kvstore/topics/guarded/k")
    browser.click("button", "Edit")
    browser.wait_text("publishes a message", ".editor")
    assert not browser.run("document.querySelector('.editor').checkValidity()")


def test_topics_are_searched(browser: Browser, client: SyncClient) -> None:
    client.txn(then=[txn.message(name, "") for name in ("hay", "Needle")])
    browser.click("header a", "Topics")
    browser.wait_text("hay", "tbody")
    browser.fill("[type=search]", "needle")
    browser.wait("document.querySelectorAll('[data-label=Topic]').length === 1")
    assert column(browser, "Topic") == ["Needle"]


def test_retry_all_retries_dead_letters_beyond_the_first_page(
    browser: Browser, client: SyncClient, member: Member
) -> None:
    client.txn(then=[txn.message("doomed", "", key=str(number)) for number in range(30)])  # more than one page
    with client.consume("doomed", topic="doomed") as messages:
        for _, message in zip(range(30), messages, strict=False):
            messages.failed(message, "no", final=True)
    go(browser, "#/topics?name=doomed")
    browser.click("button", "Retry all")
    # Note at each retry whether the browser would ask before it closes the tab.
    asks = 'asked.push(!dispatchEvent(new Event("beforeunload", { cancelable: true })))'
    browser.run(f"asked = []; sent = fetch; fetch = (...all) => (/retry/.test(all[0]) && {asks}, sent(...all)); 1")
    browser.click("dialog button", "Retry 30 dead letters")
    browser.wait_text("No dead letters")
    assert browser.run("asked") == [True] * 30
    browser.wait(f"{asks} && !asked.pop()")
    assert len(post(member, "tasks/list", queue="kvstore/subscription/doomed", state="WAITING")["tasks"]) == 30


def test_dead_letter_can_be_deleted(browser: Browser, member: Member) -> None:
    post(member, "tasks/submit", tasks=[{"id": "late", "queue": "unserved", "start_timeout_ms": 1}])
    wait_for(lambda: post(member, "tasks/get", id="late")["status"]["state"] == "FAILED", "the dead letter")
    go(browser, "#/tasks?id=late")
    browser.click("button", "Delete")
    browser.click("button", "Delete this task")
    browser.wait_text("Queues", "h1")
    assert "tasks" not in post(member, "tasks/list", queue="unserved")


def test_an_expired_key_is_shown_and_restored_with_its_ttl(browser: Browser, client: SyncClient) -> None:
    first = client.put("lapsed", "old", ttl=7200).header.revision
    client.put("lapsed", "new")
    client.expire("lapsed", 0.001)
    go(browser, "#/changes?key=lapsed")
    for text in ("expired", "TTL set to 1 ms", "TTL 2 h"):
        browser.wait_text(text, "tbody")
    go(browser, f"#/changes?key=lapsed&from={first}&show=diff")
    browser.click("button", "Restore old value")
    browser.click("button", "Confirm restore with a TTL of 2 h")
    browser.wait_text("Restored", "[role=status]")
    assert client.ttl("lapsed")


def test_a_key_with_its_old_value_but_another_ttl_is_not_shown_as_restored(
    browser: Browser, client: SyncClient
) -> None:
    first = client.put("permanent", "old").header.revision
    client.put("permanent", "new")
    go(browser, f"#/changes?key=permanent&from={first}&show=diff")
    browser.click("button", "Restore old value")
    client.put("permanent", "old", ttl=9000)
    browser.click("button", "Confirm restore without a TTL")
    browser.wait_text("Trying again will restore only its TTL", ".problem")
    browser.click("button", "Restore old value")
    browser.click("button", "Confirm restore without a TTL")
    browser.wait_text("Restored", "[role=status]")
    assert client.ttl("permanent") is None


def test_empty_diff_says_that_ttls_are_not_compared(browser: Browser, client: SyncClient) -> None:
    first = client.put("token", "same", ttl=9000).header.revision
    client.put("token", "same")
    go(browser, f"#/changes?key=token&from={first}&show=diff")
    browser.wait_text("No values differ. TTLs are not compared", ".empty")


def test_topic_limits_are_listed(browser: Browser, member: Member) -> None:
    post(member, "quotas/set", topic={"topic": "clicks", "max_age_ms": 3_600_000, "max_messages": 1000})
    browser.click("header a", "Quotas")
    browser.wait_text("Topic limits")
    assert texts(browser, "td") == ["clicks", "1 h", "no limit", "1,000"]


def test_a_hung_member_is_not_shown_as_healthy(browser: Browser, member: Member) -> None:
    os.kill(member.pid, signal.SIGSTOP)
    try:
        browser.run("{ const now = Date.now; Date.now = () => now() + 10_000 }")
        browser.wait_text("Out of date since", ".banner")
        assert column(browser, "Role") == ["unknown"]
        assert "reachable" not in browser.text("main")
    finally:
        os.kill(member.pid, signal.SIGCONT)
    browser.wait_text("m1 is the leader")
    assert not browser.text(".banner")


def test_metrics_view_shows_cpu_and_memory(browser: Browser) -> None:
    go(browser, "#/metrics")
    browser.wait_text("% of a core")
    browser.wait_text("MiB")


def test_members_view_shows_how_far_the_shipped_log_can_be_restored(chromium: Browser, tmp_path: Path) -> None:
    (tmp_path / "backups").mkdir()
    with embedded.Member(backup_dir=str(tmp_path / "backups")) as member, pytest.MonkeyPatch.context() as patch:
        chromium.open(f"http://{member.address}/ui/")
        chromium.wait_text("The shipped log can be restored up to 20")
        patch.setattr(progress, "STALE_SECONDS", -1)
        chromium.wait_text("The shipped log is stale", ".problem")
        chromium.open("about:blank")
        chromium.run("1")  # receive the browser's pending events


def test_members_view_says_who_overloads_a_member(chromium: Browser, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WaitingRoom, "overloaded_by", Source("ann", "ipv4:127.0.0.1:5000", "/etcdserverpb.KV/Put"))
    with embedded.Member() as member:
        chromium.open(f"http://{member.address}/ui/")
        chromium.wait_text('Most waiting calls are from the user "ann" at ipv4:127.0.0.1:5000', ".problem")
        chromium.open("about:blank")
        chromium.run("1")  # receive the browser's pending events


def test_login_is_required_once_authentication_is_enabled(browser: Browser, member: Member) -> None:
    post(member, "auth/user/add", name="root", password="it's")
    post(member, "auth/role/add", name="root")
    post(member, "auth/user/grant", user="root", role="root")
    post(member, "auth/enable")
    browser.click("header a", "Keys")
    browser.wait_text("Log in")
    browser.fill("[name=user]", "root")
    browser.fill("[name=password]", "wrong")
    browser.click("form button", "Log in")
    browser.wait_text("authentication failed", ".problem")
    browser.fill("[name=password]", "it's")
    browser.press("Enter", 13)
    browser.click(".rows a", "config/")
    browser.wait_text("color", ".rows")
    assert "--user root" in command(browser)
    assert browser.run("fetch('../v3/auth/disable', {method: 'POST', body: '{}'}).then(a => a.status)") == 400
    token = post(member, "auth/authenticate", name="root", password="it's")["token"]
    post(member, "auth/disable", token)
    browser.complaints.clear()  # Chromium logs each error response


@pytest.mark.long
def test_a_view_shows_the_warning_of_its_history_query(browser: Browser, client: SyncClient) -> None:
    first = client.put("before-limited", "").header.revision
    client.set_topic_limits("limited", max_messages=1)
    for number in range(5):
        client.publish("limited", str(number))
    client.compact(client.put("after-limited", "").header.revision)

    def is_warned() -> bool:
        go(browser, "#/members")
        browser.wait_text("leader")
        assert "may be missing" not in browser.text(".banners")
        go(browser, f"#/changes?from={first}&internal=1")
        browser.wait_text("after-limited", "main")
        return "may be missing" in browser.text(".banners")

    wait_for(is_warned, "the warning about pruned messages")
    assert is_warned()

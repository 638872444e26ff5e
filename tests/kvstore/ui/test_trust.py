"""What an operator relies on in every view of the web UI. These tests run in CI, and share a member and a browser."""

import json
from contextlib import suppress

import pytest

from kvstore.client import SyncClient, errors, txn
from kvstore.tasks import App
from kvstore.tasks import workflows as wf
from kvstore.tasks.function import make_task
from tests.kvstore.kvctl.processes import run
from tests.kvstore.ui.support import column, go, open_key, post, texts, work_until
from tests.support.browser import PROGRAM
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="Chromium is not installed")]


@pytest.fixture(scope="module")
def client(member):
    with SyncClient(member.target, timeout=30) as client:
        yield client


def submit(client, queue, id_, *arguments):
    client.tasks.submit([make_task("send", arguments, {}, {"id": id_, "queue": queue})])


def states(client, queue):
    return {task.id: task.state for task in client.tasks.find_all(queue=queue)}


def fail_messages(client, topic, count):
    client.txn(then=[txn.message(topic, "", key=f"k{number}") for number in range(count)])
    with client.consume(topic, topic=topic) as messages:
        for _, message in zip(range(count), messages, strict=False):
            messages.failed(message, "no such address", final=True)


def edit(browser, key, text):
    open_key(browser, key)
    browser.click("button", "Edit")
    browser.fill("textarea", text)


def save(browser):
    browser.click("button", "Save")
    browser.wait("!document.querySelector('.editor')")


def field(browser, selector):
    return browser.run(f"document.querySelector({selector!r}).value")


def writes(browser, path):
    browser.redraw()
    return len([url for url in browser.requests if url.endswith(path)])


# One press does one thing


def test_double_click_confirms_nothing(browser, client):
    client.put("twice/key", "v")
    for id_ in ("twice-open", "twice-ended"):
        submit(client, "twice", id_)
    client.tasks.cancel("twice-ended")
    for page, label in [
        ("keys?key=twice/key", "Delete"),
        ("tasks?queue=twice", "Delete finished"),
        ("tasks?queue=twice", "Cancel unfinished"),
        ("tasks?id=twice-open", "Cancel task"),
    ]:
        go(browser, f"#/{page}")
        if "queue=" in page:
            browser.wait_text("twice", ".queues")  # this table moves the buttons when it appears
        browser.double_click("main button", label)
        browser.wait("!!document.querySelector('dialog[open] .danger')")
        browser.press("Enter", 13)
        browser.press("Escape", 27)
        browser.wait("!document.querySelector('dialog')")
    assert client.get("twice/key").count == 1
    assert states(client, "twice") == {"twice-open": "waiting", "twice-ended": "cancelled"}


def test_double_click_retries_one_dead_letter(browser, client):
    fail_messages(client, "retried", 3)
    go(browser, "#/topics?name=retried")
    browser.double_click(".panel button", "Retry")
    assert writes(browser, "tasks/retry") == 1
    assert len(texts(browser, "main .panel")) == 2


def test_button_is_busy_until_its_request_has_ended(browser, client):
    go(browser, "#/leases")
    browser.fill("[name=ttl]", "7000")
    browser.hold("lease/grant")
    browser.click("button", "Grant lease")
    browser.press("Enter", 13)
    browser.run("document.querySelector('main form').requestSubmit()")
    assert browser.run("held") == 1
    browser.restore()
    browser.wait_text("1 lease", "h1")
    assert column(browser, "TTL") == ["1 h 56 min"]
    browser.fill("[type=search]", "none")
    browser.wait_text("0 of 1 lease", "h1")


def test_second_save_does_not_overwrite_after_a_conflict(browser, client):
    client.put("shared/key", "old")
    edit(browser, "shared/key", "mine")
    client.put("shared/key", "theirs")
    for number in (1, 2):
        browser.press("Enter", 13, control=True)
        wait_for(lambda number=number: writes(browser, "keys/txn") == number)
        browser.wait("!document.querySelector('[aria-busy]')")
        browser.wait_text("Not saved", "main")
    assert client.get("shared/key").value == b"theirs"
    browser.click("button", "Overwrite")
    browser.wait_text("mine", ".value")


# An action takes exactly what is shown


def test_selection_is_that_of_kvctl(browser, client, member):
    app = App(member.target, timeout=30)

    @app.workflow(name="signup", queue="signups")
    async def signup():
        await wf.child(send.using(id="child"), "ann@x.com")
        await wf.wait_for("never")

    @app.task(name="send", queue="mail")
    def send(address): ...

    client.tasks.set_queue("mail", paused=True)
    client.tasks.submit([signup.using(id="signup").task()])
    work_until(app, "signup", "delayed", "signal never")
    for id_, address in (("ann-1", "ann@x.com"), ("jo", "jo.ann@x.com"), ("ann-2", "ann@x.com"), ("bob", "bob@x.com")):
        submit(client, "mail", id_, address)
    go(browser, "#/tasks?queue=mail&text=ann@x.com")
    for verb, kind, done in (("Cancel", "unfinished", "Cancelled"), ("Delete", "finished", "Deleted")):
        words = f"task {verb.lower()} --queue=mail --text=ann@x.com --dry-run -w json"
        plan = json.loads(run("kvctl", f"--endpoints={member.client_url}", *words.split()).ok())
        browser.click("main button", f"{verb} {kind}")
        browser.wait_text(f"{verb} 2 {kind} tasks")
        assert texts(browser, ".selected li") == plan["ids"] == ["ann-2", "ann-1"]
        assert dict(line.split(": ", 1) for line in texts(browser, ".refused li")) == plan["refused"]
        assert set(plan["refused"]) == {"jo", "child"}
        if verb == "Delete":
            submit(client, "mail", "late", "ann@x.com")
            client.tasks.cancel("late")
        browser.click("dialog button", f"{verb} 2")
        browser.wait_text(f"{done} 2.", "main")
    assert states(client, "mail") == {"jo": "waiting", "bob": "waiting", "child": "waiting", "late": "cancelled"}
    browser.open("about:blank")
    browser.run("1")  # receive the browser's pending events
    browser.complaints.clear()  # Chromium logs that no task has the text as its ID


def test_dead_letter_that_has_been_retried_is_not_deleted(browser, client):
    fail_messages(client, "raced", 1)
    [letter] = client.dead_letters("raced")
    go(browser, "#/topics?name=raced")
    browser.click(".panel button", "Delete")
    browser.wait_text("Delete this dead letter", "dialog")
    client.tasks.retry(letter.id)
    browser.click("dialog button", "Delete this dead letter")
    browser.wait("!document.querySelector('dialog, [aria-busy]')")
    assert client.tasks.get(letter.id).state == "waiting"
    browser.wait_text("it has not finished", ".banner")
    browser.complaints.clear()  # Chromium logs the refusal


def test_retry_takes_only_the_dead_letters_that_were_counted(browser, client):
    fail_messages(client, "recounted", 2)
    late, _ = client.dead_letters("recounted")
    client.tasks.retry(late.id)
    go(browser, "#/topics?name=recounted")
    browser.click("button", "Retry all")
    browser.wait("!!document.querySelector('dialog[open]')")
    with client.consume("recounted", topic="recounted") as messages:
        messages.failed(next(iter(messages)), "again", final=True)
    browser.click("dialog .danger")
    browser.wait("!document.querySelector('dialog, button:disabled')")
    assert [letter.id for letter in client.dead_letters("recounted")] == [late.id]


def test_lease_is_not_revoked_if_it_has_gained_a_key(browser, client, member):
    lease = int(post(member, "lease/grant", TTL=600)["ID"])
    go(browser, f"#/leases?id={lease:x}")
    browser.click("button", "Revoke")
    browser.wait_text("Revoke this lease", "dialog")
    client.put("leased/late", "", lease=lease)
    browser.click("dialog button", "Revoke this lease")
    browser.wait("!document.querySelector('dialog, [aria-busy]')")
    assert client.get("leased/late").count == 1
    browser.wait_text("Not revoked", ".banner")
    browser.click("button", "Revoke")
    browser.click("dialog button", "Revoke and delete 1 key")
    browser.wait_text("expired", "tbody")


def test_filter_fields_show_the_filters_that_apply(browser, client):
    submit(client, "typed", "typed-1")
    go(browser, "#/tasks?queue=typed")
    for link in ("Waiting", "Clear"):
        browser.wait_text("Cancel unfinished", "main")
        browser.fill("[name=name]", "another")
        browser.wait_text("Press Search", ".results")
        assert "Cancel unfinished" not in browser.text("main")
        browser.click("main a.button", link)
        browser.wait("document.querySelector('[name=name]').value === ''")
    browser.wait("document.querySelector('[name=queue]').value === ''")


@pytest.mark.parametrize("stored", ["a\r\nb\r\n", "\U0001f469\u200d\U0001f4bb\n"])
def test_what_is_typed_is_stored(browser, client, stored):
    client.put("typed/key", stored)
    open_key(browser, "typed/key")
    browser.click("button", "Edit")
    browser.wait("(one => (one.focus(), one.setSelectionRange(99, 99), true))(document.querySelector('textarea'))")
    browser.ask("Input.insertText", text=r"C:\temp\new")
    save(browser)
    assert client.get("typed/key").value.decode() == stored + r"C:\temp\new"


def test_binary_value_is_edited_only_with_escapes(browser, client):
    client.put("typed/binary", b"\xff\\")
    edit(browser, "typed/binary", "ignored")
    assert field(browser, "textarea") == "\\xff\\\\"
    browser.click("label", "Use escapes")
    browser.wait("!document.querySelector('textarea').readOnly")
    browser.fill("textarea", r"\xfe")
    save(browser)
    assert client.get("typed/binary").value == b"\xfe"


def test_names_that_differ_in_spaces_look_different(browser, client):
    client.txn(then=[txn.put(f"spaces/{name}", "") for name in ("a b", "a  b", "a b ")])
    go(browser, "#/keys?in=spaces/")
    browser.wait_text("a b", ".rows")
    assert texts(browser, ".rows a") == [r"a\x20\x20b", "a b", r"a b\x20"]
    browser.click(".rows a", r"a\x20\x20b")
    browser.wait_text("0 bytes", ".panel")
    assert browser.text("footer pre").endswith("get 'spaces/a  b'")
    go(browser, "#/quotas")
    browser.fill("[aria-label=Prefix]", "teams\\t/ ")
    browser.fill("[name=keys]", "1")
    browser.click("button", "Set quota")
    browser.wait_text(r"teams\t/\x20", "tbody")
    assert b"teams\\t/ " in [quota.prefix for quota in client.quotas().prefixes]


# No edit vanishes


def test_leaving_a_draft_needs_a_confirmation(browser, client):
    client.txn(then=[txn.put(f"drafts/{name}", name) for name in "ab"])
    edit(browser, "drafts/a", "draft")
    for selector, text in ((".rows a", "b"), ("header a", "Leases"), ("button", "New key"), ("button", "Cancel")):
        browser.click(selector, text)
        browser.click("dialog button", "Stay")
        browser.wait("!document.querySelector('dialog') && location.hash.endsWith('key=drafts/a')")
        assert field(browser, "textarea") == "draft"
    browser.click(".rows a", "b")
    browser.click("dialog button", "Leave")
    browser.wait_text("b", ".value")
    edit(browser, "drafts/b", "draft")
    browser.prompts.clear()
    browser.open("about:blank")
    assert browser.prompts == ["beforeunload"]


@pytest.mark.parametrize("is_refused", [False, True])
def test_slow_save_ends_while_another_key_is_edited(browser, client, is_refused):
    client.txn(then=[txn.put(f"slow/{name}", name) for name in "ab"])
    edit(browser, "slow/a", "first")
    browser.hold("keys/txn")
    browser.click("button", "Save")
    browser.click(".rows a", "b")
    browser.click("dialog button", "Leave")
    edit(browser, "slow/b", "second")
    if is_refused:
        client.put("slow/a", "theirs")
    browser.restore()
    browser.wait_text(*(("slow/a: Not saved", ".banner") if is_refused else ('"first"', "footer")))
    assert field(browser, "textarea") == "second"


def test_text_typed_during_a_save_is_kept(browser, client):
    client.put("slow/typing", "old")
    edit(browser, "slow/typing", "one")
    browser.hold("keys/txn")
    browser.click("button", "Save")
    browser.fill("textarea", "one two")
    browser.restore()
    browser.wait_text('"one"', "footer")
    save(browser)
    assert client.get("slow/typing").value == b"one two"


# The screen is true, or says that it is not


def test_changes_are_live_if_the_list_starts_empty(browser, client):
    go(browser, "#/changes?in=unused/")
    browser.wait_text("Live", "main")
    client.put("unused/key", "first")
    browser.wait_text("first", "tbody")
    assert not browser.text(".banner")


def test_failed_read_is_reported_until_it_succeeds(browser, client):
    client.put("outage/key", "v")
    browser.disconnect()
    for page in ("durations", "keys?in=outage/", "changes?in=outage/"):
        go(browser, f"#/{page}")
        browser.redraw()
        browser.wait_text("unreachable", ".banner")
        assert "Loading" not in browser.text("main")
    browser.restore()
    browser.wait_text("outage/key", "tbody")
    browser.wait("!document.querySelector('.banner')")


def test_error_stays_in_its_view(browser):
    go(browser, "#/tasks")
    browser.fill("[name=since]", "soon")
    browser.click("button", "Search")
    browser.wait_text("Invalid time", ".banner")
    browser.click("header a", "Schedules")
    browser.wait_text("Schedules", "h1")
    assert not browser.text(".banner")


def test_invalid_url_does_not_show_the_previous_page(browser):
    go(browser, "#/tasks")
    browser.wait_text("Delete finished", "main")
    go(browser, "#/tasks?queue=%ff")
    browser.wait_text("This URL is invalid", ".banner")
    assert "Delete finished" not in browser.text("main")
    for page in ("keys?at=abc", "changes?to=abc"):
        go(browser, "#/topics?name=nope")
        browser.wait_text("There is no such subscription.", ".empty")
        go(browser, f"#/{page}")
        browser.wait_text("A revision is a whole number.", ".banner")
        assert "NaN" not in browser.text("main")


def test_keys_follow_changes(browser, client):
    client.put("live/old", "first", ttl=9000)
    open_key(browser, "live/old")
    client.txn(then=[txn.put("live/old", "second"), txn.put("live/new", "")])
    browser.wait_text("second", ".value")
    browser.wait_text("new", ".rows")
    client.expire("live/old", 0.001)
    browser.wait_text("does not exist", ".panel")


def test_search_of_dead_letters_notices_an_outage(browser, client):
    fail_messages(client, "searched", 1)
    go(browser, "#/topics?name=searched")
    browser.fill("[type=search]", "address")
    browser.wait_text("As of", "main")
    browser.disconnect()
    browser.wait_text("Out of date since", ".banner")


@pytest.mark.parametrize(
    "write",
    [
        lambda client: client.put("counted", "1", ttl=600),
        lambda client: client.increment("counted"),
        lambda client: submit(client, "counted", "counted"),
    ],
    ids=["ttl", "increment", "submission"],
)
def test_metrics_count_every_kind_of_write(browser, client, write):
    go(browser, "#/metrics")

    def shows_writes():
        write(client)
        return browser.text("figure:first-child b") not in ("", "\u2013", "0.0/s")

    wait_for(shows_writes, "a rate of writes", 60)


def test_quota_shows_its_refusals(browser, client, member):
    post(member, "quotas/set", prefix={"prefix": "dGlnaHQv", "max_bytes": 100})  # "tight/" in base64
    for number in range(30):
        with suppress(errors.QuotaExceeded):
            client.put(f"tight/{number:02}", "x" * 30)
    go(browser, "#/quotas")
    browser.wait_text("tight/", "tbody")
    assert column(browser, "Refused writes")[-1] == "28"


def test_cancelled_run_is_not_called_dead_lettered_and_its_values_can_be_read(browser, client, member):
    app = App(member.target, timeout=30)

    async def greet():
        return "Grüße " * 100 + "the end"

    @app.workflow(name="greeting", queue="greetings")
    async def greeting(text):
        await wf.step(greet)
        await wf.wait_for("never")

    client.tasks.submit([greeting.using(id="greeting").task("Zoë " * 2000 + "the last word")])
    work_until(app, "greeting", "delayed", "signal never")
    go(browser, "#/runs?id=greeting")
    browser.click("button", "Cancel run")
    browser.click("dialog button", "Cancel this run")
    browser.wait_text("cancellation pending", "h1")
    assert "Cancel run" not in browser.text("main")
    work_until(app, "greeting", "cancelled")
    browser.wait_text("cancelled", "h1")
    assert "pending" not in browser.text("h1")
    assert column(browser, "Kind")[-1] == "cancelled"
    for place, text in (("td", "Grüße the end"), (".values", "Zoë the last word")):
        browser.click(f"{place} button", "Show all")
        browser.wait_text(text, "dialog")
        browser.click("dialog button", "Close")


def test_delete_whose_response_is_lost_is_not_shown_as_a_failure(browser, client):
    client.put("lost/key", "v")
    open_key(browser, "lost/key")
    browser.lose_responses("keys/txn")
    browser.click(".panel button", "Delete")
    browser.click("button", "Delete this key")
    browser.wait_text("may have been made", ".banner")
    browser.wait_text("does not exist", ".panel")
    browser.restore()
    browser.wait("!document.querySelector('.stale')")
    assert "may have been made" in browser.text(".banners")
    assert "unreachable" not in browser.text(".banners")


def test_revision_of_a_restored_cluster_fits_on_one_line(browser):
    go(browser, "#/keys")
    browser.wait_text("latest revision")
    lines = """{
        const [output, number] = [document.querySelector('.timeline output'), document.createElement('span')];
        number.textContent = (179916319539072).toLocaleString('en');
        output.append(' ', number);
        number.getClientRects().length;
    }"""
    assert browser.run(lines) == 1


def test_slow_count_asks_nothing_in_the_next_view(browser, client):
    fail_messages(client, "left", 1)
    go(browser, "#/topics?name=left")
    browser.wait_text("Retry all", "main")
    browser.hold("tasks/list")
    browser.click("button", "Retry all")
    browser.run("void (window.pressed = document.querySelector('[aria-busy]'))")
    browser.click("header a", "Schedules")
    browser.wait_text("Schedules", "h1")
    browser.restore()
    browser.wait("!pressed.disabled || !!document.querySelector('dialog')")
    assert not browser.text("dialog")


def test_slow_delete_does_not_disturb_the_next_view(browser, client):
    client.put("slow/deleted", "v")
    open_key(browser, "slow/deleted")
    browser.hold("keys/txn")
    browser.click(".panel button", "Delete")
    browser.click("button", "Delete this key")
    browser.wait("held")
    browser.click("header a", "Schedules")
    browser.wait_text("Schedules", "h1")
    browser.restore()
    browser.wait_text("slow/deleted", "footer")
    assert not browser.text(".banner")


# Everything can be reached


def test_long_folder_is_read_to_its_end_beside_an_open_key(browser, client):
    for first in range(0, 400, 100):
        client.txn(then=[txn.put(f"long/{number:03}", "v") for number in range(first, first + 100)])
    go(browser, "#/keys?in=long/")
    browser.click(".rows a", "000")
    for rows in (200, 300, 400):
        browser.click("button", "Show more")
        browser.wait(f"document.querySelectorAll('.rows a').length === {rows}")
    browser.double_click(".rows a", "390")
    browser.wait_text("long/390", ".panel h2")
    assert browser.run("scrollY > 0 && document.querySelector('.panel h2').getBoundingClientRect().top >= 0")
    browser.fill("[type=search]", "0")
    browser.press("Enter", 13)
    browser.wait_text("As of", "main > .bar")


def test_search_ignores_case_and_keeps_its_results_after_a_save(browser, client):
    client.txn(then=[txn.put(f"cities/{name}", "old") for name in ("de/KÖLN", "de/Bonn", "köln")])
    go(browser, "#/keys?in=cities/")
    browser.wait_text("de/", ".rows")
    browser.fill("[type=search]", "Köln")
    browser.press("Enter", 13)
    browser.wait_text("2 found", "main")
    browser.click(".rows a", "KÖLN")
    browser.click("button", "Edit")
    browser.fill("textarea", "new")
    save(browser)
    browser.wait_text("new", ".value")
    assert texts(browser, ".rows a") == ["de/KÖLN", "köln"]


def test_folder_is_deleted_unless_it_has_gained_a_key(browser, client):
    client.txn(then=[txn.put(key, "") for key in ("old/a", "old/b/c", "old0", "old")])
    go(browser, "#/keys?in=old/")
    browser.click("button", "Delete folder")
    browser.wait_text("Delete 2 keys", "dialog")
    client.put("old/late", "")
    browser.click("button", "Delete 2 keys")
    browser.wait_text("Nothing was deleted", ".banner")
    browser.click("button", "Delete folder")
    browser.click("button", "Delete 3 keys")
    browser.wait_text("No matching keys", "main")
    assert [kv.key for kv in client.get("old", prefix=True).kvs] == [b"old", b"old0"]


def test_schedule_is_paused_and_resumed(browser, client):
    task = make_task("report", [7], {}, {"queue": "reports"})
    client.tasks.set_schedule("nightly", task, cron="0 3 * * *")
    [before] = client.tasks.schedules()
    go(browser, "#/schedules")
    for label, then, is_paused in (("Pause", "Resume", True), ("Resume", "Pause", False)):
        browser.hold("tasks/schedule")
        browser.click("td button", label)
        browser.wait("held")
        client.tasks.set_schedule("nightly", task, cron="0 3 * * *")  # changes the timer, as a run does
        browser.restore()
        browser.wait_text(then, "td.actions")
        [after] = client.tasks.schedules()
        assert (after.paused, after.task, after.cron) == (is_paused, before.task, before.cron)
    browser.complaints.clear()  # Chromium logs the refusals of the first tries


def test_deleted_key_leads_to_its_history(browser, client):
    client.put("gone/key", "its last value")
    client.delete("gone/key")
    go(browser, "#/changes?in=gone/")
    browser.click("td a", "gone/key")
    browser.click(".panel a", "History")
    browser.wait_text("its last value", "tbody")

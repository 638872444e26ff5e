"""Lists of tasks, and workflow runs, in the web UI of a real member, in a real browser."""

import asyncio
import json
import subprocess
import time
from datetime import timedelta

import pytest

from kvstore.client import SyncClient, txn
from kvstore.client.tasks.group_ids import enroll
from kvstore.tasks import App, NonRetryable
from kvstore.tasks import workflows as wf
from kvstore.tasks.function import make_task
from tests.kvstore.tasks.astray_runs import submit_astray_run
from tests.kvstore.ui.support import MARKUP, OVERRIDE, column, command, go, post, texts, work_until
from tests.support.browser import PROGRAM
from tests.support.programs import kvctl
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="Chromium is not installed")]


@pytest.fixture(scope="module")
def client(member):
    with SyncClient(member.target, timeout=30) as client:
        yield client


@pytest.fixture
def app(member):
    return App(member.target, timeout=30)


def facts(browser):
    return dict(zip(texts(browser, ".facts dt"), texts(browser, ".facts dd"), strict=True))


def wait_kinds(browser, *kinds):
    cells = "[...document.querySelectorAll('td[data-label=Kind]')]"
    browser.wait(f"{cells}.map(one => one.textContent.trim()).join() === {','.join(kinds)!r}")


async def echo(value):
    return value


def test_timeline_follows_a_run_and_links_to_its_child(browser, client, app, member):
    errors = [NonRetryable(f"{MARKUP} {OVERRIDE}")]

    def ship():
        if errors:
            raise errors.pop()

    @app.task(name="pack")
    def pack():
        return "packed"

    @app.workflow(name="order")
    async def order(number):
        await wf.step.using(name=MARKUP)(echo, MARKUP)
        await (await wf.child(pack.using(id="pack <7>&"))).result()
        await wf.wait_for("approved", timeout=timedelta(days=3, hours=1))
        await wf.step.using(name="ship")(ship)

    client.tasks.submit([order.using(id="order-7").task(7)])
    work_until(app, "order-7", "delayed", "signal approved")
    browser.click("header a", "Runs")
    browser.wait_text("waits for signal approved, times out in 3 days", "main")
    assert (column(browser, "Run"), column(browser, "State")) == (["order(7)"], ["suspended"])
    browser.click("td a", "order(7)")
    wait_kinds(browser, "step", "child", "wait")
    assert facts(browser)["Waits for"] == "signal approved, times out in 3 days"
    assert column(browser, "Name") == [MARKUP, "pack()", "approved"]
    assert [" ".join(text.split()) for text in column(browser, "Details")[:3]] == [
        f'"{MARKUP}"',
        'pack <7>& completed "packed"',
        "waits for this signal (times out in 3 days)",
    ]
    assert browser.run("document.querySelector('.pending line').getAttribute('x2')") == "100%"
    assert column(browser, "Task") == ["pack()"]
    browser.click("td a", "pack <7>&")
    browser.wait_text("Parent", ".facts")
    assert "Timeline" not in browser.text("main")
    browser.click(".facts a", "order-7")

    browser.click("summary", "Send a signal")
    browser.fill("[name=value]", "yes")
    browser.click("button", "Send signal")
    browser.wait_text("must be JSON", ".banner")
    browser.click(".banner button", "Reload")
    browser.click("header a", "Leases")
    browser.wait_text("Your signal has not been sent.", "dialog")
    browser.click("dialog button", "Stay")
    browser.wait("!document.querySelector('dialog') && document.querySelector('[open] [name=value]').value === 'yes'")
    browser.fill("[name=value]", value := '{"by": "<b>\u00e4", "id": 12345678901234567890}')
    browser.click("button", "Send signal")
    browser.wait_text("the signal has arrived", "main")
    signal = client.tasks.journal("order-7")[-1]
    assert (signal.name, signal.data) == ("approved", value.encode())
    work_until(app, "order-7", "failed")
    before = ("step", "child", "wait", "signal", "step", "dead-lettered")
    wait_kinds(browser, *before)
    assert texts(browser, "td summary.bad")[0].endswith(f"NonRetryable: {MARKUP} a\\u202ecba")
    assert not browser.run("document.querySelector('main :is(img, b)')")
    browser.click("button", "Resume")
    wait_kinds(browser, *before, "resume")
    wait_for(lambda: command(browser).endswith("task retry order-7"))
    work_until(app, "order-7", "done")
    wait_kinds(browser, *before, "resume", "step")
    browser.click("button", "Delete")
    browser.click("button", "Delete this run")
    browser.wait_text("No matching runs")
    assert "tasks" not in post(member, "tasks/list")


def test_cancelled_sleep_stops_counting(browser, client, app):
    @app.workflow(name="nap")
    async def nap():
        try:
            await asyncio.gather(wf.sleep(3600, name="nap"), asyncio.sleep(3600))
        finally:
            await wf.sleep(7200)

    client.tasks.submit([nap.using(id="nap").task()])
    work_until(app, "nap", "delayed", "sleep nap; timer")
    client.tasks.cancel("nap")
    work_until(app, "nap", "delayed", "sleep")
    go(browser, "#/tasks?id=nap")
    browser.wait_text("cancelling", "main")
    assert browser.run("document.querySelectorAll('svg.pending').length") == 1
    client.tasks.cancel("nap", force=True)
    client.tasks.dismiss("nap")


def test_timeline_forgets_the_entries_of_a_run_that_is_replaced_or_continues_as_new(browser, client, app):
    @app.workflow(name="loop")
    async def loop():
        await wf.wait_for("again")
        await wf.step(echo, 1)
        wf.continue_as_new()

    def start():
        client.tasks.submit([loop.using(id="loop").task()])
        work_until(app, "loop", "delayed", "signal again")

    start()
    go(browser, "#/tasks?id=loop")
    wait_kinds(browser, "wait")
    client.txn(then=[txn.signal("loop", "again")])
    work_until(app, "loop", "delayed", "signal again")
    wait_kinds(browser, "continued", "wait")
    client.tasks.cancel("loop", force=True)
    start()
    wait_kinds(browser, "wait")


@pytest.mark.parametrize("steps", [1100, pytest.param(19_999, marks=pytest.mark.long)])
def test_long_journal_is_read_once_and_drawn_in_part(browser, client, app, steps):
    id_ = f"many-{steps}"

    @app.workflow(name="many")
    async def many():
        await wf.step.using(name="first")(echo, "x" * 100_000)
        await asyncio.gather(*[wf.step(echo, number) for number in range(steps - 1)])
        await wf.wait_for("never")

    client.tasks.submit([many.using(id=id_).task()])
    work_until(app, id_, "delayed", "signal never")
    browser.run("""{
        const send = fetch;
        window.afters = [];
        window.fetch = (url, options) => {
            if (url.endsWith("/journal")) afters.push(Number(JSON.parse(options.body).after ?? 0));
            return send(url, options);
        };
    }""")
    go(browser, f"#/tasks?id={id_}")
    browser.wait_text("never", "tbody")
    assert column(browser, "#") == [str(number) for number in range(steps - 48, steps + 2)]
    browser.click("button", "Show more")
    browser.wait("document.querySelectorAll('tbody tr').length === 100")
    browser.fill("input[type=search]", "FIRST")
    wait_kinds(browser, "step")
    assert column(browser, "Details") == [f'"{"x" * 299} … Show all 98 KiB']
    afters = browser.wait(f"afters.includes({steps + 1}) && afters")
    assert [one for one in afters if one <= steps] == list(range(0, steps + 1, 1000))


def test_run_that_has_compensated_is_resumed_only_after_a_confirmation(browser, client, app):
    @app.workflow(name="refunding", queue="refunds")
    async def refunding():
        await wf.set_status(MARKUP)
        try:
            await wf.step.using(retries=0)(divmod, 1, 0)
        except ZeroDivisionError:
            await wf.step(echo, "refund")
            raise

    client.tasks.submit([refunding.using(id="refunded").task()])
    work_until(app, "refunded", "failed")
    go(browser, "#/tasks?queue=refunds")
    browser.click("button", "Retry all")
    browser.wait_text("Skipped 1 run with compensation", "body")
    go(browser, "#/tasks?id=refunded")
    browser.wait_text("resuming the run does not undo that", ".facts")
    assert MARKUP in browser.text("main .panel")
    browser.click("button", "Resume")
    browser.wait_text("Resume without undoing the compensation", "dialog")
    assert client.tasks.get("refunded").state == "failed"
    browser.click("button", "Resume without undoing the compensation")
    wait_kinds(browser, "value", "step", "step", "dead-lettered", "resume")


def respond(browser, path, script):
    """Answer the page's requests to `path` with the JavaScript expression, in which `request` is the request."""
    browser.run(f"""{{
        const send = fetch;
        window.fetch = async (url, options) => {{
            const request = url.endsWith({path!r}) && JSON.parse(options.body);
            return (request && ({script})) || send(url, options);
        }};
    }}""")


def wait_column(browser, heading, cells):
    wait_for(lambda: column(browser, heading) == cells, lambda: f"{cells}, not {column(browser, heading)}", 60)


def test_tasks_are_filtered_and_deleted_by_the_filters_in_the_url(browser, client):
    for id_, name, value in (("b", "cut", 2**70), ("c", "cut", "ä<b>"), ("a", "glue", None), ("d", "cut", [True])):
        client.tasks.submit(
            [make_task(name, [value], {"django.tasks": [], "to": {"x": 1}}, {"id": id_, "queue": "shop"})]
        )
        if id_ != "d":
            client.tasks.cancel(id_)
    go(browser, "#/tasks?queue=shop")
    calls = [f'{call}, to={{"x": 1}})' for call in ("cut([True]", "glue(None", 'cut("ä<b>"', f"cut({2**70}")]
    wait_column(browser, "Task", calls)
    browser.wait_text("waits for a worker; its queue has none", "main")
    client.tasks.submit([make_task("chance", [], {}, {"id": f"f{2**70:f<31}", "queue": "shop"})])
    browser.fill("[name=text]", str(2**70))
    browser.click("button", "Search")
    wait_column(browser, "ID", ["b"])
    browser.wait_text("As of", ".results")  # a search is not polled
    browser.complaints.clear()  # Chromium logs that no task has this ID
    go(browser, f"#/tasks?queue=shop&since={round(1000 * time.time()) + 3_600_000}")
    browser.wait_text("No matching tasks")
    browser.click("a", "Clear")
    browser.wait_text("Queues", "h1")
    for name, text in (("name", "cut"), ("since", "2h")):
        browser.fill(f"[name={name}]", text)
    browser.click("button", "Search")
    wait_column(browser, "ID", ["d", "c", "b"])
    with kvctl() as folder:
        listing = subprocess.check_output(f"{folder}/{command(browser)}", shell=True, text=True)
    assert (listing.count("cut("), listing.count("glue(")) == (3, 0)
    browser.click("button", "Delete finished")
    browser.wait_text("Delete 2 finished tasks", "dialog")
    client.tasks.retry("b")
    browser.click("button", "Delete 2 finished tasks")
    browser.wait_text("1 could not be deleted", ".banner")
    wait_column(browser, "ID", ["d", "b"])
    assert client.tasks.get("a").state == "cancelled"
    browser.wait_text("task delete", "footer")
    browser.complaints.clear()


def test_deletion_finds_the_child_of_an_expired_run_and_group_members_with_any_ids(browser, client, app):
    @app.workflow(name="nest")
    async def nest(depth):
        if depth:
            await (await wf.child(nest.using(id=f"nest-{depth - 1}"), depth - 1)).result()

    client.tasks.submit([nest.using(id="nest-2").task(2)])
    work_until(app, "nest-2", "done")
    client.tasks.dismiss("nest-1", if_state="done")
    final, part = [make_task("nest", [], {}, {"id": id_}) for id_ in ("nest-last", "nest-part")]
    client.tasks.submit_group([part], final)
    for task in (final, part):
        client.tasks.cancel(task.id)
    for id_, left in (("nest-2", 2), ("nest-last", 0)):
        go(browser, f"#/tasks?id={id_}")
        browser.wait_text(id_, "main")
        browser.click("button", "Delete")
        browser.click("button", "Delete this")
        browser.wait_text("Delete finished", "main")
        assert len(list(client.tasks.find_all(name="nest"))) == left
    browser.complaints.clear()  # Chromium logs that the deleted tasks are not found


@pytest.mark.parametrize("state", ["done", "cancelled"])
def test_the_final_task_of_a_group_is_deleted_with_the_group(browser, client, app, state):
    app.task(name="part")(lambda *_: None)
    parts = [make_task("part", [], {}, options) for options in ({}, {"id": f"chosen-{state}"})]
    final = make_task("part", [], {}, {"id": f"last-{state}"})
    last = client.tasks.submit_group(enroll(parts, final), final)
    ids = [f"{last}/000000", f"chosen-{state}", last]
    if state == "done":
        work_until(app, last, state)
    else:
        for id_ in reversed(ids):
            client.tasks.cancel(id_)
    go(browser, f"#/tasks?id={last}")
    browser.click("button", "Delete")
    browser.click("button", "Delete this task with its result and its group")
    wait_for(lambda: not set(ids) & {one.id for one in client.tasks.find_all(name="part")}, "the deletion", 60)
    browser.wait_text("Clear", "main")
    browser.complaints.clear()  # Chromium logs that the deleted tasks are not found


def test_a_django_task_is_deleted_with_the_keys_of_its_attempts(browser, client, app):
    @app.task(name="shop.send")
    def send():
        raise NonRetryable("no")

    client.tasks.submit([make_task("shop.send", [], {}, {"id": "mail(1)"})])
    work_until(app, "mail(1)", "failed")
    for name in ("0123456789abcdef", "settings"):
        client.put(f"django/tasks/mail%281%29/{name}", "")
    go(browser, "#/tasks?name=shop.send")
    browser.click("button", "Delete finished")
    browser.click("button", "Delete 1 finished task")
    browser.wait_text("Deleted 1.", "main")
    assert [kv.key for kv in client.get("django/", prefix=True).kvs] == [b"django/tasks/mail%281%29/settings"]


def test_confirmed_tasks_are_cancelled_if_they_still_match(browser, client):
    def submit(id_, **options):
        client.tasks.submit([make_task("resize", [], {}, {"id": id_, "queue": "images", **options})])

    submit("image-1")
    submit("image-2")
    go(browser, "#/tasks?name=resize&state=WAITING")
    browser.click("button", "Cancel unfinished")
    browser.wait_text("Cancel 2 unfinished tasks", "dialog")
    client.tasks.cancel("image-2")
    submit("image-2", delay=3600)
    submit("image-3")
    browser.click("button", "Cancel 2 unfinished tasks")
    browser.wait_text("Cancelled 1.", "main")
    assert [task.state for task in client.tasks.find_all(queue="images")] == ["cancelled", "delayed", "waiting"]
    client.tasks.cancel_all(queue="images")
    client.tasks.delete_all(queue="images")


def test_list_is_in_id_order_while_the_member_has_no_index(browser, client):
    for id_, name in (("old-1", "old"), ("old-2", "other"), ("old-3", "old")):
        client.tasks.submit([make_task(name, [], {}, {"id": id_})])
    refusal = 'Response.json({code: 9, message: "still indexing"}, {status: 400})'
    respond(browser, "tasks/list", f"request.newest_first && {refusal}")
    go(browser, "#/tasks?name=old")
    wait_column(browser, "ID", ["old-1", "old-3"])
    assert "still indexing" in browser.text(".warning")
    assert "Delete" not in browser.text("main")


def test_frames_of_kvstore_are_folded_away(browser):
    own = '  File "/venv/site-packages/kvstore/tasks/attempt/call.py", line 1, in call\n    run()\n    ^^^^^\n'
    theirs = '  File "/src/kvstore/shop.py", line 2, in ship\n    fail()\n'
    error = f"Traceback (most recent call last):\n{own}{theirs}{own}KeyError: 7\n"
    status = {"status": {"task": {"id": "x"}, "state": "FAILED", "error": error}}
    respond(browser, "tasks/get", f"Response.json({json.dumps(status)})")
    go(browser, "#/tasks?id=x")
    browser.wait_text("with 2 frames", "summary")
    assert texts(browser, ".value") == [error.replace(own, "").strip(), error.strip()]


def test_durations_compare_the_newest_period_with_the_oldest(browser):
    respond(browser, "tasks/names", 'Response.json({names: ["even", "slow"]})')
    took = 'request.name === "slow" && !request.until_ms ? [1, 900, 5000] : [300]'
    respond(browser, "tasks/list", f"Response.json({{tasks: ({took}).map(ms => ({{...done, time_ms: ms + 1}}))}})")
    browser.run("window.done = {task: {}, state: 'DONE', started_ms: 1}")
    browser.click("header a", "Durations")
    wait_column(browser, "Change", ["3.0 \u00d7 slower", "about the same"])
    assert column(browser, "Task") == ["slow", "even"]


def test_user_sees_the_queues_that_they_may_read(browser, client, member):
    client.tasks.submit([make_task(name, [], {}, {"queue": name}) for name in ("mine", "theirs")])
    for name in ("root", "ann"):
        client.auth.user_add(name, "pw")
        client.auth.role_add(name)
        client.auth.user_grant_role(name, name)
    client.auth.role_grant_permission("ann", "read", "kvstore/tasks/mine")
    client.auth.enable()
    try:
        browser.click("header a", "Tasks")
        browser.fill("[name=user]", "ann")
        browser.fill("[name=password]", "pw")
        browser.click("form button", "Log in")
        browser.wait_text("mine", ".queues")
        assert column(browser, "Task") == ["mine()"]
        assert "theirs" not in browser.text("main")
        assert not browser.text(".banner")
    finally:
        post(member, "auth/disable", post(member, "auth/authenticate", name="root", password="pw")["token"])
    browser.open("about:blank")
    browser.run("1")  # receive the browser's pending events
    browser.complaints.clear()  # Chromium logs each error response


def test_a_task_shows_its_key_and_that_it_waits_for_it(browser, client, app):
    @app.workflow(name="hold", queue="keyed", key="<b>acme")
    async def hold():
        await wf.wait_for("go")

    client.tasks.set_queue("keyed", key_concurrency=1)
    client.tasks.submit([hold.using(id=id_).task() for id_ in ("holds", "held")])
    work_until(app, "holds", "delayed", "signal go")
    go(browser, "#/runs?id=held")
    browser.wait_text("its key <b>acme, which is at its limit", "main")
    assert facts(browser)["Key"] == "<b>acme"
    assert facts(browser)["Key held by"] == "holds"
    client.tasks.submit([hold.using(id="bolt", key="bolt").task()])
    browser.click(".facts a", "<b>acme")
    browser.wait_text("As of", "main")
    assert sorted(column(browser, "ID")) == ["held", "holds"]
    assert "'--task-key=<b>acme'" in command(browser)


def test_bulk_actions_select_astray_runs_by_the_filters(browser, client, app):
    async def submit():
        async with app:
            await submit_astray_run(app.client, "stray-acme", "strays", "acme")
            await submit_astray_run(app.client, "stray-bolt", "strays", "bolt")
            await submit_astray_run(app.client, "failed-acme", "strays", "acme", is_astray=False)

    asyncio.run(submit())
    go(browser, "#/runs?queue=strays&key=acme")
    browser.click("button", "Delete finished")
    browser.wait_text("Delete 2 finished tasks", "dialog")
    assert "includes 1 astray run" in browser.text("dialog")
    browser.click("dialog button", "Back")
    browser.click("main .bar a", "Astray")
    browser.click("button", "Retry all")
    browser.click("dialog button", "Retry 1 dead letter")
    browser.wait_text("No matching runs", "main")
    assert [task.id for task in client.tasks.find_all(queue="strays", state="waiting")] == ["stray-acme"]
    go(browser, "#/runs?queue=strays&astray=1")
    browser.wait_text("stray-bolt", "main")
    browser.click("button", "Cancel unfinished")
    browser.wait_text("Cancel 1 unfinished task", "dialog")


def test_no_label_covers_its_value_on_a_phone(browser, client):
    client.tasks.set_queue("narrow", paused=True)
    browser.look(width=390)
    go(browser, "#/tasks")
    browser.wait_text("narrow", ".queues")
    assert browser.run("""[...document.querySelectorAll(".queues td")].every((cell) => {
      const label = getComputedStyle(cell, "::before");
      return parseFloat(label.width) < parseFloat(getComputedStyle(cell).paddingLeft)
        && parseFloat(label.height) <= cell.offsetHeight;
    })""")

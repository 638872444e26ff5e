"""Workflow runs in the web UI of a real member, in a real browser."""

import asyncio
from datetime import timedelta

import pytest

from kvstore.client import SyncClient, txn
from kvstore.tasks import App, NonRetryable
from kvstore.tasks import workflows as wf
from tests.kvstore.tasks.workers import working
from tests.kvstore.ui.test_views import MARKUP, OVERRIDE, column, command, go, texts
from tests.support.browser import PROGRAM
from tests.support.waiting import until, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="Chromium is not installed")]


@pytest.fixture(scope="module")
def client(member):
    with SyncClient(member.target, timeout=30) as client:
        yield client


@pytest.fixture
def app(member):
    return App(member.target, timeout=30)


def work_until(app, id_, state, progress=""):
    async def reached():
        info = await app.handle(id_).info()
        return (info.state, info.progress) == (state, progress)

    async def work():
        async with app, working(app):
            await until(reached, timeout=120)

    asyncio.run(work())


def facts(browser):
    return dict(zip(texts(browser, ".facts dt"), texts(browser, ".facts dd"), strict=True))


def wait_kinds(browser, *kinds):
    cells = "[...document.querySelectorAll('td[data-label=Kind]')]"
    browser.wait(f"{cells}.map(one => one.textContent.trim()).join() === {','.join(kinds)!r}")


async def echo(value):
    return value


def test_timeline_follows_a_run_and_links_to_its_child(browser, client, app):
    errors = [NonRetryable(f"{MARKUP} {OVERRIDE}")]

    def ship():
        if errors:
            raise errors.pop()

    @app.task(name="pack")
    def pack():
        return "packed"

    @app.workflow(name="order")
    async def order():
        await wf.step.using(name=MARKUP)(echo, MARKUP)
        await (await wf.child(pack.using(id="pack <7>&"))).result()
        await wf.wait_for("approved", timeout=timedelta(days=3, hours=1))
        await wf.step.using(name="ship")(ship)

    client.tasks.submit([order.using(id="order-7").task()])
    work_until(app, "order-7", "delayed", "signal approved")
    browser.click("header a", "Tasks")
    browser.wait_text("signal approved", "main")
    browser.click("td a", "order")
    wait_kinds(browser, "step", "child", "child_end", "wait")
    assert facts(browser).items() >= {"State": "delayed due in 3 days", "Waits for": "signal approved"}.items()
    assert column(browser, "Name") == [MARKUP, "pack", "pack", "approved"]
    assert [text.endswith(" ms") for text in column(browser, "Duration")] == [True, False, False, False]
    due = browser.run("document.querySelector('.facts time').title")
    assert column(browser, "Details") == [f'"{MARKUP}"', "pack <7>&", 'pack <7>& completed "packed"', f"until {due}"]
    browser.click("td a", "pack <7>&")
    browser.wait_text("Parent", ".facts")
    assert "Timeline" not in browser.text("main")
    browser.click(".facts a", "order-7")

    client.txn(then=[txn.signal("order-7", "approved", {"by": "<b>"})])
    work_until(app, "order-7", "failed")
    before = ("step", "child", "child_end", "wait", "signal", "step", "failed")
    wait_kinds(browser, *before)
    assert column(browser, "Details")[5].endswith(f"NonRetryable: {MARKUP} a\\u202ecba")
    assert not browser.run("document.querySelector('main :is(img, b)')")
    browser.click("button", "Resume")
    wait_kinds(browser, *before, "resume")
    wait_for(lambda: command(browser).endswith("task retry order-7"))
    work_until(app, "order-7", "done")
    wait_kinds(browser, *before, "resume", "step")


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
    assert column(browser, "Details") == [f'"{"x" * 299} … 98 KiB']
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
    browser.click("button", "Retry all dead letters")
    browser.wait_text("Skipped 1 run with compensation", "body")
    go(browser, "#/tasks?id=refunded")
    browser.wait_text("resuming the run does not undo that", ".facts")
    assert MARKUP in browser.text("main .panel")
    browser.click("button", "Resume")
    browser.wait_text("Resume without undoing the compensation", "main")
    assert client.tasks.get("refunded").state == "failed"
    browser.click("button", "Resume without undoing the compensation")
    wait_kinds(browser, "value", "step", "step", "failed", "resume")

"""Takes the screenshots of docs/guides/web-ui.md and README.md. Needs Chromium and six free ports.

python -m tools.record_ui                   the screenshots in docs/images
python -m tools.record_ui --all FOLDER      also every view in light mode, in dark mode and at a phone's width

The cluster's first port is 2379, which keeps --endpoints out of the commands shown. UI_PORT selects another one.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.client import SyncClient, txn
from kvstore.tasks import App, SyncApp, TaskFailed, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.function import make_task
from tests.support.browser import Browser
from tests.support.cluster import clean_environment
from tests.support.installs import local
from tests.support.waiting import wait_for

IMAGES = Path(__file__).parents[1] / "docs" / "images"
KVSTORE = [sys.executable, "-m", "kvstore"]
PORT = int(os.environ.get("UI_PORT", "2379"))
VIEWS = {  # name: the URL fragment, and a text that appears when the view has loaded
    "members": ("members", "follower"),
    "folders": ("keys", "services"),
    "keys": ("keys?in=config/web/&key=config/web/limits", "by ann"),
    "past": ("keys?in=config/web/&key=config/web/limits&at={revision}", "by ann"),
    "message": ("keys?in=kvstore/topics/orders/&key=kvstore/topics/orders/zoe", "checkout"),
    "changes": ("changes", "EUR"),
    "diff": ("changes?in=config/web/&show=diff&from={revision}", "Thursday"),
    "tasks": ("tasks", "7 of 31"),
    "task": ("tasks?id={task}", "no such month"),
    "runs": ("runs", "signal pickup"),
    "run": ("runs?id=order-1042", "waits for this signal"),
    "durations": ("durations", "sampled"),
    "schedules": ("schedules", "Berlin"),
    "topics": ("topics", "search"),
    "messages": ("topics?topic=orders", "checkout"),
    "group": ("tasks?queue=kvstore/subscription/mail", "no such address"),
    "dead-letters": ("topics?name=mail", "no such address"),
    "leases": ("leases", "services"),
    "metrics": ("metrics", "peak"),
    "conflict": ("keys?in=config/web/&key=config/web/replicas", "Version"),
}
# The run comes first, because its wait soon dwarfs its other bars.
DOCS = {"run": "light", "keys": "light", "changes": "dark", "diff": "light", "tasks": "light", "messages": "light"}
LOOKS = {
    "light": {"width": 1280, "height": 720},
    "dark": {"width": 1280, "height": 720, "dark": True},
    "phone": {"width": 390, "height": 800},
}
app = App(f"127.0.0.1:{PORT}")


@app.task(name="report", queue="reports", retries=0)
async def report(month: str) -> int:
    if month.endswith("13"):
        raise ValueError(f"no such month: {month}")
    if month.endswith("12"):
        current().progress("7 of 31 days")
        await asyncio.sleep(3600)
    return 100 * len(month)


@app.task(name="send_invoice", queue="mail")
def send_invoice(order: int) -> None: ...


async def reserve_stock(number: int) -> dict[str, int]:
    await asyncio.sleep(0.6)
    return {"items": 2}


async def charge_card(number: int) -> str:
    await asyncio.sleep(0.4)
    if current().number == 1:
        raise ConnectionError("the bank did not respond")
    return f"payment-{number}"


@app.task(name="print_label", queue="orders")
async def print_label(number: int, *, carrier: str) -> str:
    await asyncio.sleep(1)
    return f"{carrier}-{number}"


@app.workflow(name="order", queue="orders")
async def order(number: int) -> None:
    await wf.step(reserve_stock, number)
    await wf.step(charge_card, number)
    await (await wf.child(print_label.using(id=f"label-{number}"), number, carrier="DHL")).result()
    await wf.set_status("ready for the courier")
    await wf.wait_for("pickup", timeout=86_400)


def limits(rate: int, burst: int) -> str:
    return json.dumps({"requests_per_second": rate, "burst": burst, "exempt": ["10.0.0.0/8"], "tenant": 2**63 - 1})


def fill(client: SyncClient, address: str) -> str:
    """Write the data of a small shop as two users. Returns a revision halfway through."""
    for name in ("root", "ann", "bob"):
        client.auth.user_add(name, name)
        client.auth.user_grant_role(name, "root")
    client.auth.enable()
    with SyncClient(address, user="ann", password="ann") as ann, SyncClient(address, user="bob", password="bob") as bob:
        ann.put("config/web/limits", limits(200, 50))
        ann.put("config/web/theme", "dark")
        ann.put("config/web/banner", "Maintenance on Tuesday, 9:30")
        middle = bob.put("config/web/replicas", "3").header.revision
        bob.put("config/billing/currency", "EUR")
        ann.put("config/web/limits", limits(500, 100))
        bob.put("config/web/banner", "Maintenance on Thursday, 9:30")
        ann.delete("config/web/theme")
        for number in range(1, 4):
            bob.put(f"customers/{number:03}", json.dumps({"name": f"customer {number}"}))
        ann.auth.disable()
    return str(middle)


def publish(client: SyncClient) -> None:
    """Create topics, and consumer groups with unread messages and a dead letter."""
    for number, who in enumerate(["ann", "bob", "eve", "ann", "zoe"]):
        order = json.dumps({"order": 1041 + number, "items": number + 1, "total": f"{19 * (number + 1)}.90"})
        client.publish("orders", order, key=who, headers={"source": "checkout", "trace-id": f"4bf92f3{number}"})
    client.publish("parcels", "shipped", key="order 7")
    with client.consume("mail", topic="orders", retries=0) as messages:
        for number, message in enumerate(messages):
            if message.key == b"eve":
                messages.failed(message, "no such address: eve@example.org", final=True)
            else:
                messages.done(message, [txn.put(f"mails/{message.key.decode()}", message.value)])
            if number == 2:
                break
    client.set_subscription("search", "config/", prefix=True)


@contextmanager
def working(client: SyncClient) -> Iterator[str]:
    """Create schedules and tasks in various states, and run a worker. Yields the ID of a dead-lettered task."""
    tasks = SyncApp(app)
    for month in ("2026-10", "2026-11", "2026-12"):
        tasks.submit(report, month)
    failed = tasks.submit(report, "2026-13")
    tasks.submit(send_invoice.using(delay=3600), 7)
    client.tasks.cancel(tasks.submit(send_invoice, 8).id)
    tasks.submit(order.using(id="order-1042"), 1042)
    monthly = make_task("report", ["last month"], {}, {"queue": "reports"})
    reminder = make_task("send_reminders", [], {}, {"queue": "mail"})
    client.tasks.set_schedule("monthly-report", monthly, cron="0 3 1 * *", time_zone="Europe/Berlin")
    client.tasks.set_schedule("reminders", reminder, every=5)
    client.tasks.set_schedule("newsletter", reminder, cron="0 9 * * MON", paused=True)
    command = [*KVSTORE, "worker", "tools.record_ui:app", "--queues=reports,orders", "--grace=0"]
    worker = subprocess.Popen(command, cwd=IMAGES.parents[1])
    try:
        with suppress(TaskFailed):
            failed.result()
        wait_for(lambda: client.tasks.get("order-1042").progress == "signal pickup", "the run", 60)
        yield failed.id
    finally:
        worker.terminate()
        worker.wait()


def show(browser: Browser, client: SyncClient, view: str, **values: str) -> None:
    fragment, text = VIEWS[view]
    browser.look(**LOOKS["light"])
    browser.open("about:blank")
    browser.open(f"http://127.0.0.1:{PORT}/ui/#/{fragment.format(**values)}")
    browser.wait_text(text)
    if view in ("keys", "tasks"):  # on a busy machine, a list rests after its first read
        browser.wait("document.querySelector('[data-row]') && !document.body.innerText.includes('Refresh')")
    if view == "conflict":
        browser.click("button", "Edit")
        browser.fill("textarea", "5")
        client.put("config/web/replicas", "4")
        browser.click("button", "Save")
        browser.wait_text("Not saved")


def take(browser: Browser, look: str, path: Path, **size: int) -> None:
    browser.look(**{**LOOKS[look], **size})
    browser.picture(path)
    print(path)


def main() -> None:
    parser = argparse.ArgumentParser(description="Take screenshots of the web UI.")
    parser.add_argument("--all", type=Path, metavar="FOLDER", help="also save every view in every look, for review")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as name,
        local(KVSTORE, Path(name), PORT, clean_environment()) as address,
        SyncClient(address) as client,
    ):
        middle = fill(client, address)
        publish(client)
        with client.session(ttl=60) as session, working(client) as task, Browser(Path(name, "profile")) as browser:
            client.put("services/web/10.0.0.1:80", '{"zone": "eu-1", "weight": 10}', lease=session.lease)
            if options.all:
                options.all.mkdir(parents=True, exist_ok=True)
            for view in VIEWS if options.all else DOCS:
                show(browser, client, view, revision=middle, task=task)
                if view in DOCS:
                    take(
                        browser, DOCS[view], IMAGES / f"ui-{view}.png", height=880 if view in ("tasks", "run") else 720
                    )
                for look in LOOKS if options.all else ():
                    take(browser, look, options.all / f"{view}-{look}.png")
            assert not browser.complaints, browser.complaints


if __name__ == "__main__":
    main()

"""Takes the pictures of docs/guides/web-ui.md and README.md: `python -m tools.record_ui`. Needs Chromium, and ports from 2379 on.

python -m tools.record_ui --all FOLDER      also each view, light, dark and as wide as a phone, to be looked at
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.client import SyncClient, txn
from kvstore.tasks import App, SyncApp, TaskFailed, current
from tests.support.browser import Browser
from tests.support.cluster import clean_environment
from tests.support.installs import local

IMAGES = Path(__file__).parents[1] / "docs" / "images"
KVSTORE = [sys.executable, "-m", "kvstore"]
PORT = 2379
VIEWS = {  # name: its address, and a text that is there once it is complete
    "members": ("members", "follows"),
    "all": ("keys", "services"),
    "keys": ("keys?in=config/web/&key=config/web/limits", "requests_per_second"),
    "past": ("keys?in=config/web/&key=config/web/limits&at=AT", "200"),
    "changes": ("changes?in=config/", "EUR"),
    "difference": ("changes?in=config/&show=diff&from=AT", "500"),
    "tasks": ("tasks", "cancelled"),
    "task": ("tasks?id=TASK", "no such month"),
    "topics": ("topics", "parcels"),
    "parked": ("topics?name=mail", "no such address"),
    "leases": ("leases", "services"),
    "rates": ("rates", "MiB"),
}
DOCS = {"keys": "light", "changes": "dark", "topics": "light"}
LOOKS = {
    "light": {"width": 1100, "height": 600},
    "dark": {"width": 1100, "height": 600, "dark": True},
    "phone": {"width": 390, "height": 800},
}
app = App(f"127.0.0.1:{PORT}")


@app.task(queue="reports", retries=0)
async def report(month: str) -> int:
    if month.endswith("13"):
        raise ValueError(f"no such month: {month}")
    if month.endswith("12"):
        current().progress("7 of 31 days")
        await asyncio.sleep(3600)
    return 100 * len(month)


@app.task(queue="mail")
def send_invoice(order: int) -> None: ...


def limits(rate: int, burst: int) -> str:
    return json.dumps({"requests_per_second": rate, "burst": burst}, indent=2)


def fill(client: SyncClient, address: str) -> str:
    """What a small shop keeps, written by two people. Returns a revision in the middle of it."""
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
        for number in range(1, 13):
            bob.put(f"customers/{number:03}", json.dumps({"name": f"customer {number}"}))
        ann.auth.disable()
    return str(middle)


def talk(client: SyncClient) -> None:
    """Topics, and subscriptions that have something left to read."""
    for number, who in enumerate(["ann", "bob", "eve", "ann", "zoe"]):
        client.publish("orders", f"{number + 1} cats", key=who)
    client.publish("parcels", "left the house", key="order 7")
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
    """Tasks of all kinds, and a worker. Gives the id of a task that has failed."""
    tasks = SyncApp(app)
    for month in ("2026-10", "2026-11", "2026-12"):
        tasks.submit(report, month)
    failed = tasks.submit(report, "2026-13")
    tasks.submit(send_invoice.using(delay=3600), 7)
    client.tasks.cancel(tasks.submit(send_invoice, 8).id)
    command = [*KVSTORE, "worker", "tools.record_ui:app", "--queues=reports", "--grace=0"]
    worker = subprocess.Popen(command, cwd=IMAGES.parents[1])
    try:
        with suppress(TaskFailed):
            failed.result()
        yield failed.id
    finally:
        worker.terminate()
        worker.wait()


def take(browser: Browser, view: str, look: str, path: Path, **places: str) -> None:
    where, text = VIEWS[view]
    for name, value in places.items():
        where = where.replace(name, value)
    browser.look(**LOOKS[look])
    browser.open("about:blank")
    browser.open(f"http://127.0.0.1:{PORT}/ui/#/{where}")
    browser.wait_text(text)
    browser.picture(path)
    print(path)


def main() -> None:
    parser = argparse.ArgumentParser(description="pictures of the page in the browser")
    parser.add_argument("--all", type=Path, metavar="FOLDER", help="take each view in all looks, to look at them")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as name,
        local(KVSTORE, Path(name), PORT, clean_environment()) as address,
        SyncClient(address) as client,
    ):
        middle = fill(client, address)
        talk(client)
        with client.session(ttl=60) as session, working(client) as task, Browser(Path(name, "profile")) as browser:
            client.put("services/web/10.0.0.1:80", lease=session.lease)
            for view, look in DOCS.items():
                take(browser, view, look, IMAGES / f"ui-{view}.png", AT=middle, TASK=task)
            if options.all:
                options.all.mkdir(parents=True, exist_ok=True)
                for view in VIEWS:
                    for look in LOOKS:
                        take(browser, view, look, options.all / f"{view}-{look}.png", AT=middle, TASK=task)


if __name__ == "__main__":
    main()

"""The web UI as the user of one team sees it, while another team has the same things."""

from collections.abc import Iterator

import pytest

from kvstore.client import SyncClient
from kvstore.common.queues.task_rules import qualified
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.kvctl.processes import run
from tests.support.browser import PROGRAM, Browser
from tests.support.cluster import Member

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow,
    pytest.mark.skipif(PROGRAM is None, reason="Chromium is not installed"),
]

LEASES = {"theirs": 0xBAD0BAD, "ours": 0x600D600D}
WRITING_BUTTONS = """[...document.querySelectorAll('main button')]
    .map((button) => button.textContent.trim())
    .filter((label) => /^(New|Edit|Delete|Cancel|Send|Grant|Revoke|Pause|Set|Remove)/.test(label))"""
PAGES = {
    "members": "is the leader",
    "keys": "ours/",
    "keys?in=kvstore/topics/": "ours.news/",
    "keys?at=100": "ours/",
    "keys?in=ours/&key=ours/color": "green",
    "changes?internal=1": "ours.news",
    "changes?show=diff": "ours/color",
    "tasks": "ours.orders",
    "tasks?id=order-7": "ours_order",
    "runs": "ours_order",
    "durations": "No task has completed",
    "schedules": "ours_report",
    "topics": "ours.billing",
    "topics?topic=ours.news": "hello",
    "topics?name=ours.billing": "ours.billing",
    "leases": "ours/color",
    "metrics": "",
    "quotas": "kvstore/tasks/ours.",
}


@pytest.fixture(scope="module")
def client(member: Member) -> Iterator[SyncClient]:
    with SyncClient(member.client_url) as client:
        yield client


def test_every_page_works_and_shows_only_the_own_team(browser: Browser, client: SyncClient, member: Member) -> None:
    for user in ("root", "ann"):
        client.auth.user_add(user, "pw")
    browser.open("about:blank")
    for words in ("team set theirs --max-bytes=10MB", "team set ours ann --max-bytes=10MB", "auth enable"):
        run("kvctl", f"--endpoints={member.client_url}", *words.split()).ok()
    with SyncClient(member.client_url, user="root", password="pw") as root:
        for team, lease in LEASES.items():
            root.put(f"{team}/color", "green", lease=root.lease_grant(600, lease=lease).id)
            root.publish(f"{team}.news", "hello")
            root.set_subscription(f"{team}.billing", topic=f"{team}.news")
            root.tasks.submit([Task(id="order-7", queue=f"{team}.orders", name=f"{team}_order", is_workflow=True)])
            root.tasks.set_schedule("nightly", Task(queue=f"{team}.reports", name=f"{team}_report"), every=3600)
        revision = root.get("ours/color").header.revision
        browser.open(f"{member.client_url}/ui/")
        browser.fill("[name=user]", "ann")
        browser.fill("[name=password]", "pw")
        browser.complaints.clear()  # Chromium logs each error response
        browser.click("form button", "Log in")
        browser.wait_text("is the leader")
        views = browser.run("[...document.querySelectorAll('header nav a')].map((one) => one.hash.slice(2))")
        assert set(views) == {page.partition("?")[0] for page in PAGES}
        for page, text in PAGES.items():
            browser.run(f"location.hash = '#/{page.replace('100', str(revision))}'")
            browser.wait(f"document.querySelector('header [aria-current]').hash === '#/{page.partition('?')[0]}'")
            browser.wait_text(text, "main")
            browser.wait("!document.querySelector('main').innerText.includes('Loading')")
            assert not browser.text(".banner"), page
            assert [word for word in ("theirs", "bad0bad") if word in browser.text("main")] == [], page
        browser.run("location.hash = '#/topics?topic=theirs.news'")
        browser.wait_text("You see only what you may read.", ".empty")
        browser.run("location.hash = '#/changes'")
        browser.wait_text("Live", "main")
        for team in LEASES:
            root.put(f"{team}/new", "v")
        browser.wait_text("ours/new", "main")
        assert "theirs" not in browser.text("main")
        check_buttons(browser, root)


def check_buttons(browser: Browser, root: SyncClient) -> None:
    """Let ann read everything. She must get buttons only for what her team may change."""
    root.auth.role_grant_permission("ours", "read", "", prefix=True)
    root.tasks.set_schedule("weekly", Task(queue="theirs.reports", name="theirs_report"), every=3600)
    for page, text, expected in [
        ("keys?in=ours/&key=ours/color", "green", ["New key", "Edit", "Delete"]),
        ("keys?in=theirs/&key=theirs/color", "theirs/color", ["New key"]),
        (f"runs?id={qualified('ours.orders', 'order-7')}", "ours_order", ["Cancel run", "Send signal"]),
        ("runs?id=order-7", "theirs_order", []),
        ("schedules", "theirs_report", ["Pause", "Delete"]),
        ("tasks?queue=theirs.orders", "theirs_order", []),
        ("leases", "theirs/color", ["Grant lease", "Revoke"]),
        ("quotas", "kvstore/tasks/ours.", []),
    ]:
        browser.run(f"location.hash = '#/{page}'")
        browser.wait_text(text, "main")
        browser.wait(f"{WRITING_BUTTONS}.join() === {','.join(expected)!r}")

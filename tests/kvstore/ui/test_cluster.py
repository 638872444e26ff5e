"""The web UI of three members with a cluster key, and so with TLS and users. These tests run in CI."""

import pytest

from kvstore.client import SyncClient
from kvstore.tasks.function import make_task
from tests.kvstore.ui.support import go, log_in, open_key, texts
from tests.support.browser import PROGRAM
from tests.support.certificates import KeyFiles
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_SECONDS, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="Chromium is not installed")]

EVERYTHING = "document.documentElement.outerHTML + location.href + JSON.stringify([sessionStorage, localStorage])"


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return KeyFiles(tmp_path_factory.mktemp("key"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, files):
    with Cluster(3, tmp_path_factory.mktemp("cluster"), tls=files) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def root(cluster, files):
    url = f"kvstores://{','.join(member.target for member in cluster.members)}?credentials={files.root}"
    with SyncClient(url, timeout=WAIT_SECONDS, dial_timeout=WAIT_SECONDS) as root:
        root.auth.user_change_password("root", "pw")
        for user, permission in (("ann", "read"), ("bob", "readwrite")):
            root.auth.user_add(user, "pw")
            root.auth.role_add(user)
            root.auth.user_grant_role(user, user)
            for prefix in ("public/", "kvstore/tasks/mail"):
                root.auth.role_grant_permission(user, permission, prefix, prefix=True)
        yield root


@pytest.fixture
def member(cluster):
    """The member that serves the web UI, which is not the leader."""
    leader = cluster.wait_leader()
    return next(member for member in cluster.running if member is not leader)


@pytest.fixture
def browser(chromium, member, root):
    chromium.ask("Security.setIgnoreCertificateErrors", ignore=True)  # the browser lacks the cluster's CA
    chromium.open("about:blank")
    chromium.open(f"{member.client_url}/ui/")
    return chromium


def test_every_view_of_a_new_cluster_opens(browser):
    log_in(browser, "root")
    browser.wait_text("3 of 3 members reachable")
    for view in texts(browser, "header nav a"):
        browser.click("header nav a", view)
        browser.wait_text(view, "header [aria-current]")
        browser.wait("!document.querySelector('main').innerText.includes('Loading')")
        if view == "Changes":
            browser.wait_text("Live", "main")
        if view == "Metrics":  # with a cluster key, the client port has none
            browser.wait_text("--listen-metrics-urls", ".banner")
        else:
            assert not browser.text(".banner"), view


def test_nothing_outlives_a_logout(browser, root):
    root.put("hidden/password", "old secret")
    root.put("public/color", "green")
    log_in(browser, "root")
    open_key(browser, "hidden/password")
    browser.click("button", "Edit")
    browser.fill("textarea", "new secret")
    browser.click("button", "Save")
    browser.wait_text("new secret", ".value")
    go(browser, "#/keys?in=hidden/&key=hidden/password&reloaded")
    browser.wait_text("new secret", ".value")
    with browser.reloading():
        browser.click("button", "Log out")

    def leaks():
        browser.run("document.querySelector('footer [aria-expanded=false]')?.click()")  # shows the older commands
        browser.redraw()
        return [word for word in ("secret", "hidden/") if word in browser.run(EVERYTHING)]

    browser.wait("!!document.querySelector('.login')")
    assert leaks() == []
    log_in(browser, "ann")
    browser.run("new Promise(done => (addEventListener('hashchange', done), history.back()))")
    assert leaks() == []
    go(browser, "#/keys?in=hidden/&key=hidden/password")
    browser.wait_text("permission denied", ".banner")
    assert "secret" not in browser.run(EVERYTHING)


def test_draft_outlives_an_expired_login_but_not_a_logout(browser, root):
    root.put("public/draft", "old")
    log_in(browser, "bob")
    open_key(browser, "public/draft")
    browser.click("button", "Edit")
    browser.fill("textarea", "secret draft")
    root.auth.user_change_password("bob", "pw")  # ends his logins
    browser.wait("document.querySelector('[name=user]').readOnly")
    assert "secret" not in browser.run(EVERYTHING)
    log_in(browser, "bob")
    assert browser.wait("document.querySelector('textarea').value") == "secret draft"
    browser.click("button", "Log out")
    with browser.reloading():
        browser.click("dialog button", "Leave")
    log_in(browser, "ann")
    go(browser, "#/keys?in=public/&key=public/draft")
    browser.wait_text("old", ".value")


def test_user_who_may_only_read_is_told_so_and_refused(browser, root):
    root.put("public/color", "green")
    root.tasks.submit([make_task("send", [], {}, {"id": "kept", "queue": "mail.kept"})])
    root.tasks.submit([make_task("send", [], {}, {"id": "unseen", "queue": "other"})])
    log_in(browser, "ann")
    for page, text in (("keys?key=public/color", "this key"), ("tasks", "these tasks"), ("tasks?id=kept", "this task")):
        go(browser, f"#/{page}")
        browser.wait_text(f"You have no permission to change {text}", "main")

    def cancel(request):
        module = "import('./components/bulk-action.js')"
        return browser.run(f"{module}.then(bulk => bulk.changeTasks(bulk.CANCELLATION, {request}))")

    assert cancel({"filters": {}})["ids"] == ["kept"]
    assert cancel({"filters": {}, "among": ["kept", "unseen"]})["ids"] == []
    assert [root.tasks.get(id_).state for id_ in ("kept", "unseen")] == ["waiting", "waiting"]


def test_bulk_action_outlasts_the_leader(browser, cluster, root):
    """A rate limit makes the member take its time, so the leader dies while tasks are left."""
    root.tasks.submit([make_task("send", [], {}, {"queue": "mail.bulk"}) for _ in range(100)])
    log_in(browser, "bob")
    go(browser, "#/tasks?queue=mail.bulk")
    browser.click("button", "Cancel unfinished")
    browser.wait_text("Cancel 100 unfinished tasks")
    root.set_user_quota("bob", max_requests_per_second=5)
    browser.click("button", "Cancel 100 unfinished tasks")
    wait_for(lambda: root.tasks.find("mail.bulk", "cancelled")[0], "the first cancellation")
    assert root.tasks.find("mail.bulk", "waiting")[0]
    cluster.kill_leader()
    root.set_user_quota("bob", max_requests_per_second=0)
    browser.wait_text("Cancelled 100.", "main")
    assert [task.state for task in root.tasks.find_all(queue="mail.bulk")] == ["cancelled"] * 100

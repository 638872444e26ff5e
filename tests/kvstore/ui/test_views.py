"""The page of a real member, in a real browser."""

import json
import os
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvstore.client import SyncClient, txn
from tests.support.browser import PROGRAM, Browser
from tests.support.cluster import Cluster, Member
from tests.support.programs import kvctl

pytestmark = pytest.mark.skipif(PROGRAM is None, reason="there is no Chromium")

Run = Callable[[str], str]
MARKUP = "<img src=x onerror=alert(1)>"
OVERRIDE = "a\u202ecba"  # from there on, text would be shown from right to left
BINARY = b"bin/\x00\xff\\"
MANY = 2500


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with Cluster(1, tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster.members[0]


@pytest.fixture(scope="module")
def client(member: Member) -> Iterator[SyncClient]:
    with SyncClient(member.target) as client:
        for name in (f"{MARKUP}/<b>", f"names/{OVERRIDE}", "config/color"):
            client.put(name, "<script>document.title = 'owned'</script>")
        client.put(BINARY, bytes(range(256)))
        yield client


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


@pytest.fixture
def browser(chromium: Browser, member: Member, client: SyncClient) -> Iterator[Browser]:
    """On the page. Whatever a test does, nothing may complain and no other host be asked."""
    chromium.requests.clear()
    chromium.complaints.clear()
    chromium.open("about:blank")
    chromium.open(f"{member.client_url}/ui/")
    chromium.wait_text("m1 leads")
    yield chromium
    chromium.run("1")  # what has happened until now has been noted
    assert not chromium.complaints
    assert {url.partition("/ui/")[0].partition("/v3/")[0].removesuffix("/metrics") for url in chromium.requests} <= {
        member.client_url,
        "about:blank",
    }


def post(member: Member, path: str, token: str = "", **document: object) -> Any:
    """An answer of the JSON API."""
    headers = {"authorization": token} if token else {}
    request = urllib.request.Request(f"{member.client_url}/v3/{path}", json.dumps(document).encode(), headers)
    with urllib.request.urlopen(request) as answer:
        return json.load(answer)


def command(browser: Browser) -> str:
    return browser.text("footer pre")


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    """Runs a command of the page, as a person does, and returns its output."""
    with kvctl() as folder:
        environment = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"}

        def run(text: str) -> str:
            done = subprocess.run(["bash", "-c", text], capture_output=True, check=False, env=environment)
            assert done.returncode == 0, done.stderr
            return done.stdout.decode(errors="backslashreplace")

        yield run


def go(browser: Browser, place: str) -> None:
    browser.run(f"location.hash = {place!r}")


def test_names_and_values_stay_text(browser: Browser) -> None:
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


def test_a_level_is_read_without_what_lies_below(browser: Browser, client: SyncClient) -> None:
    for first in range(0, MANY, 100):
        client.txn([], [txn.put(f"many/{number % 3}/{number}", "") for number in range(first, first + 100)])
    go(browser, "#/keys?in=many/")
    browser.wait(
        "document.querySelectorAll('.rows a').length === 3 && document.querySelectorAll('.rows small').length === 3"
    )
    assert browser.text(".rows").split() == ["0/", "834", "1/", "833", "2/", "833"]
    browser.fill("[type=search]", "77")
    browser.press("Enter", 13)
    browser.wait_text("found in 2,500 names")
    assert browser.run("document.querySelectorAll('.rows a').length") == sum("77" in str(one) for one in range(MANY))


def test_small_folders_are_read_many_at_a_time(browser: Browser, client: SyncClient) -> None:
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


def test_write_only_what_nobody_changed_meanwhile(browser: Browser, client: SyncClient) -> None:
    client.put("config/color", "green")
    go(browser, "#/keys?in=config/&key=config/color")
    browser.wait_text("green", ".value")
    browser.click("button", "Edit")
    browser.fill("textarea", "it's\nred")
    client.put("config/color", "blue")
    browser.click("button", "Save")
    browser.wait_text("Somebody has written this key meanwhile")
    browser.wait_text("blue", ".value")
    assert client.get("config/color").value == b"blue"
    browser.click("button", "Write mine all the same")
    browser.wait_text("it's\nred", ".value")
    assert client.get("config/color").value == b"it's\nred"


def test_binary_keys_and_values_can_be_written(browser: Browser, client: SyncClient) -> None:
    browser.click("header a", "Keys")
    browser.click("button", "New key")
    browser.click(".check input")
    browser.fill("[name=key]", r"new/\x00\xfe")
    browser.fill("textarea", r"\q")
    browser.click("button", "Save")
    browser.wait_text(r"\q is not an escape", ".problem")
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
    browser.click("button", "Yes, delete this key")
    browser.wait_text("This key does not exist")
    assert client.get(b"new/\x00\xfe").count == 0


@pytest.mark.parametrize("key", [f"-it's $HOME \\ {OVERRIDE}", BINARY])
def test_the_command_does_the_same(browser: Browser, client: SyncClient, run: Run, key: str | bytes) -> None:
    client.put(key, "old")
    encoded = key if isinstance(key, bytes) else key.encode()
    go(browser, "#/keys?key=" + "".join(f"%{byte:02x}" for byte in encoded))
    browser.wait_text("old", ".value")
    assert "old" in run(command(browser))
    browser.click("button", "Edit")
    browser.fill("textarea", '-new "\\n" $HOME\n')
    browser.click("button", "Save")
    browser.wait_text("-new", ".value")
    browser.click("footer .fold")
    browser.wait_text("put", "footer")
    [written] = browser.run(
        "[...document.querySelectorAll('footer pre')].map(e => e.textContent).filter(t => t.includes('put'))"
    )[:1]
    browser.click("footer .fold")
    client.put(key, "old")
    [kv] = client.get(key).kvs
    revision = written.partition(' = "')[2].partition('"')[0]
    assert "SUCCESS" in run(written.replace(f'"{revision}"', f'"{kv.mod_revision}"'))
    assert client.get(key).value == b'-new "\\n" $HOME\n'
    client.delete(key)


def test_the_keys_as_they_were(browser: Browser, client: SyncClient, run: Run) -> None:
    client.put("past/door", "green")
    second = client.put("past/door", "red").header.revision
    client.put("past/lamp", "on")
    go(browser, "#/keys?in=past/&key=past/door")
    browser.wait_text("red", ".value")
    browser.click("button", "◀")  # before the lamp
    browser.wait_text(f"revision {second}", "output")
    browser.wait("document.querySelectorAll('.rows a').length === 1")
    browser.click("button", "◀")
    browser.wait_text("green", ".value")
    assert "--at" in command(browser)
    assert run(command(browser)).split() == ["past/door", "green"]
    browser.click("button", "Now")
    browser.wait_text("red", ".value")
    browser.run("document.querySelector('[type=range]').value = 0")  # an hour ago
    browser.run("document.querySelector('[type=range]').dispatchEvent(new Event('input'))")
    browser.wait_text("did not exist then", "main")


def test_what_has_changed(browser: Browser, client: SyncClient, run: Run) -> None:
    first = client.put("news/a", "1").header.revision
    client.put("news/a", "2")
    client.delete("news/a")
    go(browser, "#/changes?in=news/")
    browser.wait_text("Live")
    assert [line.split()[-1] for line in browser.text("tbody").splitlines() if line][:3] == ["deleted", "2", "1"]
    client.put("news/live", "<b>")
    browser.wait_text("<b>", "tbody")
    go(browser, f"#/changes?in=news/&from={first}&show=diff")
    browser.wait_text("Before", "thead")
    browser.wait_text("news/live", "tbody")
    assert browser.text("tbody").split()[:3] == ["news/a", "1", "none"]
    assert "-news/a" in "".join(run(command(browser)).split())


def test_a_key_gets_a_lease(browser: Browser, client: SyncClient) -> None:
    browser.click("header a", "Leases")
    browser.fill("[name=ttl]", "600")
    browser.click("button", "New lease")
    browser.wait_text("of 10 min", "tbody")
    [lease] = client.leases().ids
    go(browser, "#/keys?in=config/&key=config/color")
    browser.click("button", "Edit")
    browser.fill("[name=lease]", "a lease")
    browser.click("button", "Save")
    browser.wait_text("up to 16 digits", ".problem")
    for typed, expected in ((f"{lease:x}", lease), ("", 0)):
        browser.fill("[name=lease]", typed)
        browser.click("button", "Save")
        browser.wait("document.querySelector('[name=lease]') === null")
        assert client.get("config/color").kvs[0].lease == expected
        browser.click("button", "Edit")
    client.lease_revoke(lease)


def test_leases_and_tasks(browser: Browser, client: SyncClient, member: Member) -> None:
    lease = post(member, "lease/grant", TTL=600)["ID"]
    post(member, "kv/put", key="bGVhc2Vk", lease=lease)  # leased
    browser.click("header a", "Leases")
    browser.wait_text("leased", "tbody")
    browser.click("button", "End it")
    browser.click("button", "Yes, delete 1 key")
    browser.wait_text("0 leases")
    assert client.get("leased").count == 0
    post(member, "tasks/submit", tasks=[{"queue": "post", "name": "greet<b>", "payload": "WyJ5b3UiXQ=="}])
    browser.click("header a", "Tasks")
    browser.click("button", "Pause")
    browser.wait_text("Resume", "tbody")
    browser.click(".rows a", "greet<b>")
    browser.wait_text('["you"]', ".value")
    browser.click("button", "Cancel this task")
    browser.wait_text("cancelled", ".state")


def test_topics_and_what_their_readers_have_parked(browser: Browser, client: SyncClient, run: Run) -> None:
    client.publish("orders", "a <b>cat</b>", key="ann", id="order 7")
    with client.consume("mail", topic="orders") as messages:
        messages.failed(next(iter(messages)), "no such address", final=True)
    client.publish("orders", "a dog", key="bob")
    browser.click("header a", "Topics")
    browser.wait_text("mail")
    tables = [browser.text(f"table:nth-of-type({number}) tbody").split() for number in (1, 2)]
    assert tables == [["orders", "2"], ["mail", "orders", *"10010", "Pause"]]
    assert "mail" in run(command(browser))
    browser.click("button", "Pause")
    browser.wait_text("Resume")
    browser.click("td[data-label=Parked] a")
    browser.wait_text("no such address")
    assert browser.text(".value") == "a <b>cat</b>"
    assert "no such address" in run(command(browser))
    browser.click("button", "Read it again")
    browser.wait_text("No message has failed too often")
    browser.click("a.button", "Back")
    browser.wait("document.querySelector('td[data-label=Waiting]').innerText === '2'")


def test_rates(browser: Browser) -> None:
    browser.click("header a", "Rates")
    browser.wait_text("% of a core")
    browser.wait_text("MiB")


def test_users_log_in(browser: Browser, member: Member) -> None:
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
    browser.complaints.clear()  # Chromium notes each answer that is an error

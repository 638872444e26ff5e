"""Measures the response times of the web UI with 100,000 keys, and checks what it shows."""

import base64
import json
import time
from pathlib import Path
from typing import Final

from tenacity import retry, retry_if_exception_type, stop_after_attempt, wait_fixed

from kvstore.client import SyncClient, txn
from kvstore.client.errors import ClientError
from tests.support.browser import Browser

FOLDERS: Final = 1000
KEYS: Final = 100  # in each folder
MIB: Final = 1 << 20
HEBREW: Final = "\u05e9\u05dc\u05d5\u05dd"
OVERRIDE: Final = "a\u202ecba"  # contains the Unicode character that overrides the direction to right-to-left
MARKUP: Final = "<img src=x onerror=document.title='owned'>"
ODD: Final = {
    f"names/{MARKUP}": MARKUP,
    f"names/{HEBREW}": HEBREW,
    f"names/{OVERRIDE}": OVERRIDE,
    "names/large": f"{'<b>é</b> ' * 7}\n" * (MIB // 71 + 1) + "the end",
    "names/color": "green",
}
SLIDER: Final = 1000  # steps of the time slider, which spans 15 minutes here
BETWEEN_SECONDS: Final = 6.0  # between two changes, so that the slider can tell them apart
MINUTES: Final = 15 * 60.0
WAIT_SECONDS: Final = 60
TRIES: Final = 20
LONGEST: Final = """new PerformanceObserver((list) => {
    for (const { duration } of list.getEntries()) window.longest = Math.max(window.longest ?? 0, duration);
}).observe({ type: "longtask", buffered: true })"""

Times = dict[str, float]


def fill(client: SyncClient) -> None:
    """Write a thousand folders of a hundred keys each. The keys with odd names replace a few of them."""
    for folder in range(FOLDERS):
        names = [f"members/{folder:04}/{key:02}" for key in range(KEYS - (len(ODD) if folder == 0 else 0))]
        write(client, {name: f"what {name} has to say" for name in names})
    for name, value in ODD.items():
        write(client, {name: value})


@retry(retry=retry_if_exception_type(ClientError), stop=stop_after_attempt(TRIES), wait=wait_fixed(1), reraise=True)
def write(client: SyncClient, values: dict[str, str]) -> None:
    """Write the values in one transaction. Retries, because the leader may change on a busy machine."""
    client.txn(then=[txn.put(name, value) for name, value in values.items()])


class Page:
    """Operates the web UI as a user would. Each time is in seconds, from an action until its result is shown."""

    def __init__(self, browser: Browser, url: str) -> None:
        self._browser = browser
        self._url = url
        self.times: Times = {}

    def _time(self, what: str, action: str, shown: str) -> None:
        self.times[what] = self._until(shown, action) / 1000

    def _until(self, shown: str, action: str = "") -> float:
        """Return the milliseconds from `action`, or from the page load, until the expression `shown` is true."""
        found = self._browser.run(
            f"""new Promise((done) => {{
                const all = (selector) => [...document.querySelectorAll(selector)];
                const text = (selector) => all(selector).map((one) => one.innerText).join(" ");
                const click = (selector, part) => all(selector).find((one) => one.innerText.includes(part)).click();
                const began = {"performance.now()" if action else 0};
                const look = () => {{
                    const now = performance.now();
                    if ({shown}) requestAnimationFrame(() => done(performance.now() - began)); // once it is drawn
                    else if (now - began > {WAIT_SECONDS * 1000}) done(null);
                    else requestAnimationFrame(look);
                }};
                {action};
                look();
            }})"""
        )
        assert found is not None, f"the page does not show it: {shown}\n{self._browser.text()[:2000]}"
        return float(found)

    def use(self, client: SyncClient) -> Times:
        """Run all checks, and return their times."""
        self._open()
        self._search()
        self._read_odd_names()
        self._go_back(client)
        self._watch(client)
        assert self._browser.run("document.title") == "kvstore", "markup of a key or value was executed"
        assert not self._browser.complaints, self._browser.complaints
        return self.times

    def _open(self) -> None:
        self._browser.open(f"{self._url}/ui/#/keys")
        self._browser.wait("location.pathname === '/ui/' && document.querySelector('main') !== null")
        self._browser.run(LONGEST)
        self.times["open the page, until the keys are there"] = self._until("all('.rows small').length === 2") / 1000
        counts = [int(text.replace(",", "")) for text in self._browser.text(".rows").split()[1::2]]
        assert sum(counts) == FOLDERS * KEYS, f"the page counts {counts} keys"
        self._time(
            "open a folder with 1,000 others",
            "click('.rows a', 'members/')",
            "all('.rows a').length === 100 && all('.rows small').length === 100",
        )
        self._time("show the next 100", "click('main button', 'Show more')", "all('.rows a').length === 200")

    def _search(self) -> None:
        self._type(
            "look for what begins with a text", "07", "all('.rows a').length === 100 && text('.rows').startsWith('07')"
        )
        last = f"{FOLDERS - 1:04}/{KEYS - 1:02}"
        self._type("look for a text anywhere in 100,000 names", last, "text('main').includes('1 found in')", enter=True)
        assert self._browser.text(".rows").strip() == last

    def _type(self, what: str, text: str, shown: str, enter: bool = False) -> None:
        action = f"const field = all('[type=search]')[0]; field.value = {json.dumps(text)};"
        done = "field.form.requestSubmit()" if enter else "field.dispatchEvent(new Event('input'))"
        self._time(what, f"{action} {done}", shown)

    def _read_odd_names(self) -> None:
        self._until("text('.rows').includes('color')", "location.hash = '#/keys?in=names/'")
        shown = self._browser.text(".rows").split("\n")
        wanted = {name.removeprefix("names/") for name in ODD} - {OVERRIDE} | {r"a\u202ecba"}
        assert {line for line in shown if line} == wanted, shown
        self._time(
            "open a value of 1 MiB", "click('.rows a', 'large')", "text('main').includes('Show all') && text('.value')"
        )
        self._time(
            "show all of it", "click('main button', 'Show all')", "all('.value')[0].textContent.endsWith('the end')"
        )
        found = self._browser.run("btoa(unescape(encodeURIComponent(document.querySelector('.value').textContent)))")
        assert base64.b64decode(found).decode() == ODD["names/large"], "the value of 1 MiB is not shown as it is"
        for name in (MARKUP, HEBREW):
            self._until(f"text('.value') === {json.dumps(name)}", f"click('.rows a', {json.dumps(name)})")

    def _go_back(self, client: SyncClient) -> None:
        """Move the time slider to a time between two changes."""
        began = time.time()
        write(client, {"names/color": "red"})
        time.sleep(BETWEEN_SECONDS)
        write(client, {"names/color": "blue"})
        self._until("text('.value') === 'blue'", "click('.rows a', 'color')")
        self._until("true", "all('select')[0].value = 900000; all('select')[0].dispatchEvent(new Event('change'))")
        place = round(SLIDER * (1 - (time.time() - began - BETWEEN_SECONDS / 2) / MINUTES))
        self._time(
            "move the slider: all as it was then",
            f"const bar = all('[type=range]')[0]; bar.value = {place}; bar.dispatchEvent(new Event('input'))",
            "text('.value') === 'red' && all('.rows a').length === 5",
        )

    def _watch(self, client: SyncClient) -> None:
        self._until("text('main').includes('Live')", "location.hash = '#/changes'")
        key = base64.b64encode(b"names/news").decode()
        self._time(
            "see what somebody else writes",
            f"fetch('../v3/kv/put', {{method: 'POST', body: JSON.stringify({{key: '{key}', value: '{key}'}})}})",
            "text('tbody').includes('names/news')",
        )
        self.times["the longest time that the page did not react"] = self._browser.run("window.longest ?? 0") / 1000


def use(folder: Path, url: str, client: SyncClient) -> Times:
    """Operate the web UI of a member that has the keys of `fill`. `folder` holds the browser's profile."""
    with Browser(folder) as browser:
        return Page(browser, url).use(client)

"""Navigates and reads the web UI, and writes the data that it shows."""

import asyncio
import json
import urllib.request
from typing import Any

from kvstore.tasks import App
from tests.kvstore.tasks.workers import working
from tests.support.browser import Browser
from tests.support.cluster import Member
from tests.support.waiting import until

MARKUP = "<img src=x onerror=alert(1)>"
OVERRIDE = "a\u202ecba"  # U+202E would display the rest of the text from right to left


def post(member: Member, path: str, token: str = "", **document: object) -> Any:
    """Call the JSON API and return the response."""
    headers = {"authorization": token} if token else {}
    request = urllib.request.Request(f"{member.client_url}/v3/{path}", json.dumps(document).encode(), headers)
    with urllib.request.urlopen(request) as answer:
        return json.load(answer)


def command(browser: Browser) -> str:
    """Return the newest command in the footer."""
    return str(browser.run("document.querySelector('footer pre').textContent"))


def go(browser: Browser, fragment: str) -> None:
    browser.run(f"location.hash = {fragment!r}")


def texts(browser: Browser, selector: str) -> list[str]:
    return list(browser.run(f"[...document.querySelectorAll({selector!r})].map(one => one.textContent.trim())"))


def column(browser: Browser, heading: str) -> list[str]:
    return texts(browser, f"td[data-label='{heading}']")


def open_key(browser: Browser, key: str) -> None:
    """Open a key in its folder, and wait for its value."""
    go(browser, f"#/keys?in={key.rpartition('/')[0]}/&key={key}")
    browser.wait(f"document.querySelector('.panel:has(.facts) h2 span').textContent === {key!r}")


def log_in(browser: Browser, user: str) -> None:
    browser.fill("[name=user]", user)
    browser.fill("[name=password]", "pw")
    browser.click("form button", "Log in")
    browser.wait_text(f"Log out {user}", "header")


def work_until(app: App, id_: str, state: str, progress: str = "") -> None:
    async def reached() -> bool:
        info = await app.handle(id_).info()
        return (info.state, info.progress) == (state, progress)

    async def work() -> None:
        async with app, working(app):
            await until(reached, timeout=120)

    asyncio.run(work())

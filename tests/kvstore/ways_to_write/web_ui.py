"""Writes keys and resumes workflow runs through the web UI, by clicking and typing in Chromium."""

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Self
from urllib.parse import quote

from tests.support.browser import Browser


class WebUi:
    """A browser tab with the web UI, logged in if a user is given. An error on the page raises `RuntimeError`."""

    def __init__(self, endpoint: str, user: str = "", password: str = "") -> None:
        self._url = endpoint if "://" in endpoint else f"http://{endpoint}"
        self._user = user
        self._password = password

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            profile = stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True))
            self.browser = browser = stack.enter_context(Browser(Path(profile)))
            browser.open(f"{self._url}/ui/#/keys")
            browser.wait("!!document.querySelector('main')")
            if self._user:
                browser.fill("[name=user]", self._user)
                browser.fill("[name=password]", self._password)
                self._submit(".login")
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def put(self, key: str, value: str, ttl: float | None = None) -> None:
        """Create or edit a key. An edit keeps the key's TTL if `ttl` is None, and removes it if `ttl` is 0."""
        self._fill_editor(key, value)
        if ttl:
            self.browser.fill("[name=ttl]", str(ttl))
        elif ttl == 0:
            self.browser.click("[name=persist]")
        self._submit(".editor")

    def put_losing_response(self, key: str, value: str) -> None:
        """Save, lose the response after the member has applied the write, and save again."""
        self._fill_editor(key, value)
        self.browser.lose_responses("keys/txn")
        self.browser.click(".editor .primary")
        self.browser.wait_text("not confirmed", ".editor .problem")
        self.browser.restore()
        self._submit(".editor")

    def resume(self, id_: str) -> list[str]:
        """Open a workflow run and press Resume. Returns the kinds in its timeline from before that."""
        self.browser.run(f"location.hash = '#/tasks?id={quote(id_)}'")
        cells = "[...document.querySelectorAll('td[data-label=Kind]')]"
        kinds = self.browser.wait(f"{cells}.map(one => one.textContent.trim().replace('dead-lettered', 'failed'))")
        self.browser.click("button", "Resume")
        self.browser.wait_text(f"by {self._user}" if self._user else "resume", "tbody")
        return list(kinds)

    def _fill_editor(self, key: str, value: str) -> None:
        browser = self.browser
        if browser.text(".editor"):  # a rejected save has left it open
            browser.click(".editor button", "Cancel")
            browser.redraw()
            if browser.text("dialog"):  # it asks only if the edit has changed something
                browser.click("dialog button", "Leave")
        # The first target is an empty folder, so that permissions on other keys do not matter.
        browser.run(f"location.hash = '#/keys?in={quote(key)}/'")
        browser.wait("!document.querySelector('[aria-label=Value]')")
        browser.run(f"location.hash += '&key={quote(key)}'")
        browser.wait("!!document.querySelector('[aria-label=Value]')")
        # Click the Reload button, if it is shown.
        browser.run("document.querySelector('.banner button')?.click(), new Promise(requestAnimationFrame)")
        browser.wait("!!document.querySelector('.facts, .banner') || document.body.innerText.includes('not exist')")
        if browser.text(".facts"):
            browser.click("button", "Edit")
        else:  # the key is missing or unreadable; the write is still sent, so that the member can reject it
            browser.click("button", "New key")
            browser.fill("[name=key]", key)
        browser.fill("[name=value]", value)

    def _submit(self, form: str) -> None:
        browser = self.browser
        problem = f"{form} .problem"
        browser.click(f"{form} .primary")
        browser.wait(f"!document.querySelector('{form} [aria-busy]')")
        if shown := browser.text(problem):
            raise RuntimeError(shown)

"""Drives one tab of a headless Chromium over the DevTools protocol.

with Browser(folder) as browser:
    browser.open("http://127.0.0.1:2379/ui/")
    browser.wait("document.querySelector('h1')")        # waits until the expression is true
    browser.click("button", "Edit")
    browser.picture(Path("page.png"))
"""

import base64
import json
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any

from tests.support.waiting import wait_for
from tests.support.websocket import WebSocket

PROGRAM = next(
    (found for name in ("chromium", "chromium-browser", "google-chrome") if (found := shutil.which(name))), None
)
FLAGS = (
    "--headless=new",
    "--no-sandbox",  # the sandbox does not work for root
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    # Each test loads the page anew. These spare it a new process, and the browser's own pages and services.
    "--disable-site-isolation-trials",
    "--disable-extensions",
    "--disable-features=BackForwardCache,ProactivelySwapBrowsingInstance,RenderDocument,SpareRendererForSitePerProcess,"
    "WebUIOmniboxPopup,WebUIOmniboxAimPopup,InitialWebUI,OptimizationHints,MediaRouter,Translate",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",  # no other host resolves
    "--remote-debugging-port=0",
)
LOAD_SECONDS = 60.0


class Browser:
    def __init__(self, folder: Path) -> None:
        """`folder` is where Chromium keeps its profile."""
        assert PROGRAM is not None
        self.requests: list[str] = []  # the URLs that pages have requested
        self.complaints: list[str] = []  # errors on the console, such as Content-Security-Policy violations
        self.prompts: list[str] = []  # the types of the browser's own dialogs, each of which is accepted
        self._loads = 0
        self._number = 0
        self._process = subprocess.Popen(
            [PROGRAM, *FLAGS, f"--user-data-dir={folder}", "about:blank"],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            ports = folder / "DevToolsActivePort"
            port = wait_for(lambda: ports.exists() and ports.read_text().partition("\n")[0], "Chromium", LOAD_SECONDS)
            pages = wait_for(lambda: _pages(int(port)), "a page", LOAD_SECONDS)
            path = pages[0]["webSocketDebuggerUrl"].partition(port)[2]
            self._socket = WebSocket("127.0.0.1", int(port), path)
            for domain in ("Page", "Runtime", "Network", "Log"):
                self.ask(f"{domain}.enable")
        except BaseException:
            self._process.kill()
            raise

    def ask(self, method: str, **parameters: Any) -> dict[str, Any]:
        self._number += 1
        self._socket.send(json.dumps({"id": self._number, "method": method, "params": parameters}))
        while True:
            text = self._socket.receive()
            assert text is not None, "Chromium has exited"
            message = json.loads(text)
            if message.get("id") == self._number:
                assert "error" not in message, message["error"]
                result: dict[str, Any] = message["result"]
                return result
            self._note(message.get("method"), message.get("params", {}))

    def _note(self, method: str, found: dict[str, Any]) -> None:
        if method == "Network.requestWillBeSent":
            self.requests.append(found["request"]["url"])
        elif method == "Page.loadEventFired":
            self._loads += 1
        elif method == "Page.javascriptDialogOpening":
            self.prompts.append(found["type"])
            accept = {"id": 0, "method": "Page.handleJavaScriptDialog", "params": {"accept": True}}
            self._socket.send(json.dumps(accept))
        elif method == "Runtime.consoleAPICalled" and found["type"] == "error":
            self.complaints.append(json.dumps(found["args"])[:2000])
        elif method == "Runtime.exceptionThrown":
            self.complaints.append(json.dumps(found["exceptionDetails"])[:2000])
        elif method == "Log.entryAdded" and found["entry"]["level"] == "error":
            self.complaints.append(found["entry"]["text"])

    def open(self, url: str) -> None:
        self.ask("Page.navigate", url=url)

    @contextmanager
    def reloading(self) -> Iterator[None]:
        """Wait after the block until the page has loaded itself anew. No script can run while it does."""
        before = self._loads
        yield
        wait_for(lambda: self.ask("Browser.getVersion") and self._loads > before, "the new page", LOAD_SECONDS)

    def run(self, script: str) -> Any:
        """Return the value of a JavaScript expression. A promise is awaited."""
        found = self.ask("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True, userGesture=True)
        assert "exceptionDetails" not in found, found["exceptionDetails"]
        return found["result"].get("value")

    def wait(self, script: str) -> Any:
        """Wait until the expression is true, and return its value."""
        return wait_for(
            lambda: self.run(f"(() => {{ try {{ return {script} }} catch {{}} }})()"),
            lambda: f"{script}; errors on the console: {self.complaints}",
            LOAD_SECONDS,
        )

    def text(self, selector: str = "body") -> str:
        return str(self.run(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"))

    def wait_text(self, text: str, selector: str = "body") -> None:
        self.wait(f"document.querySelector({json.dumps(selector)}).innerText.includes({json.dumps(text)})")

    def click(self, selector: str, text: str = "") -> None:
        """Wait for an enabled element that matches the selector and contains the text, and click it."""
        self.wait(f"(one => !one.disabled && (one.click(), true))({_element(selector, text)})")

    def double_click(self, selector: str, text: str = "") -> None:
        """Click twice with the mouse, in one place. The page is redrawn in between."""
        middle = "(box => ({x: box.x + box.width / 2, y: box.y + box.height / 2}))(one.getBoundingClientRect())"
        scroll = "one.scrollIntoView({block: 'center'})"
        point = self.wait(f"(one => !one.disabled && ({scroll}, {middle}))({_element(selector, text)})")
        for number in (1, 2):
            for kind in ("mousePressed", "mouseReleased"):
                self.ask("Input.dispatchMouseEvent", type=kind, button="left", clickCount=number, **point)
            self.wait("!document.querySelector('[aria-busy]') || !!document.querySelector('dialog[open]')")
            self.redraw()

    def redraw(self) -> None:
        """Wait until the page has drawn what has happened so far."""
        self.run("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")

    def fill(self, selector: str, text: str) -> None:
        """Replace the contents of a field."""
        field = f"document.querySelector({json.dumps(selector)})"
        self.wait(f"!!{field}")
        self.run(f"{field}.focus(), {field}.select()")
        self.ask("Input.insertText", text=text)

    def press(self, key: str, code: int = 0, *, control: bool = False) -> None:
        event = {"key": key, "windowsVirtualKeyCode": code, "modifiers": 2 if control else 0}
        is_text = not control and (key == "Enter" or len(key) == 1)
        text = {"text": "\r" if key == "Enter" else key} if is_text else {}
        self.ask("Input.dispatchKeyEvent", type="keyDown", **event, **text)
        self.ask("Input.dispatchKeyEvent", type="keyUp", **event)

    def lose_responses(self, path: str) -> None:
        """Make the page's requests whose URL ends with `path` fail after the server has responded, until `restore`."""
        self._intercept(path, "await send(url, options); throw new TypeError('the response was lost')")

    def hold(self, path: str) -> None:
        """Keep the page's requests whose URL ends with `path` from being sent, until `restore`."""
        self._intercept(path, "window.held += 1; await restored; return send(url, options)")

    def disconnect(self) -> None:
        """Make all new requests of the page fail, until `restore`."""
        self._intercept("", "throw new TypeError('Failed to fetch')")

    def restore(self) -> None:
        self.run("restore()")

    def _intercept(self, path: str, script: str) -> None:
        self.run(f"""{{
            const send = fetch;
            const restored = new Promise(done => window.restore = () => (window.fetch = send, done()));
            window.held = 0;
            window.fetch = async (url, options) => {{
                if (!url.endsWith({json.dumps(path)})) return send(url, options);
                {script};
            }};
        }}""")

    def look(self, *, width: int = 1200, height: int = 800, dark: bool = False) -> None:
        phone = width < 600
        self.ask(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=2 if phone else 1,
            mobile=phone,
        )
        features = [{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}]
        self.ask("Emulation.setEmulatedMedia", features=features)

    def picture(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self.ask("Page.captureScreenshot", format="png")["data"]))

    def __enter__(self) -> Browser:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._socket.close()
        self._process.terminate()
        self._process.wait()


def _element(selector: str, text: str) -> str:
    all_of_them = f"[...document.querySelectorAll({json.dumps(selector)})]"
    return f"{all_of_them}.find(one => one.innerText.includes({json.dumps(text)}))"


def _pages(port: int) -> list[dict[str, str]]:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/json/list") as answer:
        return [page for page in json.load(answer) if page["type"] == "page"]

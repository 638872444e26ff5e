"""Polling for tests: `wait_for` in synchronous code, `until` on an event loop.

Both return the first true value of the condition. The timeout only ends a test that hangs, so it is generous.
"""

import asyncio
import inspect
import time

WAIT_SECONDS = 30.0


def wait_for(condition, what="the condition", timeout=WAIT_SECONDS, interval=0.02):
    """Poll every `interval` seconds until the condition is true.

    `what` describes it in the failure message, and may be a function that returns the text.
    """
    deadline = time.monotonic() + timeout
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise _timed_out(what, timeout)
        time.sleep(interval)
    return value


async def until(condition, what="the condition", timeout=WAIT_SECONDS):
    """Poll until the condition, which may return an awaitable, is true.

    The timeout uses the event loop's clock, which a test may control.
    """
    loop = asyncio.get_running_loop()
    started = loop.time()
    while True:
        value = condition()
        if value := (await value if inspect.isawaitable(value) else value):
            return value
        waited = loop.time() - started
        if waited > timeout:
            raise _timed_out(what, timeout)
        await asyncio.sleep(0.001 if waited < 0.1 else 0.01)


def growing_timeouts(first=0.15):
    """Yield timeouts that double, for a test of a timeout whose clock cannot be moved, as in grpcio or another process.

    Such a test needs something to happen before the timeout expires, which a busy machine may prevent. It leaves the
    loop once that has happened, and only then checks the outcome.
    """
    timeout = first
    while timeout < WAIT_SECONDS:
        yield timeout
        timeout *= 2
    raise _timed_out("a timeout that is long enough", WAIT_SECONDS)


def _timed_out(what, timeout):
    return AssertionError(f"waited {timeout:.0f} s for: {what() if callable(what) else what}")

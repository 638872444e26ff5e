"""Deadlines and cancellations stop a call at both ends, and leak nothing."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import MagicMock

import grpc
import grpc.aio
import pytest

from kvstore.rpc.server.fast_path.unary_calls import UnaryCall
from tests.kvstore.rpc import raw
from tests.kvstore.rpc.ends import Ends, Status, echo, error_of, method, soon
from tests.support.waiting import growing_timeouts, until

Code = grpc.StatusCode
SHORT = 0.15  # seconds; long enough for a call to arrive


def is_deadline(status: Status) -> bool:
    """Match the text loosely: grpc-core words it differently before the stream opens, and so may the server."""
    return status.code is Code.DEADLINE_EXCEEDED and "deadline exceeded" in (status.details or "").lower()


class Witness:
    """Handlers of each arity that wait forever, and count their starts and cancellations."""

    def __init__(self) -> None:
        self.began = 0
        self.cancelled = 0
        self.remaining: list[float | None] = []

    async def unary(self, _: Any, context: Any) -> bytes:
        await self._wait(context)
        return b""

    async def stream(self, _: Any, context: Any) -> AsyncIterator[bytes]:
        yield b"first"
        await self._wait(context)

    async def reading(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        self.began += 1
        try:
            async for _ in requests:
                pass
        finally:
            self.cancelled += 1  # with grpc.aio, a cancellation may just end the request iterator
        return b""

    async def _wait(self, context: Any) -> None:
        self.began += 1
        self.remaining.append(context.time_remaining())
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise

    def behaviours(self) -> dict[str, Any]:
        return {
            "unary_unary": self.unary,
            "unary_stream": self.stream,
            "stream_unary": self.reading,
            "stream_stream": self.stream,
        }


async def expire_in_handler(ends: Ends, arity: str) -> tuple[Witness, Status, float]:
    """Let the deadline of a call expire while its handler runs. Also return the call's status and its timeout."""
    for timeout in growing_timeouts():
        witness = Witness()
        call = method(await ends.connect(**witness.behaviours()), arity)
        if arity == "stream_unary":
            status = await error_of(call(one_request_then_silence(), timeout=timeout))
        elif arity == "unary_stream":
            status = await error_of(read_all(call(b"", timeout=timeout)))
        else:
            status = await error_of(call(b"", timeout=timeout))
        if witness.began:
            break
    return witness, status, timeout


async def one_request_then_silence() -> AsyncIterator[bytes]:
    yield b"a"
    await asyncio.Event().wait()


async def read_all(call: Any) -> None:
    async for response in call:
        assert response == b"first"


@pytest.mark.also_tls
@pytest.mark.parametrize("arity", ["unary_unary", "unary_stream", "stream_unary"])
async def test_expired_deadline_fails_the_call_and_cancels_its_handler(ends: Ends, arity: str) -> None:
    witness, status, timeout = await expire_in_handler(ends, arity)
    assert is_deadline(status)
    await until(lambda: witness.cancelled == 1)
    if arity != "stream_unary":
        assert 0 <= witness.remaining[0] <= timeout * 1.02 + 0.05


async def test_call_with_a_past_deadline_fails(ends: Ends) -> None:
    witness = Witness()
    channel = await ends.connect(**witness.behaviours())
    for timeout in (0, -1):
        status = await error_of(method(channel, "unary_unary")(b"", timeout=timeout))
        assert is_deadline(status)


async def test_handler_sees_the_remaining_time_of_its_call(ends: Ends) -> None:
    seen: list[float | None] = []

    async def look(request: bytes, context: Any) -> bytes:
        seen.append(context.time_remaining())
        return request

    channel = await ends.connect(unary_unary=look)
    timeouts = [29.25, 100, 1e4, 1e6, None]
    began = time.monotonic()
    for timeout in timeouts:
        await method(channel, "unary_unary")(b"", timeout=timeout)
    for timeout, remaining in zip(timeouts, seen, strict=True):
        if timeout is None:
            assert remaining is None
        else:
            # The timeout is rounded up on the wire: to 8 digits by the native client, and to 3 digits by grpc-core.
            assert remaining is not None
            assert timeout - (time.monotonic() - began) - 0.01 <= remaining <= timeout * 1.02 + 0.1


async def test_calls_that_finish_before_their_deadlines_succeed(ends: Ends) -> None:
    channel = await ends.connect(unary_unary=echo)
    calls = [method(channel, "unary_unary")(b"%d" % number, timeout=30 + number) for number in range(50)]
    assert await asyncio.gather(*calls) == [b"%d" % number for number in range(50)]


@pytest.mark.also_tls
async def test_client_cancellation_cancels_the_handler(ends: Ends) -> None:
    witness = Witness()
    channel = await ends.connect(**witness.behaviours())
    call = method(channel, "unary_unary")(b"")
    await until(lambda: witness.began == 1)
    assert call.cancel()
    assert call.cancelled()
    assert call.done()
    assert not call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    assert (await call.code(), await call.details()) == (Code.CANCELLED, "Locally cancelled by application!")
    await until(lambda: witness.cancelled == 1)


async def test_call_of_each_arity_can_be_cancelled(ends: Ends) -> None:
    witness = Witness()
    channel = await ends.connect(**witness.behaviours())
    for count, (arity, arguments) in enumerate(
        [("unary_unary", (b"",)), ("unary_stream", (b"",)), ("stream_unary", ()), ("stream_stream", ())], 1
    ):
        call = method(channel, arity)(*arguments)
        if arity == "stream_unary":
            await call.write(b"a")
        await until(lambda count=count: witness.began == count)
        if arity.endswith("stream"):
            assert await call.read() == b"first"
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call.read()
        else:
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
        assert await call.code() is Code.CANCELLED
        await until(lambda count=count: witness.cancelled == count)


async def test_cancelling_the_awaiting_task_cancels_the_call(ends: Ends) -> None:
    """asyncio.wait_for and TaskGroup cancel the waiting task, and that cancellation must reach the server."""
    witness = Witness()
    channel = await ends.connect(**witness.behaviours())
    waiting = asyncio.ensure_future(_awaited(method(channel, "unary_unary")(b"")))
    await until(lambda: witness.began == 1)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    await until(lambda: witness.cancelled == 1)
    call = method(channel, "unary_stream")(b"")
    await call.read()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(call.read(), SHORT)
    assert call.cancelled()
    await until(lambda: witness.cancelled == 2)


async def _awaited(call: Any) -> Any:
    return await call


async def test_call_cancelled_before_sending_leaves_the_channel_usable(ends: Ends) -> None:
    channel = await ends.connect(unary_unary=echo)
    for _ in range(20):
        call = method(channel, "unary_unary")(b"a")
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
    assert await method(channel, "unary_unary")(b"next") == b"next"


async def test_cancelled_handler_can_await_in_its_finally_block(ends: Ends) -> None:
    cleaned = asyncio.Event()
    began = asyncio.Event()

    async def careful(request: bytes, context: Any) -> bytes:
        try:
            began.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned.set()
        return b""

    channel = await ends.connect(unary_unary=careful)
    call = method(channel, "unary_unary")(b"")
    await soon(began.wait())
    call.cancel()
    await soon(cleaned.wait())


async def test_handler_generator_is_closed_when_its_client_cancels(ends: Ends) -> None:
    closed = asyncio.Event()

    async def endless(request: bytes, context: Any) -> AsyncIterator[bytes]:
        try:
            while True:
                yield b"x" * 1000
        finally:
            closed.set()

    channel = await ends.connect(unary_stream=endless)
    call = method(channel, "unary_stream")(b"")
    for _ in range(10):
        await call.read()
    call.cancel()
    await soon(closed.wait())


async def test_deadline_stops_a_handler_that_is_blocked_on_writing(ends: Ends) -> None:
    """The handler is blocked because its client does not read."""
    began = asyncio.Event()
    cancelled = asyncio.Event()

    async def flood(request: bytes, context: Any) -> AsyncIterator[bytes]:
        began.set()
        try:
            while True:
                yield b"x" * 100_000
        finally:
            cancelled.set()

    channel = await ends.connect(unary_stream=flood, unary_unary=echo)
    for timeout in growing_timeouts():
        call = method(channel, "unary_stream")(b"", timeout=timeout)
        assert await call.code() is Code.DEADLINE_EXCEEDED
        if began.is_set():
            break
    await soon(cancelled.wait())
    assert await method(channel, "unary_unary")(b"next") == b"next"


async def test_cancelled_and_expired_calls_leak_no_asyncio_tasks(ends: Ends) -> None:
    witness, _, _ = await expire_in_handler(ends, "unary_unary")
    await until(lambda: witness.cancelled == 1)
    channel = ends.channel()
    await channel.channel_ready()
    before = len(asyncio.all_tasks())
    calls = [method(channel, "unary_stream")(b"") for _ in range(30)]
    for call in calls:
        await call.read()
        call.cancel()
    await until(lambda: witness.cancelled == 31)
    del calls, call
    await until(lambda: len(asyncio.all_tasks()) <= before)


def test_request_that_arrives_after_its_deadline_is_not_batched() -> None:
    unary_method = MagicMock(bytes_max=100)
    call = UnaryCall(unary_method, session=MagicMock(), stream_id=1, head=MagicMock())
    call.expire()
    call.on_data(raw.message(b"late"), is_last=True)
    unary_method.add_to_batch.assert_not_called()

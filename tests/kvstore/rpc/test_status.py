"""Tests the final status of calls: codes, messages, exceptions in handlers, and unknown methods."""

import asyncio
import copy
import pickle
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import pytest

from tests.kvstore.rpc.ends import EOF, Ends, echo, error_of, method, own, status_of
from tests.kvstore.rpc.pairs import GRPCIO, NATIVE
from tests.support.waiting import until

Code = grpc.StatusCode
TEXTS = [
    "",
    "plain",
    "with % and %41 and 100%",
    "zwei\nZeilen\r\n",
    "é ü 日本語 🎉",
    "tab\tbell\x07",
    " spaces ",
    "x" * 4000,
]


async def consumed(requests: Any) -> None:
    """Read all requests. A grpcio client that is still writing reports "Internal error from Core", not the status."""
    if not isinstance(requests, bytes):
        assert [request async for request in requests] == [b""]


@pytest.mark.parametrize("text", TEXTS, ids=lambda text: repr(text)[:14])
async def test_status_message_arrives_unchanged(ends: Ends, text: str) -> None:
    # grpcio sends spaces at the ends of a header's value, and libnghttp2 refuses them as HTTP/2 requires.
    is_refused = text != text.strip(" ") and (ends.pair.server, ends.pair.client) == (GRPCIO, NATIVE)
    reset = (Code.INTERNAL, "Received RST_STREAM with error code 1 (PROTOCOL_ERROR)")

    async def fail(request: bytes, context: Any) -> bytes:
        if request:
            await context.send_initial_metadata(())
        await context.abort(Code.ABORTED, text)
        raise AssertionError

    channel = await ends.connect(unary_unary=fail)
    for request in (b"", b"headers first"):
        status = await error_of(method(channel, "unary_unary")(request))
        assert (status.code, status.details) == (reset if is_refused else (Code.ABORTED, text))


@pytest.mark.also_tls
async def test_each_status_code_reaches_the_client(ends: Ends) -> None:
    by_number = {code.value[0]: code for code in Code}

    async def fail(request: bytes, context: Any) -> bytes:
        await context.abort(by_number[int(request)], f"code {int(request)}")
        raise AssertionError

    channel = await ends.connect(unary_unary=fail)
    for number, code in by_number.items():
        if code is not Code.OK:
            status = await error_of(method(channel, "unary_unary")(b"%d" % number))
            assert (status.code, status.details) == (code, f"code {number}")


async def test_set_code_fails_the_call_without_an_exception(ends: Ends) -> None:
    """A unary response is dropped, but the messages that a stream has already sent arrive."""

    async def quiet(request: bytes, context: Any) -> bytes:
        context.set_code(Code.FAILED_PRECONDITION)
        context.set_details("not yet")
        return b"answer"

    async def stream(request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield b"one"
        context.set_code(Code.FAILED_PRECONDITION)
        context.set_details("not yet")

    channel = await ends.connect(unary_unary=quiet, unary_stream=stream)
    status = await error_of(method(channel, "unary_unary")(b""))
    assert (status.code, status.details) == (Code.FAILED_PRECONDITION, "not yet")
    call = method(channel, "unary_stream")(b"")
    assert await call.read() == b"one"
    status = await error_of(call.read())
    assert (status.code, status.details) == (Code.FAILED_PRECONDITION, "not yet")


async def test_details_of_a_successful_call_are_dropped(ends: Ends) -> None:
    async def fine(request: bytes, context: Any) -> bytes:
        context.set_details("all went well")
        return b"answer"

    channel = await ends.connect(unary_unary=fine)
    call = method(channel, "unary_unary")(b"")
    assert await call == b"answer"
    assert (await call.code(), await call.details()) == (Code.OK, ""), "success has no text"


async def test_abort_is_final_even_if_the_handler_catches_its_exception(ends: Ends) -> None:
    seen: list[str] = []

    async def stubborn(request: bytes, context: Any) -> bytes:
        context.set_trailing_metadata((("x-set", "before"),))
        try:
            await context.abort(Code.OUT_OF_RANGE, "first")
        except grpc.aio.AbortError as error:
            seen.append(f"abort {error}")
        for again in (context.write, context.send_initial_metadata):
            try:
                await again(())
            except grpc.aio.AbortError as error:
                seen.append(f"abort {error}")
        try:
            await context.abort(Code.INTERNAL, "second")
        except grpc.aio.UsageError as error:
            seen.append(str(error))
        return b"answer"

    channel = await ends.connect(unary_unary=stubborn)
    status = await error_of(method(channel, "unary_unary")(b""))
    assert (status.code, status.details) == (Code.OUT_OF_RANGE, "first")
    assert own(status.trailing) == [("x-set", "before")]
    await until(lambda: len(seen) == 4)
    assert seen == ["abort Locally aborted."] * 3 + ["Abort already called!"]


async def test_abort_sends_its_status_in_each_arity(ends: Ends) -> None:
    async def unary(requests: Any, context: Any) -> bytes:
        await consumed(requests)
        await context.abort(Code.ABORTED, "enough", (("x-why", "test"),))
        raise AssertionError

    async def stream(requests: Any, context: Any) -> AsyncIterator[bytes]:
        await consumed(requests)
        yield b"one"
        yield b"two"
        await context.abort(Code.ABORTED, "enough", (("x-why", "test"),))

    channel = await ends.connect(unary_unary=unary, stream_unary=unary, unary_stream=stream, stream_stream=stream)
    want = (Code.ABORTED, "enough", [("x-why", "test")])
    for arity, request in (("unary_unary", b""), ("stream_unary", iter([b""]))):
        status = await error_of(method(channel, arity)(request))
        assert (status.code, status.details, own(status.trailing)) == want
    for arity, request in (("unary_stream", b""), ("stream_stream", iter([b""]))):
        call = method(channel, arity)(request)
        assert [await call.read(), await call.read()] == [b"one", b"two"], "what was sent before the error arrives"
        assert await error_of(call.read()) == (status := await status_of(call))
        assert (status.code, status.details, own(status.trailing)) == want


async def test_exception_in_a_handler_fails_the_call_with_unknown(
    ends: Ends, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    """This matches grpc.aio's server. An RpcServer responds with INTERNAL instead (test_rpc_server.py)."""

    async def unary(requests: Any, context: Any) -> bytes:
        await consumed(requests)
        raise ValueError("of the test")

    async def stream(requests: Any, context: Any) -> AsyncIterator[bytes]:
        await consumed(requests)
        yield b"one"
        raise ValueError("of the test")

    channel = await ends.connect(unary_unary=unary, stream_unary=unary, unary_stream=stream, stream_stream=stream)
    text = "Unexpected <class 'ValueError'>: of the test"
    for arity, request in (("unary_unary", b""), ("stream_unary", iter([b""]))):
        status = await error_of(method(channel, arity)(request))
        assert (status.code, status.details) == (Code.UNKNOWN, text)
    for arity, request in (("unary_stream", b""), ("stream_stream", iter([b""]))):
        call = method(channel, arity)(request)
        assert await call.read() == b"one"
        status = await error_of(call.read())
        assert (status.code, status.details) == (Code.UNKNOWN, text)
    assert "of the test" in caplog.text + "".join(capfd.readouterr()), "its traceback is in the log"


async def test_an_exception_after_set_code_keeps_the_code(ends: Ends) -> None:
    async def fail(request: bytes, context: Any) -> bytes:
        context.set_code(Code.DATA_LOSS)
        if request:
            context.set_details("chosen")
        raise ValueError("of the test")

    channel = await ends.connect(unary_unary=fail)
    status = await error_of(method(channel, "unary_unary")(b""))
    assert (status.code, status.details) == (Code.DATA_LOSS, "Unexpected <class 'ValueError'>: of the test")


async def test_unknown_method_fails_with_unimplemented(ends: Ends) -> None:
    channel = await ends.connect(unary_unary=echo)
    for path in ("/t.T/Nope", "/x.Y/Nope"):
        status = await error_of(channel.unary_unary(path)(b"x"))
        assert (status.code, status.details) == (Code.UNIMPLEMENTED, "Method not found!")
        call = channel.stream_stream(path)()
        status = await error_of(call.read())
        assert (status.code, status.details) == (Code.UNIMPLEMENTED, "Method not found!")
    assert await method(channel, "unary_unary")(b"next") == b"next"


async def test_first_registered_handler_of_a_method_serves_it(ends: Ends) -> None:
    async def other(request: bytes, context: Any) -> bytes:
        return b"other"

    server = ends.server(unary_unary=echo)
    again = {"unary_unary": grpc.unary_unary_rpc_method_handler(other)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.T", again),))
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.Other", again),))
    await ends.start(server)
    channel = ends.channel()
    assert await method(channel, "unary_unary")(b"x") == b"x"
    assert await channel.unary_unary("/t.Other/unary_unary")(b"x") == b"other"


async def test_failed_call_raises_grpcios_aio_rpc_error(ends: Ends) -> None:
    async def fail(request: bytes, context: Any) -> bytes:
        await context.abort(Code.NOT_FOUND, "gone", (("x-a", "1"),))
        raise AssertionError

    channel = await ends.connect(unary_unary=fail)
    with pytest.raises(grpc.RpcError) as caught:
        await method(channel, "unary_unary")(b"")
    error = caught.value
    assert type(error) is grpc.aio.AioRpcError
    assert str(error).startswith(
        '<AioRpcError of RPC that terminated with:\n\tstatus = StatusCode.NOT_FOUND\n\tdetails = "gone"\n'
    )
    assert isinstance(error.trailing_metadata(), grpc.aio.Metadata)
    assert isinstance(error.initial_metadata(), grpc.aio.Metadata)
    assert isinstance(error.debug_error_string(), str)
    assert pickle.loads(pickle.dumps(error)).details() == copy.copy(error).details() == "gone"


async def test_reading_a_finished_stream_repeats_eof_or_its_error(ends: Ends) -> None:

    async def fail(request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield b"one"
        if request:
            await context.abort(Code.NOT_FOUND, "gone")

    channel = await ends.connect(unary_stream=fail)
    call = method(channel, "unary_stream")(b"fail")
    assert await call.read() == b"one"
    for _ in range(2):
        assert (await error_of(call.read())).details == "gone"
    assert await call.code() is Code.NOT_FOUND
    fine = method(channel, "unary_stream")(b"")
    assert [await fine.read(), await fine.read(), await fine.read()] == [b"one", EOF, EOF]


async def test_failed_call_that_is_never_awaited_logs_no_warning(ends: Ends, caplog: pytest.LogCaptureFixture) -> None:
    async def fail(request: bytes, context: Any) -> bytes:
        await context.abort(Code.NOT_FOUND, "gone")
        raise AssertionError

    channel = await ends.connect(unary_unary=fail)
    calls = [method(channel, "unary_unary")(b"") for _ in range(5)]
    await until(lambda: all(call.done() for call in calls))
    calls.clear()
    await asyncio.sleep(0)
    assert "never retrieved" not in caplog.text


async def test_response_serializer_error_fails_the_call_with_unknown(ends: Ends) -> None:

    def cannot(answer: object) -> bytes:
        raise TypeError("of the test")

    handler = grpc.unary_unary_rpc_method_handler(echo, None, cannot)
    server = ends.server()
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.Odd", {"M": handler}),))
    await ends.start(server)
    status = await error_of(ends.channel().unary_unary("/t.Odd/M")(b"x"))
    assert (status.code, status.details) == (Code.UNKNOWN, "Unexpected <class 'TypeError'>: of the test")


async def test_request_deserializer_error_fails_the_call_with_unknown(ends: Ends) -> None:
    handler = grpc.unary_unary_rpc_method_handler(echo, int, None)
    server = ends.server()
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.Odd", {"M": handler}),))
    await ends.start(server)
    status = await error_of(ends.channel().unary_unary("/t.Odd/M")(b"x"))
    text = "Unexpected <class 'ValueError'>: invalid literal for int() with base 10: b'x'"
    assert (status.code, status.details) == (Code.UNKNOWN, text)

"""Fixtures of the conformance suite: `ends` for each pair of RPC implementations (pairs.py)."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from typing import Any

import pytest
import structlog

from tests.kvstore.rpc.ends import Ends
from tests.kvstore.rpc.pairs import GRPCIO, LOOPS, NATIVE, PAIRS, Pair, is_default
from tests.kvstore.rpc.services import Served
from tests.support.certificates import Certificates


def pytest_asyncio_loop_factories(item: pytest.Item) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    fixtures = getattr(item, "fixturenames", ())
    return LOOPS if "pair" in fixtures else {"uvloop": LOOPS["uvloop"]}


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "pair" in metafunc.fixturenames:
        metafunc.parametrize("pair", PAIRS, ids=str, indirect=True)


def pytest_itemcollected(item: pytest.Item) -> None:
    callspec = getattr(item, "callspec", None)
    pair = callspec.params.get("pair") if callspec is not None else None
    if isinstance(pair, Pair):
        loop = next(name for name in LOOPS if name in callspec.id)
        if not is_default(pair, loop, item.get_closest_marker("also_tls") is not None):
            item.add_marker(pytest.mark.long)


@pytest.fixture(autouse=True)
def plain_tracebacks() -> Iterator[None]:
    """Use plain tracebacks: handlers fail here on purpose, and structlog takes a second to format each traceback."""
    before = structlog.get_config()
    renderer = structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback)
    structlog.configure(processors=[*before["processors"][:-1], renderer])
    yield
    structlog.configure(**before)


@pytest.fixture
def pair(request: pytest.FixtureRequest) -> Pair:
    found: Pair = request.param
    return found


@pytest.fixture
async def ends(pair: Pair, certificates: Certificates) -> AsyncIterator[Ends]:
    ends = Ends(pair, certificates)
    yield ends
    await ends.close()


@pytest.fixture
async def raw(certificates: Certificates) -> AsyncIterator[Callable[..., Awaitable[Served]]]:
    """Yield a factory of native servers for the raw peers of raw.py. Each server must still respond after the test."""
    pair = Pair(NATIVE, GRPCIO, tls=False)
    made: list[Served] = []
    ends = Ends(pair, certificates)

    async def make(**options: Any) -> Served:
        served = Served(ends, **options)
        await ends.start_rpc(served.server)
        served.channel = ends.rpc_channel()
        served.port = ends.port
        made.append(served)
        return served

    yield make
    for served in made:
        assert await served.ask(b"alive", wait_for_ready=True) == b"alive"
    await ends.close()

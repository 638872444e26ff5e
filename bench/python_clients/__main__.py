"""`make bench WHAT=python`: compares Python clients on three members, in separate processes and alternating turns.

python -m bench.python_clients others [--turns N]    Client beside aetcd, and SyncClient beside etcd-sdk-python
python -m bench.python_clients keys [--turns N]      Client with and without idempotency keys
python -m bench.python_clients release --python P    this client beside the release that is installed for the Python P

The clients from PyPI are installed into `build/bench-python`.
"""

import argparse
import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

from bench.clusters import cluster
from bench.external import run
from bench.turns import Numbers, compare

HERE: Final = Path(__file__).parent
VENV: Final = HERE.parents[1] / "build" / "bench-python"
TURN_SECONDS: Final = 0.15
INSTALL_SECONDS: Final = 300.0

Row = tuple[str, int]  # an operation, and the number of callers
Side = tuple[str, str]  # a Python, and a library of caller.py
ONE_CALLER: Final = [("put", 1), ("get", 1)]
FIFTY_CALLERS: Final = [("put", 50), ("get", 50)]
PUBLISH: Final = ("publish", 500)


async def _install() -> str:
    """Return the Python that has the clients from PyPI."""
    python = str(VENV / "bin" / "python")
    if not list(VENV.glob("lib/*/site-packages/pyetcd")):
        for command in (
            [sys.executable, "-m", "venv", str(VENV)],
            [python, "-m", "pip", "install", "-q", "-r", str(HERE / "requirements.txt")],
        ):
            code, output = await run(*command, seconds=INSTALL_SECONDS)
            if code:
                sys.exit(f"the etcd clients cannot be installed: {output[-500:]}")
    return python


@asynccontextmanager
async def _caller(side: Side, endpoints: str, rows: list[Row]) -> AsyncIterator[Callable[[], Awaitable[Numbers]]]:
    """Yield a function that measures one turn of each row."""
    python, library = side
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        python, HERE / "caller.py", library, endpoints, stdin=pipe, stdout=pipe
    )

    async def turn() -> Numbers:
        assert process.stdin is not None
        assert process.stdout is not None
        numbers = {}
        for operation, callers in rows:
            process.stdin.write(f"{operation} {callers} {TURN_SECONDS}\n".encode())
            answer = await process.stdout.readline()
            if not answer:
                sys.exit(f"{library} failed in {operation}-{callers}")
            calls, seconds, cpu_seconds = map(float, answer.split())
            numbers[f"{operation}-{callers}, calls/s"] = calls / seconds
            numbers[f"{operation}-{callers}, caller's CPU per call, µs"] = 1e6 * cpu_seconds / calls
        return numbers

    try:
        yield turn
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _tables(what: str, release: str) -> list[tuple[dict[str, Side], list[Row]]]:
    ours = (sys.executable, "Client")
    blocking = (sys.executable, "SyncClient")
    if what == "keys":
        return [({"without keys": (sys.executable, "Client without keys"), "with keys": ours}, [("put", 50), PUBLISH])]
    if what == "release":
        return [
            ({"that Client": (release, "Client"), "this Client": ours}, [("put", 50), PUBLISH]),
            ({"that SyncClient": (release, "SyncClient"), "this SyncClient": blocking}, ONE_CALLER),
        ]
    python = await _install()
    return [
        ({"aetcd": (python, "aetcd"), "Client": ours}, ONE_CALLER + FIFTY_CALLERS),
        ({"etcd-sdk-python": (python, "pyetcd"), "SyncClient": blocking}, ONE_CALLER),
    ]


async def measure(options: argparse.Namespace) -> None:
    tables = await _tables(options.what, options.python)
    async with cluster("kvstore", size=options.members) as (members, leader):
        # The leader comes first, because the clients from PyPI use only one member.
        urls = members.urls[leader:] + members.urls[:leader]
        endpoints = ",".join(url.removeprefix("http://") for url in urls)
        for sides, rows in tables:
            async with AsyncExitStack() as stack:
                turns = {name: await stack.enter_async_context(_caller(sides[name], endpoints, rows)) for name in sides}
                await compare(turns, options.turns)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("others", "keys", "release"))
    parser.add_argument("--turns", type=int, default=32)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--python", help="a Python that has another release of kvstore installed")
    options = parser.parse_args()
    if options.what == "release" and not options.python:
        parser.error("release needs --python")
    asyncio.run(measure(options))


if __name__ == "__main__":
    main()

"""The load tests `kvctl check perf` and `kvctl check datascale`, which match etcdctl's."""

import asyncio
import os
import random
import ssl
import urllib.request
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from statistics import pstdev
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.cli.progress import Progress
from kvstore.client.errors import ClientError
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.failures import ExitCode, Failure, usage
from kvstore.kvctl.formats import write
from kvstore.kvctl.settings import Settings

if TYPE_CHECKING:
    from kvstore.client import Client

KEY_BYTES: Final = 256
VALUE_BYTES: Final = 1024
UNLIMITED_RATE: Final = 0
LOADS: Final = {"s": "s", "small": "s", "m": "m", "medium": "m", "l": "l", "large": "l", "xl": "xl", "xlarge": "xl"}

# The puts per second and the number of clients for each load of `check perf`.
RATES: Final = {"s": (150, 50), "m": (1000, 200), "l": (8000, 500), "xl": (15000, 1000)}
SHARE_MIN: Final = 0.9  # `check perf` fails unless it exceeds this fraction of the target rate
SLOWEST_SECONDS: Final = 0.5  # `check perf` fails if a put takes longer
DEVIATION_SECONDS: Final = 0.1  # `check perf` fails if the standard deviation of the latencies is higher

# The number of keys and of clients for each load of `check datascale`.
SCALES: Final = {"s": (10_000, 50), "m": (100_000, 200), "l": (1_000_000, 500), "xl": (3_000_000, 1000)}
METRIC: Final = b"process_resident_memory_bytes"

TestPrefix = Annotated[
    str, typer.Option(help="Write the keys under this prefix. It must be empty, and is cleared afterwards.")
]
AutoCompact = Annotated[bool, typer.Option("--auto-compact", help="Compact at the end.")]
AutoDefrag = Annotated[
    bool, typer.Option("--auto-defrag", help="Accepted for compatibility with etcdctl; has no effect.")
]


def load_name(text: str) -> str:
    if text not in LOADS:
        raise usage(f"--load={text}: must be s, m, l or xl")
    return LOADS[text]


@dataclass(slots=True)
class Outcome:
    """The result of one load test."""

    seconds: float = 0.0
    latencies: list[float] = field(default_factory=list)  # the seconds that each successful put took
    failures: dict[str, int] = field(default_factory=dict)  # the number of failed puts, by error message

    @property
    def rate(self) -> float:
        return len(self.latencies) / self.seconds if self.seconds else 0.0

    @property
    def slowest(self) -> float:
        return max(self.latencies, default=0.0)

    @property
    def deviation(self) -> float:
        return pstdev(self.latencies) if self.latencies else 0.0

    def failure_lines(self) -> list[str]:
        errors = [f"FAIL: ERROR({text}) -> {count}" for text, count in sorted(self.failures.items())]
        return ["FAIL: too many errors", *errors] if errors else []


@asynccontextmanager
async def _load_clients(context: Context, count: int, prefix: str, compact: bool) -> AsyncIterator[list[Client]]:
    """Yield the clients for a load test. The prefix must be empty, and is cleared afterwards."""
    raw_prefix = os.fsencode(prefix)
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(context.new_client()) for _ in range(count)]
        if (await clients[0].get(raw_prefix, prefix=True, count_only=True)).count:
            raise Failure(f"{prefix} has keys; delete them with `kvctl del {prefix} --prefix` first")
        try:
            yield clients
        finally:
            deleted = await clients[0].delete(raw_prefix, prefix=True, timeout=60)
        if compact:
            await clients[0].compact(deleted.header.revision)


async def put_all(clients: list[Client], prefix: bytes, count: int, rate: float, progress: Progress) -> Outcome:
    """Put `count` random keys, at most `rate` per second (0 is unlimited). Each client has one request in flight."""
    outcome = Outcome()
    loop = asyncio.get_running_loop()
    numbers = iter(range(count))  # shared by the workers, so that each put is made once
    began = loop.time()

    async def worker(client: Client) -> None:
        for number in numbers:
            if rate:
                await asyncio.sleep(began + number / rate - loop.time())
            key = prefix + random.randbytes(KEY_BYTES)
            sent = loop.time()
            try:
                await client.put(key, bytes(VALUE_BYTES))
            except ClientError as error:
                outcome.failures[error.message] = outcome.failures.get(error.message, 0) + 1
            else:
                outcome.latencies.append(loop.time() - sent)
            progress.advance()

    async with asyncio.TaskGroup() as group:
        for client in clients:
            group.create_task(worker(client))
    outcome.seconds = loop.time() - began
    return outcome


async def check_perf(
    context: SimpleOrJson,
    load: Annotated[str, typer.Option(help="s, m, l or xl: 150, 1000, 8000 or 15000 puts per second.")] = "s",
    prefix: TestPrefix = "/etcdctl-check-perf/",
    duration: Annotated[int, typer.Option(min=1, help="Duration of the test in seconds.")] = 60,
    auto_compact: AutoCompact = False,
    auto_defrag: AutoDefrag = False,
) -> None:
    """Write at a fixed rate for a minute, and report whether the cluster keeps up.

    All clients run in this one process, so kvctl itself may be the bottleneck for the loads l and xl.

    Examples:

    kvctl check perf

    kvctl check perf --load m --auto-compact
    """
    rate, client_count = RATES[load_name(load)]
    async with _load_clients(context, client_count, prefix, auto_compact) as clients:
        with Progress("check perf", rate * duration) as progress:
            outcome = await put_all(clients, os.fsencode(prefix), rate * duration, rate, progress)
    lines, passed = evaluate(outcome, rate)
    document = {
        "pass": passed,
        "writes_per_second": outcome.rate,
        "slowest_seconds": outcome.slowest,
        "stddev_seconds": outcome.deviation,
        "errors": outcome.failures,
    }
    context.show(document, *lines, "PASS" if passed else "FAIL")
    if not passed:
        raise typer.Exit(ExitCode.ERROR)


def evaluate(outcome: Outcome, rate: int) -> tuple[list[str], bool]:
    """Return the report lines that etcdctl would print, and whether its thresholds are met."""
    lines = outcome.failure_lines()
    speed = int(outcome.rate) + 1  # rounded as etcdctl does
    if outcome.rate / rate > SHARE_MIN:
        lines.append(f"PASS: Throughput is {speed} writes/s")
    else:
        lines.append(f"FAIL: Throughput too low: {speed} writes/s")

    if outcome.slowest <= SLOWEST_SECONDS:
        lines.append(f"PASS: Slowest request took {outcome.slowest:f}s")
    else:
        lines.append(f"Slowest request took too long: {outcome.slowest:f}s")

    deviation = outcome.deviation
    if deviation <= DEVIATION_SECONDS:
        lines.append(f"PASS: Stddev is {deviation:f}s")
    else:
        lines.append(f"Stddev too high: {deviation:f}s")
    return lines, all(line.startswith("PASS") for line in lines)


async def check_datascale(
    context: SimpleOrJson,
    load: Annotated[str, typer.Option(help="s, m, l or xl: 10,000, 100,000, a million or three million keys.")] = "s",
    prefix: TestPrefix = "/etcdctl-check-datascale/",
    auto_compact: AutoCompact = False,
    auto_defrag: AutoDefrag = False,
) -> None:
    """Write many keys, and report how much the memory use of the first endpoint's member grows.

    Examples:

    kvctl check datascale

    kvctl check datascale --load m --auto-compact
    """
    key_count, client_count = SCALES[load_name(load)]
    async with _load_clients(context, client_count, prefix, auto_compact) as clients:
        before = await asyncio.to_thread(resident_bytes, context.settings)
        size = f"{key_count} key-value pairs, {VALUE_BYTES} bytes per key-value, {client_count} concurrent clients"
        if not context.is_json:
            write(f"Start data scale check for work load [{size}].")
        with Progress("check datascale", key_count) as progress:
            outcome = await put_all(clients, os.fsencode(prefix), key_count, UNLIMITED_RATE, progress)
        after = await asyncio.to_thread(resident_bytes, context.settings)
    used_megabytes = (after - before) / (1 << 20)
    lines = outcome.failure_lines() or [f"PASS: Approximate system memory used : {used_megabytes:.2f} MB."]
    context.show({"memory_megabytes": used_megabytes, "errors": outcome.failures}, *lines)
    if outcome.failures:
        raise typer.Exit(ExitCode.ERROR)


def resident_bytes(settings: Settings) -> float:
    """Return the resident memory of the first endpoint's member, read from its /metrics."""
    url = settings.endpoints[0]
    if "://" not in url:
        scheme = "https" if settings.asks_for_tls else "http"
        url = f"{scheme}://{url}"

    tls = None
    if url.startswith("https://"):
        from kvstore.rpc.own_certificate import load_key_pair
        from kvstore.rpc.tls import client_context

        tls = client_context(settings.cacert)
        if settings.cert is not None:
            load_key_pair(tls, settings.cert, settings.key)
        if settings.insecure_skip_tls_verify:
            tls.check_hostname = False
            tls.verify_mode = ssl.CERT_NONE

    with urllib.request.urlopen(f"{url}/metrics", timeout=settings.command_timeout, context=tls) as response:
        for line in response:
            if line.startswith(METRIC + b" "):  # the line is "NAME VALUE"
                return float(line.split()[1])
    raise Failure(f"{url}/metrics has no {METRIC.decode()}; the endpoint must be a member's client port")

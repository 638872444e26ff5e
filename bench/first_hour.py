"""`make bench WHAT=first-hour`: walks through a new user's first steps, with a wheel installed outside the checkout.

It starts `kvstore local`, uses the web UI with 100,000 keys in Chromium, runs an example project's tests, and compares
a member with and without the web UI. A wrong result is an error. Times are only printed, because they depend on the
machine.
"""

import argparse
import asyncio
import os
import platform
import re
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Final, final

from bench import first_page, measure
from bench.__main__ import event_loop
from bench.clusters import COMMANDS, Members
from bench.rows import PUT
from kvstore.client import SyncClient
from tests.support.browser import PROGRAM
from tests.support.installs import ROOT, environment, installed, local, run, wheel
from tests.support.ports import ports_in_a_row

START_SECONDS: Final = 60.0
PAGES: Final = {"on": [], "off": ["--enable-ui=false"]}
KIB: Final = 1024

# Times the store fixtures in the example project's tests, and in twenty more tests.
CONFTEST: Final = """
import time, pytest

@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    began = time.perf_counter()
    result = yield
    if fixturedef.argname in ("_kvstores", "kvstore", "kvstore_cluster"):
        print(f"\\n{fixturedef.argname} took {time.perf_counter() - began:.4f} s")
    return result
"""
EMPTY: Final = """
import pytest
from kvstore.client import SyncClient

@pytest.mark.parametrize("number", range(20))
def test_each_store_is_empty(kvstore, number):
    with SyncClient(kvstore) as client:
        assert client.get("", prefix=True).count == 0
        client.put("color", "green")
"""


class Table:
    """Prints results as they arrive, in aligned columns."""

    def title(self, text: str) -> None:
        print(f"\n{text}", flush=True)

    def line(self, what: str, *found: str) -> None:
        print(f"  {what:52}" + "".join([f"{one:>16}" for one in found]), flush=True)


def duration(seconds: float) -> str:
    return f"{seconds * 1000:,.0f} ms" if seconds < 1 else f"{seconds:.1f} s"


def use_page(programs: Path, folder: Path, table: Table) -> None:
    began = time.perf_counter()
    port = ports_in_a_row(6)
    with local([programs / "kvstore"], folder, port, environment()) as address, SyncClient(address) as client:
        table.line("kvstore local, until three members serve", duration(time.perf_counter() - began))
        began = time.perf_counter()
        first_page.fill(client)
        table.line("write 100,000 keys, one of them 1 MiB", duration(time.perf_counter() - began))
        if PROGRAM is None:
            raise SystemExit("There is no Chromium to look at the page with: apt install chromium")
        for what, seconds in first_page.use(folder / "profile", f"http://{address}", client).items():
            table.line(what, duration(seconds))


def run_example(programs: Path, folder: Path, table: Table) -> None:
    """Copy examples/testing as a user would, run its tests, and report how long the fixtures take."""
    project = folder / "project"
    shutil.copytree(ROOT / "examples" / "testing", project, ignore=shutil.ignore_patterns("__pycache__"))
    (project / "conftest.py").write_text(CONFTEST)
    (project / "test_empty.py").write_text(EMPTY)
    output = run(programs / "pytest", "-s", folder=project)
    found: dict[str, list[float]] = {}
    for name, seconds in re.findall(r"^(\w+) took (\S+) s$", output, re.MULTILINE):
        found.setdefault(name, []).append(float(seconds))
    first, *later = found["kvstore"]
    table.line("tests that passed", re.findall(r"(\d+) passed", output)[0])
    table.line("the first store", duration(found["_kvstores"][0] + first))
    table.line(f"each of the next {len(later)}: median", duration(statistics.median(later)))
    table.line("... the slowest (wanted: under 50 ms)", duration(max(later)))
    table.line("a cluster of three", duration(found["kvstore_cluster"][0]))


@final
class Alone(Members):
    """A single member that runs from the installed wheel."""

    def __init__(self, programs: Path, folder: Path, flags: list[str]) -> None:
        super().__init__("kvstore", folder, size=1)
        self._program = [str(programs / "python"), "-I", "-m", "kvstore", "serve"]  # -I: nothing from the checkout
        self._flags = flags

    def command(self, number: int) -> list[str]:
        return [*self._program, *super().command(number)[len(COMMANDS["kvstore"]) :], *self._flags]

    async def first_answer(self) -> float:
        """Start the member, and return the seconds until it is the leader."""
        began = time.perf_counter()
        self.start_member(0)
        while (state := await self.state(0)) is None or not state.leader:
            if time.perf_counter() - began > START_SECONDS:
                raise TimeoutError(f"the member does not answer\n{self.log_tail()}")
            await asyncio.sleep(0.002)
        return time.perf_counter() - began


def own_memory(pid: int) -> float:
    """Return a process's proportional set size (PSS) in MiB: its private memory and its share of shared memory."""
    found = re.search(r"^Pss:\s+(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE)
    assert found is not None
    return int(found[1]) / KIB


async def one_turn(programs: Path, flags: list[str]) -> dict[str, float]:
    """Start a new member, and measure its start time, memory and put rate."""
    with tempfile.TemporaryDirectory(prefix="first-hour-") as folder:
        members = Alone(programs, Path(folder), flags)
        try:
            start = await members.first_answer()
            idle = await measure.idle(measure.Scene(members, 0, measure.Effort()))
            memory = own_memory(members.pids[0])
            scene = measure.Scene(members, 0, measure.Effort(seconds=3.0))
            puts = await measure.closed(scene, PUT, connections=50)
        finally:
            await members.close()
    return {"start": start, "rss": idle["rss_mb"], "pss": memory, "puts": puts["rate"], "p99": puts["p99_ms"]}


async def compare(programs: Path, rounds: int, table: Table) -> None:
    """Compare members with and without the web UI, in alternating turns."""
    found: dict[str, list[dict[str, float]]] = {name: [] for name in PAGES}
    for number in range(rounds):
        for name in sorted(PAGES, reverse=number % 2 == 1):
            found[name].append(await one_turn(programs, PAGES[name]))
    table.line("", *(f"page {name}" for name in found))
    for what, metric, form in (
        ("start, until it answers", "start", "{:.2f} s"),
        ("memory when idle (RSS)", "rss", "{:.1f} MiB"),
        ("... its own part (PSS)", "pss", "{:.1f} MiB"),
        ("writes by 50 clients", "puts", "{:,.0f}/s"),
        ("... 99 of 100 take at most", "p99", "{:.1f} ms"),
    ):
        medians = [statistics.median([one[metric] for one in turns]) for turns in found.values()]
        table.line(what, *(form.format(median) for median in medians))


def main() -> int:
    parser = argparse.ArgumentParser(prog="first-hour", description="Check and time a new user's first steps.")
    parser.add_argument("--rounds", type=int, default=5, help="member starts with and without the web UI")
    options = parser.parse_args()
    table = Table()
    table.title(f"On {platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    with tempfile.TemporaryDirectory(prefix="first-hour-") as name:
        folder = Path(name)
        began = time.perf_counter()
        package = wheel(ROOT, folder)
        table.line("build the wheel", duration(time.perf_counter() - began))
        began = time.perf_counter()
        programs = installed(folder, package, "pytest")
        table.line("install it, with pytest, into a new environment", duration(time.perf_counter() - began))
        table.line("kvstore --version", run(programs / "kvstore", "--version", folder=folder).strip())
        table.title("The page in Chromium, with 100,000 keys")
        use_page(programs, folder, table)
        table.title("The tests of an example project, with the fixtures for pytest")
        run_example(programs, folder, table)
        table.title(f"A member with the page and without it, medians of {options.rounds} turns")
        event_loop()(compare(programs, options.rounds, table))
    return 0


if __name__ == "__main__":
    sys.exit(main())

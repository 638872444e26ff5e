"""python -m tests.jepsen.matrix: performs each planned run (plan.py).

The files of a run that does not pass are kept in build/jepsen/matrix, and the matrix continues.

Exit codes: 0 if all runs passed, 1 if one has a violation, 2 if none has but one is unchecked,
3 if this machine cannot run the test, and 130 if it was interrupted.
"""

from __future__ import annotations

import argparse
import random
import shutil
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any
from zlib import crc32

from bench.builds import update_compiled
from tests.jepsen.apart import HarnessFailedError, row, run
from tests.jepsen.backends import AUTO, BACKENDS, choose
from tests.jepsen.engine import EngineError, EngineOnly, chosen_build
from tests.jepsen.faults import FAULTS, NEMESES
from tests.jepsen.faults.scenarios import SCENARIOS
from tests.jepsen.guard import ROOT
from tests.jepsen.plan import EVERYTHING, SIZES, Job, plan
from tests.jepsen.probe import probe
from tests.jepsen.report import TOGETHER, quantiles
from tests.jepsen.run import possible
from tests.jepsen.verdicts import FAIL, RESUMED_SECONDS, UNDECIDED
from tests.jepsen.workloads import WORKLOADS
from tests.support.figures import note, note_failure, note_missing
from tools.evidence.records import RELEASE

FOLDER = ROOT / "build" / "jepsen" / "matrix"
TURNS = 2  # the minimum injections of each fault per run; it does not apply to runs with all faults
LOST_MAX = 5  # give up after this many harness failures in a row
HARNESS_FAILED = 2
CANNOT = 3
STOPPED = 130
LOST = f"harness: {FAIL}"  # stands for the verdicts of a run that left no report
# These verdicts mean that a run ended before its history was checked, or that the history was too short to prove much.
INCONCLUSIVE = (LOST, f"recovery: {FAIL}", f"operations: {FAIL}")


@dataclass
class Cell:
    """The result of one run."""

    workload: str
    nemesis: str
    seed: int
    seconds: float  # the planned time under faults
    members: int
    cluster_key: bool
    backend: str
    operations: dict[str, int]
    gaps: dict[str, list[float]]  # seconds without an acknowledged write, by kind of fault
    failed: list[str]  # the verdicts that did not pass
    took: float = 0.0  # the total duration in seconds
    build: str = "plain"  # "plain" or "compiled", as the members logged it
    injected: dict[str, int] = field(default_factory=dict)  # injections of each fault, including overlapping ones
    at_once: int = 1  # how many runs shared the machine, at most

    @property
    def job(self) -> Job:
        return Job(self.workload, self.nemesis, self.seed, self.seconds, self.members, self.cluster_key)

    @property
    def is_violation(self) -> bool:
        return any(one.endswith(FAIL) and one not in INCONCLUSIVE for one in self.failed)

    @property
    def is_unchecked(self) -> bool:
        return any(one.endswith(UNDECIDED) or one in INCONCLUSIVE for one in self.failed)

    @property
    def faults(self) -> int:
        return sum(map(len, self.gaps.values()))


def cell_of(report: dict[str, Any], job: Job, took: float) -> Cell:
    gaps: dict[str, list[float]] = {}
    for fault in report["faults"]:
        gaps.setdefault(TOGETHER if fault["beside"] else fault["name"], []).append(fault["unavailable"])
    kinds = {
        kind: sum(counts.get(kind, 0) for counts in report["operations"].values()) for kind in ("ok", "fail", "info")
    }
    failed = [f"{one['name']}: {one['result']}" for one in report["verdicts"] if one["result"] != "pass"]
    injected = dict(Counter(fault["name"] for fault in report["faults"]))
    return Cell(*job, report["options"]["backend"], kinds, gaps, failed, round(took, 1), report["build"], injected)


# The tables


def fault_table(cells: list[Cell]) -> list[str]:
    rows = [row(["fault", "workloads", "injected", "alone", "p50", "max"]), row(["---", "---", *["---:"] * 4])]
    for name in [*NEMESES, TOGETHER]:
        having = [cell for cell in cells if name in cell.injected or name in cell.gaps]
        if having:
            took = quantiles(gap for cell in having for gap in cell.gaps.get(name, []))
            counts = [sum(cell.injected.get(name, 0) for cell in having), took["count"]]
            numbers = [f"{took['count']}", ""] if name == TOGETHER else list(map(str, counts))
            numbers += [f"{took[which]:.1f}" if which in took else "" for which in ("p50", "max")]
            workloads = {cell.workload for cell in having}
            names = "all" if workloads == set(WORKLOADS) else " ".join(sorted(workloads))
            rows.append(row([f"`{name}`", names, *numbers]))
    return rows


def workload_table(cells: list[Cell]) -> list[str]:
    rows = [
        row(["workload", "members", "runs", "faults", "operations", "violations", "unchecked"]),
        row(["---", *["---:"] * 6]),
    ]
    for kind in dict.fromkeys((cell.workload, cell.members, cell.cluster_key) for cell in cells):
        its = [cell for cell in cells if (cell.workload, cell.members, cell.cluster_key) == kind]
        workload, members, _ = kind
        rows.append(row([f"`{workload}`{_with_key(its[0].job)}", str(members), *_sums(its)]))
    rows.append(row(["all", "", *_sums(cells)]))
    return rows


def _with_key(job: Job) -> str:
    return " with a cluster key" if job.cluster_key else ""


def _sums(cells: list[Cell]) -> list[str]:
    numbers = [
        len(cells),
        sum(cell.faults for cell in cells),
        sum(sum(cell.operations.values()) for cell in cells),
        sum(cell.is_violation for cell in cells),
        sum(cell.is_unchecked for cell in cells),
    ]
    return [f"{number:,}" for number in numbers]


def resumed(cells: list[Cell]) -> list[str]:
    """Return a sentence on how soon writes resumed after the faults whose outage should last only one election."""
    gaps = [
        gap
        for cell in cells
        for name, fault in NEMESES.items()
        if fault.leaves_majority_of(cell.members)
        for gap in cell.gaps.get(name, [])
    ]
    soon = sum(gap <= RESUMED_SECONDS for gap in gaps)
    text = f"{len(gaps):,} of these faults came alone and left a majority that was connected at full speed."
    text += f" Writes resumed within {RESUMED_SECONDS} s"
    return [f"{text} after {soon:,} of them; the longest outage was {max(gaps):.1f} s.", ""] if gaps else []


def summary(cells: list[Cell]) -> list[str]:
    lines = []
    for backend, build in dict.fromkeys((cell.backend, cell.build) for cell in cells):
        its = [cell for cell in cells if (cell.backend, cell.build) == (backend, build)]
        title = f"The members ran the {build} build, with `BACKEND={backend}`."
        if (at_once := max(cell.at_once for cell in its)) > 1:
            title += f" Up to {at_once} runs shared the machine, which may have lengthened the write outages."
        lines += [title, "", *workload_table(its), "", *_shortcomings(its)]
    return [*lines, *resumed(cells)]


def _shortcomings(cells: list[Cell]) -> list[str]:
    """List the runs that did not pass, and the faults that no run has injected."""
    lines = [
        f"- {cell.workload}{_with_key(cell.job)}, {cell.members} members, {cell.nemesis}, seed {cell.seed}: "
        + ", ".join(cell.failed)
        for cell in cells
        if cell.failed
    ]
    injected = {name for cell in cells for name in cell.injected}
    if never := [f"`{name}`" for name in FAULTS if name not in injected]:
        lines.append(f"- Not injected: {', '.join(never) if injected else 'any fault'}.")
    return [*lines, ""] if lines else []


def document(cells: list[Cell]) -> str:
    title = "Seconds without an acknowledged write, for the faults that came alone:"
    return "\n".join([*summary(cells), title, "", *fault_table(cells)])


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.jepsen.matrix", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--long", action="store_true", help="one fault in each run, and then all faults at random")
    parser.add_argument("--scenarios", action="store_true", help="also run the combined scenarios")
    parser.add_argument("--workloads", default=",".join(WORKLOADS), help="only the runs of these, with commas")
    parser.add_argument("--members", type=int, choices=SIZES, help="only the runs with this cluster size")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="of the first run")
    parser.add_argument("--backend", choices=[AUTO, *BACKENDS], default=AUTO)
    parser.add_argument("--jobs", type=int, default=1, help="how many runs proceed side by side; needs --backend netns")
    parser.add_argument("--list", action="store_true", help="only list the runs")
    given = parser.parse_args(arguments)
    if unknown := set(given.workloads.split(",")) - set(WORKLOADS):
        parser.error(f"unknown workload {min(unknown)}; use some of {', '.join(WORKLOADS)}")
    if given.jobs < 1 or (given.jobs > 1 and given.backend != "netns"):
        parser.error("--jobs must be at least 1, and more than one job needs --backend netns")
    return given


class Matrix:
    """Performs the runs for one backend and build."""

    def __init__(self, jobs: list[Job], backend: str, build: str, at_once: int = 1) -> None:
        self.at_once = at_once
        self.jobs = jobs
        self.backend = backend
        self.build = build
        self.cells: list[Cell] = []
        self.lost = 0  # consecutive harness failures

    @property
    def left(self) -> list[Job]:
        done = {cell.job for cell in self.cells}
        return [job for job in self.jobs if job not in done]

    @property
    def progress(self) -> str:
        return f"left: {len(self.left)} runs"

    def run(self) -> None:
        """Do the remaining jobs. A harness failure is not retried, since the members may have caused it."""
        running: dict[Future[Cell], Job] = {}
        stop = threading.Event()
        with ThreadPoolExecutor(self.at_once) as threads:
            try:
                while True:
                    waiting = [job for job in self.left if job not in running.values()]
                    if self.lost < LOST_MAX:
                        for job in waiting[: self.at_once - len(running)]:
                            print(f"{time.strftime('%X')} {_name(job)} {job.nemesis}", flush=True)
                            running[threads.submit(self._run_one, job, self.flags(job), stop)] = job
                    if not running:
                        return
                    for done in wait(running, return_when=FIRST_COMPLETED).done:
                        self._record(running.pop(done), done)
            finally:
                stop.set()

    def flags(self, job: Job) -> dict[str, object]:
        """Return the options for a job. A fault's self-test is skipped if a run of this size has injected it."""
        tested = sorted({name for cell in self.cells if cell.members == job.members for name in cell.injected})
        return {
            "workload": job.workload,
            "nemesis": job.nemesis,
            "seed": job.seed,
            "members": job.members,
            "cluster_key": job.cluster_key,
            "backend": self.backend,
            "turns": 0 if job.nemesis == EVERYTHING else TURNS,
            "tested": ",".join(tested),
        }

    def _folder(self, job: Job) -> Path:
        return FOLDER / f"{self.backend}-{self.build}-{job.members}-{job.workload}-{job.seed}"

    def _run_one(self, job: Job, flags: dict[str, object], stop: threading.Event) -> Cell:
        begun = time.monotonic()
        report = run(self._folder(job), job.seconds, stop, **flags)
        if report["build"] != self.build:
            raise HarnessFailedError(f"the members ran the {report['build']} build")
        cell = cell_of(report, job, time.monotonic() - begun)
        cell.at_once = self.at_once
        return cell

    def _record(self, job: Job, done: Future[Cell]) -> None:
        """Record the outcome of a run. Only the main thread does this, so the results have a single writer."""
        out = self._folder(job)
        try:
            cell = done.result()
        except HarnessFailedError as error:
            print(f"{_name(job)} HARNESS {error}\n{out}", flush=True)
            self.lost += 1
            self._save(Cell(*job, self.backend, {}, {}, [LOST], build=self.build, at_once=self.at_once))
            return
        self.lost = 0
        self._save(cell)
        longest = max((gap for gaps in cell.gaps.values() for gap in gaps), default=0.0)
        verdict = f"FAIL {', '.join(cell.failed)} ({out})" if cell.failed else "pass"
        print(
            f"{_name(job)} {verdict}: {cell.faults} faults, {cell.operations['ok']:,} ok, "
            f"no write for {longest:.1f} s at most, {cell.took:.0f} s; {self.progress}",
            flush=True,
        )
        if not cell.failed:  # the report and history of a passed run are not needed
            shutil.rmtree(out)

    def _save(self, cell: Cell) -> None:
        self.cells.append(cell)
        note(**asdict(cell))
        if cell.failed:
            note_failure(f"{cell.workload}, seed {cell.seed}: {', '.join(cell.failed)}")

    @property
    def code(self) -> int:
        if any(cell.is_violation for cell in self.cells):
            return 1
        return HARNESS_FAILED if any(cell.is_unchecked for cell in self.cells) else 0


def _name(job: Job) -> str:
    return f"{job.workload:<10} {job.members} members{_with_key(job)}, seed {job.seed:<3}"


def build_image() -> bool:
    """Build the image before the first run, because compiling would exceed a run's time limit."""
    print(f"building the image with the {chosen_build()} build, unless the engine has it", flush=True)
    try:
        with EngineOnly() as engine:
            engine.build()
    except EngineError as error:
        print(f"HARNESS   {error}")
        return False
    return True


def main(arguments: list[str]) -> int:
    given = parse(arguments)
    found = probe()
    backend = choose(given.backend, found)
    if backend is None:
        return CANNOT
    wanted = [*FAULTS, *(name for name, fault in SCENARIOS.items() if given.scenarios and fault not in FAULTS.values())]
    nemeses, skipped = possible(tuple(wanted), found)
    for name, why in skipped.items():
        print(f"SKIPPED   {name:<20} {why}")
        note_missing(name)
    # The release decides each workload's size and faults, so that parts with different seeds add up to all faults.
    planned = plan(list(WORKLOADS), nemeses, crc32(RELEASE.encode()), is_long=given.long)
    jobs = [job._replace(seed=seed) for seed, job in enumerate(planned, given.seed)]
    jobs = [job for job in jobs if job.workload in given.workloads.split(",") and given.members in {None, job.members}]
    matrix = Matrix(jobs, backend, chosen_build(), given.jobs)
    print(f"seed {given.seed}, {matrix.build} build; {matrix.progress}", flush=True)
    if given.list:
        for job in matrix.left:
            print(f"{_name(job)} {job.seconds:.0f} s  {job.nemesis}")
        return 0
    try:
        if backend == "docker" and matrix.left and not build_image():
            return HARNESS_FAILED
        if (backend, matrix.build) == ("netns", "compiled") and matrix.left:
            update_compiled()
        matrix.run()
    except KeyboardInterrupt:
        print("interrupted", flush=True)
        return STOPPED
    print("\n".join(["", *summary(matrix.cells), matrix.progress]))
    return matrix.code


if __name__ == "__main__":
    for number in (
        signal.SIGINT,
        signal.SIGTERM,
    ):  # SIGINT too, because a shell makes its background jobs ignore it
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))

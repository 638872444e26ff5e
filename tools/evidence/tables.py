"""Writes the tables of results. A table stays as it is until all its jobs have figures of one release."""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from bench import publish as bench
from bench.report import markdown
from bench.rows import HEADLINES
from bench.turns import Ratio
from bench.wide import report as wide
from kvstore.version import VERSION
from tests.compat.conformance.differential import record as differential
from tests.compat.suites.modules import ETCD, H2SPEC, KUBERNETES
from tests.jepsen import availability, matrix
from tests.support.builds import ROOT
from tools.evidence.jobs import JOBS
from tools.evidence.records import RELEASE, Record, Records, code_hash
from tools.evidence.rows import Run, counts, listed, noted, totals
from tools.pages import filled

TESTING = "docs/internals/testing.md"
BENCHMARKS = "docs/reference/benchmarks.md"
BENCH = "bench/README.md"
FAULTS = "tests/jepsen/README.md"
SIMULATION = "tests/sim/README.md"
SUITES = "tests/compat/README.md"
DETAILS = "build/evidence/details.md"  # gets the tables that are too long for a page
PASSES = f"etcd {ETCD} passes | kvstore passes"
OF_THESE = f"etcd {ETCD} passes | of these kvstore passes"
RATIOS = (
    f"etcd is release {ETCD}. A ratio is the geometric mean over rounds, with its 95 % interval.\n"
    "It is inconclusive if the interval includes 1."
)


class Table(NamedTuple):
    page: str
    place: str  # the name in the comments around it
    jobs: str
    draw: Callable[[Run], str]


def _measured(record: Record) -> list[dict[str, Any]]:
    return [figure for figure in record.figures if figure.keys() - {"missing", "failures"}]


def _figures(run: Run) -> list[dict[str, Any]]:
    return [figure for record in run for figure in _measured(record)]


def _simulation(run: Run) -> str:
    figures = _figures(run)

    def total(name: str) -> int:
        return sum(figure[name] for figure in figures)

    marks = figures[-1]["marks"]
    never = set.intersection(*(set(figure["never"]) for figure in figures))
    cells = {
        "CPU time": f"{total('cpu_seconds') / 60:.0f} minutes",
        "seeds": f"{total('seeds'):,}",
        "simulated time": f"{total('simulated_seconds') / 3600:.1f} hours",
        "commits": f"{total('commits'):,}",
        "marks": f"{marks - len(never)} of {marks}",
        "violations": str(sum(len(figure["failures"]) for figure in figures)),
    }
    return markdown(list(cells), [list(cells.values())])


def _bench(draw: Callable[[list], str], run: Run) -> str:
    return draw(bench.unpacked([record.figures for record in run]))


def _against(run: Run) -> str:
    rounds = defaultdict(list)
    for figure in _figures(run):
        rounds[figure["row"].partition(":")[0], figure["build"]].append(figure["ratio"])
    builds = list(dict.fromkeys(build for _, build in rounds))
    rows = [[row.what, *(str(Ratio.of_rounds(rounds[row.measure, build])) for build in builds)] for row in HEADLINES]
    return markdown(["rate, as a ratio to the previous release's", *(f"{build} build" for build in builds)], rows)


def _storms(run: Run) -> str:
    storm = (
        "storm | system | longest pause, s | failed calls | lost locks | leader | memory, MiB | pause afterwards, s"
        " | greedy: succeeded / failed | verdict"
    )
    goodput = "load | system | peak, calls/s | at five times the peak | ratio | generator, cores"
    return f"{listed('storm', storm, run)}\n\n{listed('goodput', goodput, run)}\n\netcd is release {ETCD}."


def _cells(run: Run) -> list[matrix.Cell]:
    return [matrix.Cell(**cell) for cell in _figures(run)]


def _noted(page: str, place: str, jobs: str, combine: Callable[..., str], head: str) -> Table:
    return Table(page, place, jobs, partial(combine, place, head))


TABLES = [
    Table("README.md", "bench", "bench", partial(_bench, bench.headline)),
    Table("README.md", "wide", "wide", lambda run: wide.Run.of(_figures(run)).totals()),
    Table(BENCHMARKS, "bench", "bench", lambda run: f"{_bench(bench.table, run)}\n\n{RATIOS}"),
    Table(BENCHMARKS, "wide", "wide", lambda run: wide.Run.of(_figures(run)).summary()),
    Table(BENCH, "soak", "soak", lambda run: "\n\n".join(figure["text"] for figure in _figures(run))),
    Table(BENCH, "storms-plain", "storms-plain", _storms),
    Table(SIMULATION, "sim", "sim", _simulation),
    _noted(SIMULATION, "mutants", "mutants", counts, "mutants | detected"),
    Table(FAULTS, "matrix", "matrix", lambda run: "\n".join(matrix.summary(_cells(run))).rstrip()),
    Table(BENCHMARKS, "availability", "availability", lambda run: availability.table(_figures(run))),
    _noted(FAULTS, "sick", "sick", listed, "fault | at the | direct | behind nginx | failed calls | lost locks"),
    _noted("tests/kvstore/fuzz/README.md", "fuzz", "fuzz", counts, "target | minutes | inputs | findings"),
    _noted("tests/README.md", "clone", "clone", listed, "on a fresh clone | seconds"),
    _noted(SUITES, "etcd-tests", "suite-etcd", counts, f"tests | {OF_THESE}"),
    _noted(SUITES, "h2spec", "suite-h2spec", counts, f"h2spec {H2SPEC}, with `--strict` | cases | {PASSES}"),
    _noted(SUITES, "kubernetes-storage", "suite-storage", counts, f"k8s.io/apiserver {KUBERNETES} | run | {OF_THESE}"),
    _noted(SUITES, "robustness", "suite-robustness", counts, f"scenarios | run | {PASSES}"),
    _noted(SUITES, "backends", "suite-backends", counts, "suite | backend | tests | passed"),
    _noted(SUITES, "celery", "suite-celery-tests", counts, "on | tests | passed"),
    Table(DETAILS, "outages", "matrix", lambda run: matrix.document(_cells(run))),
    _noted(DETAILS, "planted", "planted", listed, "mutant | run | detected after, s | failed verdicts"),
    _noted(DETAILS, "known-bugs", "suite-robustness", listed, "known bug | detected in | by the check"),
    Table(DETAILS, "storms-users", "storms-users", _storms),
    Table(DETAILS, "wide", "wide", lambda run: wide.Run.of(_figures(run)).table()),
    Table(DETAILS, "against", "against", _against),
]


def _simulated(run: Run) -> str:
    figures = _figures(run)
    violations = sum(len(figure["failures"]) for figure in figures)
    return f"{violations} violations in {sum(figure['seeds'] for figure in figures):,} seeds"


def _injected(run: Run) -> str:
    cells = _cells(run)
    operations = sum(sum(cell.operations.values()) for cell in cells)
    text = f"{sum(cell.is_violation for cell in cells)} violations in {operations:,} operations"
    text += f" under {sum(cell.faults for cell in cells):,} faults"
    unchecked = sum(cell.is_unchecked for cell in cells)
    return f"{text}; {unchecked} runs unchecked" if unchecked else text


def _differences(run: Run) -> str:
    differences, operations = (sum(figure[name] for figure in _figures(run)) for name in ("differences", "operations"))
    return f"{differences} unknown differences in {operations:,} operations"


def _longest_pause(run: Run) -> str:
    pauses = [float(cell) for row in noted("sick", run) for cell in row["cells"][:2]]
    return f"No Python client paused for more than {max(pauses)} s"


def _totals(table: str, text: str) -> Callable[[Run], str]:
    return lambda run: text.format(*totals(table, run))


# The summary in the manual: each check with its jobs and its result.
SUMMARY = [
    ("Deterministic simulation", "sim", _simulated),
    ("Bugs planted in the simulation", "mutants", _totals("mutants", "{1} of {0} detected")),
    ("Fault injection in Docker", "matrix", _injected),
    ("One slow, stalled or cut-off member", "sick", _longest_pause),
    ("Fuzzing of the parsers", "fuzz", _totals("fuzz", "{2} findings in {1:,} inputs")),
    ("Differential tests against etcd", "differential", _differences),
    ("etcd's end-to-end tests", "suite-etcd", _totals("etcd-tests", "{1} of the {0} that etcd passes")),
    ("etcd's robustness test", "suite-robustness", _totals("robustness", "{2} of {0} scenarios; etcd passes {1}")),
    (
        "Kubernetes' storage tests and subtests",
        "suite-storage",
        _totals("kubernetes-storage", "{2} of the {1} that etcd passes"),
    ),
    ("h2spec, for HTTP/2", "suite-h2spec", _totals("h2spec", "{2} of {0} cases; etcd passes {1}")),
]


def run_of(name: str, records: Records) -> Run:
    """Return the records of these jobs, or none at all unless each has figures, and all are of one release."""
    run = [records.get(job.name) for job in JOBS if job.is_named(name)]
    is_whole = all(record and _measured(record) for record in run)
    return run if is_whole and len({record.release for record in run}) == 1 else []


def _build(run: Run) -> str:
    release = run[0].release
    is_released = release != RELEASE or (RELEASE == VERSION and {record.code for record in run} == {code_hash(ROOT)})
    return f"release {release}" if is_released else f"a development build of {release}"


def _machines(run: Run) -> str:
    return " and ".join(sorted({record.machine for record in run}))


def _drawn(table: Table, records: Records) -> str:
    run = run_of(table.jobs, records)
    if not run:
        return ""
    return f"{table.draw(run)}\n\nMeasured on {_build(run)}, by `make evidence JOBS={table.jobs}` on {_machines(run)}."


def _summary(records: Records) -> str:
    runs = {jobs: run_of(jobs, records) for _, jobs, _ in SUMMARY}
    if not all(runs.values()):
        return ""
    rows = [[check, result(runs[jobs]), _build(runs[jobs])] for check, jobs, result in SUMMARY]
    machines = _machines([record for run in runs.values() for record in run])
    return f"{markdown(['check', 'result', 'measured on'], rows)}\n\nMeasured by `make evidence` on {machines}."


def publish(records: Records) -> None:
    texts = {(table.page, table.place): _drawn(table, records) for table in TABLES}
    texts[TESTING, "results"] = _summary(records)
    details = []
    for (page, place), text in texts.items():
        if text and page == DETAILS:
            details.append(f"## {place}\n\n{text}\n")
        elif text:
            (ROOT / page).write_text(filled(ROOT / page, place, text))
        print(f"{'written' if text else 'lacks records'}: {place} in {page}")
    (ROOT / DETAILS).parent.mkdir(parents=True, exist_ok=True)
    (ROOT / DETAILS).write_text("\n".join(details))

    run = run_of("differential", records)
    if run:
        differential.publish([figure | {"build": _build(run)} for figure in _figures(run)])
    print(f"{'written' if run else 'lacks records'}: {differential.RESULTS.name}")

"""Writes the manual's tables of results. A table stays as it is until each of its jobs has recorded figures."""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from bench import publish as bench
from bench.report import markdown
from bench.rows import HEADLINES
from bench.turns import Ratio
from kvstore.version import VERSION
from tests.compat.conformance.differential import record as differential
from tests.compat.suites.modules import ETCD, H2SPEC, KUBERNETES
from tests.evidence.jobs import JOBS
from tests.evidence.records import FAILED, RELEASE, Attempt, Records, code_hash
from tests.evidence.rows import Runs, counts, ranges
from tests.jepsen import availability, matrix
from tests.support.builds import ROOT
from tools.pages import filled

FAULTS = "docs/internals/fault-injection.md"
SIMULATION = "docs/internals/simulation.md"
STORMS = "docs/internals/storms.md"
SUITES = "docs/internals/compatibility-suites.md"
BENCHMARKS = "docs/reference/benchmarks.md"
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
    draw: Callable[[Runs], str]


def _measured(attempt: Attempt) -> list[dict[str, Any]]:
    return [figure for figure in attempt.figures if figure.keys() - {"missing", "failures"}]


def _figures(runs: Runs) -> list[dict[str, Any]]:
    return [figure for attempts in runs for attempt in attempts for figure in _measured(attempt)]


def _simulation(runs: Runs) -> str:
    figures = _figures(runs)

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


def _bench(draw: Callable[[list], str], runs: Runs) -> str:
    return draw(bench.unpacked([attempt.figures for attempts in runs for attempt in attempts]))


def _against(runs: Runs) -> str:
    rounds = defaultdict(list)
    for figure in _figures(runs):
        rounds[figure["row"].partition(":")[0]].append(figure["ratio"])
    rows = [[row.what, str(Ratio.of_rounds(rounds[row.measure]))] for row in HEADLINES]
    return markdown(["", "rate, as a ratio to the previous release's"], rows)


def _storms(runs: Runs) -> str:
    storm = (
        "storm | system | longest pause, s | failed calls | lost locks | leader | memory, MiB | pause afterwards, s"
        " | greedy: succeeded / failed | verdict"
    )
    goodput = "load | system | peak, calls/s | at five times the peak | ratio | generator, cores | verdict"
    return f"{ranges('storm', storm, runs)}\n\n{ranges('goodput', goodput, runs)}\n\netcd is release {ETCD}."


def _noted(page: str, place: str, jobs: str, combine: Callable[..., str], head: str) -> Table:
    return Table(page, place, jobs, partial(combine, place, head))


TABLES = [
    Table("README.md", "bench", "bench", partial(_bench, bench.headline)),
    Table(BENCHMARKS, "bench", "bench", lambda runs: f"{_bench(bench.table, runs)}\n\n{RATIOS}"),
    Table(BENCHMARKS, "against", "against", _against),
    Table(
        "docs/reference/other-measurements.md",
        "soak",
        "soak",
        lambda runs: "\n\n".join(figure["text"] for figure in _figures(runs)),
    ),
    Table(SIMULATION, "sim", "sim", _simulation),
    _noted(SIMULATION, "mutants", "mutants", counts, "mutants | detected"),
    Table(FAULTS, "matrix", "matrix", lambda runs: matrix.document([matrix.Cell(**cell) for cell in _figures(runs)])),
    Table(FAULTS, "availability", "availability", lambda runs: availability.table(_figures(runs))),
    _noted(FAULTS, "planted", "planted", ranges, "mutant | run | detected after, s | failed verdicts"),
    _noted(
        "docs/internals/sick-members.md",
        "sick",
        "sick",
        ranges,
        "fault | at the | direct | behind nginx | failed calls | lost locks",
    ),
    Table(STORMS, "storms-plain", "storms-plain", _storms),
    Table(STORMS, "storms-users", "storms-users", _storms),
    _noted("docs/internals/fuzzing.md", "fuzz", "fuzz", counts, "target | minutes | inputs | findings"),
    _noted("docs/internals/testing.md", "clone", "clone", ranges, "on a fresh clone | seconds"),
    _noted(SUITES, "etcd-tests", "suite-etcd", counts, f"tests | {OF_THESE}"),
    _noted(SUITES, "h2spec", "suite-h2spec", counts, f"h2spec {H2SPEC}, with `--strict` | cases | {PASSES}"),
    _noted(SUITES, "kubernetes-storage", "suite-storage", counts, f"k8s.io/apiserver {KUBERNETES} | run | {OF_THESE}"),
    _noted(SUITES, "robustness", "suite-robustness", counts, f"scenarios | run | {PASSES}"),
    _noted(SUITES, "known-bugs", "suite-robustness", ranges, "known bug | detected in | by the check"),
    _noted(SUITES, "backends", "suite-backends", counts, "suite | backend | tests | passed"),
    _noted(SUITES, "celery", "suite-celery-tests", counts, "on | tests | passed at the first try | at the second"),
]


def runs_of(name: str, records: Records) -> Runs:
    """Return each job's attempts with figures, on the last code that it has measured."""
    runs = []
    for job in JOBS:
        if job.is_named(name):
            attempts = [attempt for attempt in records.of(job.name) if attempt.has_verdict and _measured(attempt)]
            runs.append([attempt for attempt in attempts if attempt.code == attempts[-1].code])
    return runs


def _build(runs: Runs, code: str) -> str:
    if VERSION != RELEASE:
        return f"a development build of {RELEASE}"
    is_current = all(attempts[-1].code == code for attempts in runs)
    return f"release {RELEASE}" if is_current else f"release {RELEASE} before its last fixes"


def _caption(name: str, runs: Runs, records: Records, code: str) -> str:
    machines = " and ".join(sorted({attempt.machine for attempts in runs for attempt in attempts}))
    text = f"Measured on {_build(runs, code)}, by `make evidence JOBS={name}` on {machines}."
    results = [attempt.result for attempts in runs for attempt in records.of(attempts[0].job) if attempt.has_verdict]
    if FAILED in results:
        text += f"\nOf the {len(results)} attempts of these jobs for this release, {results.count(FAILED)} failed."
    return text


def publish(records: Records) -> None:
    code = code_hash(ROOT)
    for table in TABLES:
        runs = runs_of(table.jobs, records)
        if all(runs):
            page = ROOT / table.page
            text = f"{table.draw(runs)}\n\n{_caption(table.jobs, runs, records, code)}"
            page.write_text(filled(page, table.place, text))
        print(f"{'written' if all(runs) else 'lacks records'}: {table.place} in {table.page}")

    runs = runs_of("differential", records)
    if all(runs):
        differential.publish([figure | {"build": _build(runs, code)} for figure in _figures(runs)])
    print(f"{'written' if all(runs) else 'lacks records'}: {differential.PAGE.name}")

"""Stores the results of differential runs in recorded.json. `make evidence ARGS=--tables` replaces them.

Running this module prints the totals, the known differences, and how often each RPC and each error was compared.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.compat.conformance.differential.coverage import ERRORS, LACKS, Coverage
from tests.compat.conformance.differential.known import KNOWN
from tests.compat.conformance.rare.known import RARE
from tests.compat.conformance.rpcs import RPCS
from tests.compat.suites.modules import ETCD

RESULTS = Path(__file__).with_name("recorded.json")
INTRO = """# What the differential test has compared

These are the totals of the recorded runs, on the plain build. The known differences are not counted as differences.
"""
KNOWN_INTRO = f"""
## Known differences

These are the differences from etcd {ETCD}, and those in the failure scenarios.

The column `reference` names the versions against which the test allows the difference. The last column
counts occurrences in the runs, and says `not counted` if the case did not occur or the test does not count it.
"""
OLDER_INTRO = """
## Differences from older releases of etcd

In most of these, kvstore follows a newer etcd.
"""
RANDOM = "random cases"
SCENARIOS = "failure scenarios"


def publish(runs: list[dict[str, Any]]) -> None:
    RESULTS.write_text("[\n" + ",\n".join(json.dumps(one) for one in runs) + "\n]\n")


def report() -> str:
    runs: list[dict[str, Any]] = json.loads(RESULTS.read_text())
    whole = {reference: Coverage() for reference in sorted({run["reference"] for run in runs})}
    kinds = {kind: Coverage() for kind in (RANDOM, SCENARIOS)}
    for run in runs:
        whole[run["reference"]].add(run)
        kinds[run["kind"]].add(run)
    current = {name: known for name, known in KNOWN.items() if ETCD in known.references} | RARE
    older = {name: known for name, known in KNOWN.items() if name not in current}
    differences = [KNOWN_INTRO, *_known(current, whole), OLDER_INTRO, *_known(older, whole)]
    return "\n".join([INTRO, *_totals(runs), *differences, *_rpcs(whole), *_errors(whole, kinds)])


def _totals(runs: list[dict[str, Any]]) -> Iterator[str]:
    yield "| reference | operations compared | cases | differences | measured on |\n|---|--:|--:|--:|---|"
    for build, reference in dict.fromkeys((run["build"], run["reference"]) for run in runs):
        found = [run for run in runs if (run["build"], run["reference"]) == (build, reference)]
        sums = " | ".join(f"{sum(run[key] for run in found):,}" for key in ("operations", "cases", "differences"))
        yield f"| etcd {reference} | {sums} | {build} |"
    yield from (f"{run['explanation']}\n" for run in runs if "explanation" in run)


def _known(differences: dict[str, Any], whole: dict[str, Coverage]) -> Iterator[str]:
    yield "| case | etcd | kvstore | reference | seen |\n|---|---|---|---|--:|"
    for name, known in differences.items():
        met = sum(coverage.excused[name] for coverage in whole.values())
        references = ", ".join(known.references)
        yield f"| {known.what} | {known.etcd} | {known.we} | {references} | {met or 'not counted'} |"


def _rpcs(whole: dict[str, Coverage]) -> Iterator[str]:
    yield f"\n## Operations by RPC\n\n| RPC | {' | '.join(whole)} | why not compared |\n|---|{'--:|' * len(whole)}---|"
    for name in RPCS:
        counts = {reference: coverage.calls_of(name) for reference, coverage in whole.items()}
        yield f"| {name} | {' | '.join(f'{count:,}' for count in counts.values())} | {_why_not(name, counts, '')} |"


def _errors(whole: dict[str, Coverage], kinds: dict[str, Coverage]) -> Iterator[str]:
    yield (
        "\n## Error texts\n\nHow often etcd returned each error. In a random case, it counts only if kvstore returned\n"
        "the same. In a failure scenario, it also counts if kvstore's response is a known difference.\n"
    )
    yield f"| text | {' | '.join(whole)} | seen in | why not reached |\n|---|{'--:|' * len(whole)}---|---|"
    for text, reason in ERRORS.items():
        counts = {reference: coverage.errors[text] for reference, coverage in whole.items()}
        by = ", ".join(kind for kind, coverage in kinds.items() if coverage.errors[text])
        numbers = " | ".join(f"{count:,}" for count in counts.values())
        yield f"| {text} | {numbers} | {by} | {_why_not(text, counts, reason)} |"
    other = sorted({text for coverage in whole.values() for text in coverage.errors} - set(ERRORS))
    yield "\nBoth servers also returned these errors, which are not in etcd's table:\n"
    yield from (f"- `{text}`" for text in other)


def _why_not(name: str, counts: dict[str, int], reason: str) -> str:
    """Explain why an RPC or error text has a count of zero. `reason` is used if all counts are zero."""
    reasons = [LACKS.get(reference, {}).get(name, "") for reference, count in counts.items() if not count]
    if not any(counts.values()):
        reasons.append(reason)
    return "; ".join(dict.fromkeys(filter(None, reasons)))


if __name__ == "__main__":
    print(report())

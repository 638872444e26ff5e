"""Results that accumulate: tests/compat/conformance/differential/recorded.json by commit, reference and members, and docs/internals/differential-testing.md made from it.

`python -m tests.compat.conformance.differential --record` adds a run; `python -m tests.compat.conformance.differential.record`
writes the page again.
"""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.compat.conformance.differential.coverage import ERRORS, LACKS, Coverage
from tests.compat.conformance.differential.known import BOTH, KNOWN
from tests.compat.conformance.rare.known import RARE
from tests.compat.conformance.rpcs import RPCS

ROOT = Path(__file__).parents[4]
RESULTS = Path(__file__).with_name("recorded.json")
PAGE = ROOT / "docs/internals/differential-testing.md"
COUNTS = ("cases", "operations", "differences", "seconds")
INTRO = """# Compared with etcd

To find out whether kvstore answers as etcd does, send the same random requests to both:

    .venv/bin/python -m tests.compat.conformance.differential --reference 3.5.1 --seconds 600 --seed 1    # or --reference 3.4.23
    .venv/bin/python -m tests.compat.conformance.rare --reference 3.5.1                                   # members that fail

A case that differs is made small and printed as Python, and the exit code is 1. `--theme` asks for one kind of
requests only, `--members 3` asks a follower of three members instead of a single one. `--record` adds the result to
this page, which is made by a program: do not edit it.

**Random cases**: each seed is a case of valid, borderline and invalid requests by several clients, with open watches,
leases, compactions, nested transactions, users and their permissions, locks and elections (also of users), members,
alarms and downgrades. Every response, error code and error text is compared field by field, and every watch by its
sequence of events, after ids, terms and what depends on the time are mapped. The etcd, the reference server, has one member.

**Stories of failure**: members that fail, hang, stop or fall behind, three real ones on each side, for what healthy
members never say.

## Result

The sums of all runs, which are listed at the end. Whatever differed was then mended, or got a row in the next table.
"""
RANDOM = "random cases"
STORIES = "stories of failure"


class Dirty(Exception):
    """Results belong to a commit, and the tree has changes that are in none."""


def commit() -> str:
    """Of the tree as it is; raises Dirty."""
    changed = _git("status", "--porcelain").splitlines()
    ours = {RESULTS.relative_to(ROOT).as_posix(), PAGE.relative_to(ROOT).as_posix()}
    if any(line[3:] not in ours for line in changed):
        raise Dirty(f"commit these first: {changed}")
    return _git("rev-parse", "--short=12", "HEAD").strip()


def _git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True)
    return done.stdout


def add(run: dict[str, Any], coverage: Coverage) -> None:
    """`run` has commit, reference, kind, members and COUNTS."""
    runs: list[dict[str, Any]] = json.loads(RESULTS.read_text()) if RESULTS.exists() else []
    same = [one for one in runs if all(one[key] == run[key] for key in ("commit", "reference", "kind", "members"))]
    found = same[0] if same else {**run, **dict.fromkeys(COUNTS, 0), **Coverage().as_json()}
    if not same:
        runs.append(found)
    whole = Coverage()
    whole.add(found)
    whole.add(coverage.as_json())
    found.update({key: found[key] + run[key] for key in COUNTS}, **whole.as_json())
    RESULTS.write_text("[\n" + ",\n".join(json.dumps(one) for one in runs) + "\n]\n")
    PAGE.write_text(page())


def page() -> str:
    runs: list[dict[str, Any]] = json.loads(RESULTS.read_text())
    whole = {reference: Coverage() for reference in BOTH}
    kinds = {kind: Coverage() for kind in (RANDOM, STORIES)}
    for run in runs:
        whole[run["reference"]].add(run)
        kinds[run["kind"]].add(run)
    return "\n".join([INTRO, *_totals(runs), *_known(whole), *_rpcs(whole), *_errors(whole, kinds), *_commits(runs)])


def _totals(runs: list[dict[str, Any]]) -> Iterator[str]:
    yield "| reference | operations compared | cases | differences |\n|---|--:|--:|--:|"
    for reference in BOTH:
        of_reference = [run for run in runs if run["reference"] == reference]
        operations, cases, differences = (
            sum(run[key] for run in of_reference) for key in ("operations", "cases", "differences")
        )
        yield f"| etcd {reference} | {operations:,} | {cases:,} | {differences:,} |"
    yield ""


def _known(whole: dict[str, Coverage]) -> Iterator[str]:
    yield "## What may differ\n\nMostly kvstore follows newer etcds. `met` is how often the runs came across it.\n"
    yield "| what | etcd | kvstore | reference | met |\n|---|---|---|---|--:|"
    for name, known in {**KNOWN, **RARE}.items():
        met = sum(coverage.excused[name] for coverage in whole.values())
        references = "both" if known.references == BOTH else ", ".join(known.references)
        yield f"| {known.what} | {known.etcd} | {known.we} | {references} | {met or 'not counted'} |"


def _rpcs(whole: dict[str, Coverage]) -> Iterator[str]:
    yield f"\n## Operations by RPC\n\n| RPC | {' | '.join(BOTH)} | when not compared |\n|---|{'--:|' * len(BOTH)}---|"
    for name in RPCS:
        counts = {reference: coverage.calls_of(name) for reference, coverage in whole.items()}
        yield f"| {name} | {' | '.join(f'{count:,}' for count in counts.values())} | {_why_not(name, counts, '')} |"


def _errors(whole: dict[str, Coverage], kinds: dict[str, Coverage]) -> Iterator[str]:
    yield "\n## Error texts\n\nHow often etcd said it, and kvstore too, or what the table above says instead.\n"
    yield f"| text | {' | '.join(BOTH)} | in | when not reached |\n|---|{'--:|' * len(BOTH)}---|---|"
    for text, reason in ERRORS.items():
        counts = {reference: coverage.errors[text] for reference, coverage in whole.items()}
        by = ", ".join(kind for kind, coverage in kinds.items() if coverage.errors[text])
        numbers = " | ".join(f"{count:,}" for count in counts.values())
        yield f"| {text} | {numbers} | {by} | {_why_not(text, counts, reason)} |"
    other = sorted({text for coverage in whole.values() for text in coverage.errors} - set(ERRORS))
    yield f"\nOthers that both sides gave alike: {'; '.join(f'`{text}`' for text in other) or 'none'}."


def _why_not(name: str, counts: dict[str, int], reason: str) -> str:
    """reason: for which no reference server says it."""
    reasons = [LACKS[reference].get(name, "") for reference, count in counts.items() if not count]
    if not any(counts.values()):
        reasons.append(reason)
    return "; ".join(dict.fromkeys(filter(None, reasons)))


def _commits(runs: list[dict[str, Any]]) -> Iterator[str]:
    yield "\n## Runs\n\n| commit | reference | what | our members | seconds | cases | operations | differences |"
    yield "|---|---|---|--:|--:|--:|--:|--:|"
    for run in runs:
        numbers = " | ".join(f"{run[key]:,.0f}" for key in ("members", "seconds", "cases", "operations", "differences"))
        yield f"| {run['commit']} | {run['reference']} | {run['kind']} | {numbers} |"
    yield ""


if __name__ == "__main__":
    PAGE.write_text(page())

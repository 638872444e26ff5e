"""Runs etcd's robustness test against a real etcd, against kvstore, and against kvstore with known bugs.

    python -m tests.compat.suites.robustness [--release 3.7.4] [--first 46] [--only REGEX] [--results FOLDER]

Each scenario runs once on each server. The exit code is 1 if kvstore does not pass a scenario, or if a known bug
is not detected.

There are 246 scenarios: ten that reproduce past bugs of etcd, and 36 faults with four kinds of traffic on three
members and, where that is possible, on one. The first 46 include every fault. The suite's two downgrade faults need
an older etcd and are left out.

The three known bugs are from `tests/jepsen/mutants`. With these bugs, a compaction removes a tombstone but not the
versions before it, each put of a transaction gets a revision of its own, and a watch that starts in the past misses
its first revision.

The checks are unchanged. The files robustness*.py and go/scenarios_test.go adapt the rest:

- The suite arms etcd's failpoints by gofail's HTTP protocol. A launcher serves that protocol and arms the nearest
  failpoint of ours. An installed member has no such port.
- The suite replays etcd's log, and skips the checks of watches and historical reads if it finds none. The requests in
  our members' logs are written as a log of etcd. The launcher keeps removed segments, and a skipped check fails the
  scenario.
- The suite counts revisions to know when a member needs a snapshot. In those scenarios, our members have small log
  segments and keep a tenth of the entries.
- The suite expects a compaction to delete rows. Scenarios with a small batch limit run with `kvctl history retention
  --size 0`.
- The suite ends its traffic 1 s after the fault. The traffic goes on for 2.5 s with both servers, so that clients
  reach a restarted member.
- The suite has a peer proxy that stops after 16 failed dials, and overlooks one of gRPC's errors for a crashed
  server. Both are corrected for both servers.
"""

import argparse
import re
import subprocess
import sys
from pathlib import Path

from tests.compat.suites import go_tests, modules
from tests.jepsen.mutants import case
from tests.sim.mutants.mutant import ROOT, mutated
from tests.support.figures import note_failure, note_row
from tests.support.parts import add_part_option

TEST = "TestScenario"
TEST_SECONDS = 480
OBJECTION = re.compile(r"^\s+(?:\w+\.go:\d+: )?((?:linearization|watch|serializable): Failure.*|hash mismatch)", re.M)
# Known bugs in transactions, watches and historical reads
MUTANTS = ("transaction_in_parts", "watch_skips_at_resume", "compaction_eats_a_tombstone")
KINDS = {"regressions": "^Issue", "three members": "Size3$", "one member": "Size1$"}
HUNTED_IN = 46  # a known bug is sought in these first scenarios, which have every fault


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.name}", description=__doc__.splitlines()[0])
    parser.add_argument("--release", default=modules.ETCD, help="the release of etcd and its tests")
    parser.add_argument("--first", type=int, help="run only so many scenarios; the first 46 have every fault")
    parser.add_argument("--only", default=".", help="run only the scenarios and bugs that match this expression")
    parser.add_argument("--results", type=Path, default=Path("build/robustness"), help="where the output goes")
    add_part_option(parser)
    options = parser.parse_args()
    built = modules.robustness(options.release)
    results = options.results.absolute() / options.release
    names = scenarios(built)
    outcomes = {}
    for name in names[: options.first]:
        if re.search(options.only, name) and options.part.has(name):
            theirs = run(built, name, results / "etcd", None)
            ours = run(built, name, results / "kvstore", ROOT)
            outcomes[name] = (theirs, ours)
            note_row("robustness", [kind_of(name)], [1, int(theirs == "PASS"), int(ours == "PASS")])
            if ours != "PASS":
                note_failure(name)
    bugs = {}
    for bug in MUTANTS:
        if re.search(options.only, bug) and options.part.has(bug):
            bugs[bug] = hunt(built, bug, names, results / f"kvstore-{bug}")
            if bugs[bug] is None:
                note_failure(bug)
    if not outcomes and not bugs:
        parser.error("no scenario or bug matches")
    return report(options.release, outcomes, bugs)


def scenarios(built: Path) -> list[str]:
    command = [built / "robustness.test", f"-bin-dir={built}", "-test.run=^TestNames$"]
    listed = subprocess.run(command, cwd=built / "tests/robustness", capture_output=True, text=True, check=False)
    if listed.returncode:
        sys.exit(f"cannot list the scenarios:\n{listed.stdout}{listed.stderr}")
    return re.findall(r"^scenario (.+)", listed.stdout, re.MULTILINE)


def kind_of(scenario: str) -> str:
    return next(kind for kind, pattern in KINDS.items() if re.search(pattern, scenario))


def run(built: Path, scenario: str, results: Path, code: Path | None) -> str:
    """Run a scenario on the kvstore in `code`, or on etcd if None. Return PASS, FAIL, SKIP or a checker's error."""
    name = scenario.replace("/", "-")
    programs = built
    ours = {}
    if code is not None:
        programs = results / "bin" / name  # other parts of the suite may be running
        script(programs / "etcd", code, "robustness_member")
        (programs / "etcdctl").unlink(missing_ok=True)
        (programs / "etcdctl").symlink_to(built / "etcdctl")
        reader = script(programs / "read-log", code, "robustness_log")
        ours = {"LOG_READER": reader, "KVCTL": Path(sys.executable).with_name("kvctl")}
    output = go_tests.run(
        [built / "robustness.test", f"-bin-dir={programs}"],
        TEST,
        results / f"{name}.log",
        cwd=built / "tests/robustness",
        seconds=TEST_SECONDS,
        SCENARIO=scenario,
        RESULTS_DIR=results / name,  # for the histories and data directories of a failure
        **ours,
    )
    objection = OBJECTION.search(output)
    return objection[1] if objection else go_tests.verdicts(output, TEST)[TEST]


def script(path: Path, code: Path, module: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f'#!/bin/sh\nPYTHONPATH="{code}" exec "{sys.executable}" -m {__package__}.{module} "$@"\n')
    path.chmod(0o755)
    return path


def hunt(built: Path, bug: str, names: list[str], results: Path) -> tuple[str, str] | None:
    """Return the first scenario in which a checker detects the bug, with the checker's error, or None."""
    with mutated(case.read_case(case.FOLDER / f"{bug}.toml").mutant) as code:
        for name in names[:HUNTED_IN]:
            if (outcome := run(built, name, results, code)) not in {"PASS", "FAIL", "SKIP"}:
                return name, outcome
    return None


def report(release: str, outcomes: dict[str, tuple[str, str]], bugs: dict[str, tuple[str, str] | None]) -> int:
    print(f"\n| scenarios | run | etcd {release} passes | kvstore passes |\n|---|---|---|---|")
    for title in KINDS:
        pairs = [pair for name, pair in outcomes.items() if kind_of(name) == title]
        passes = [sum(pair[side] == "PASS" for pair in pairs) for side in (0, 1)]
        print(f"| {title} | {len(pairs)} | {passes[0]} | {passes[1]} |")
    failed = {name: pair for name, pair in outcomes.items() if pair != ("PASS", "PASS")}
    if failed:
        print("\n| not passed by both | etcd | kvstore |\n|---|---|---|")
        print(*(f"| {name} | {theirs} | {ours} |" for name, (theirs, ours) in failed.items()), sep="\n")
    for bug, found in bugs.items():
        scenario, objection = found or ("none", "")
        note_row("known-bugs", [f"`{bug}`"], [scenario, objection.partition(":")[0]])
    if bugs:
        print("\n| known bug | detected in | objection |\n|---|---|---|")
        print(*(f"| {bug} | {' | '.join(found or ('**none**', ''))} |" for bug, found in bugs.items()), sep="\n")
    return int(None in bugs.values() or any(ours != "PASS" for _, ours in failed.values()))


if __name__ == "__main__":
    sys.exit(main())

"""Run the failure scenarios on etcd and on kvstore, and compare the responses."""

import argparse
import sys
import tempfile
from pathlib import Path

from tests.compat.conformance.differential import record
from tests.compat.conformance.differential.coverage import Coverage
from tests.compat.conformance.differential.servers import REFERENCES
from tests.compat.conformance.rare.scenarios import SCENARIOS
from tests.support.figures import note, note_failure


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.compat.conformance.rare", description=__doc__.splitlines()[0])
    parser.add_argument("--reference", "--judge", choices=list(REFERENCES), default="3.5.1", help="the etcd version")
    parser.add_argument("--only", default="", help="run only scenarios whose name contains this text")
    options = parser.parse_args()
    whole = Coverage()
    differences = 0
    played = 0
    missed = 0
    for scenario in SCENARIOS:
        if options.only not in scenario.name:
            continue
        played += 1
        with tempfile.TemporaryDirectory() as folder:
            coverage, different = scenario.compare(Path(folder), options.reference)
        lacking = scenario.lacking(coverage, options.reference)
        print(f"{scenario.name}: {dict(coverage.errors)}, allowed: {dict(coverage.excused)}", flush=True)
        print(*[f"  differs: {one}" for one in different], *[f"  not returned: {one}" for one in lacking], sep="\n")
        whole.add(coverage.as_json())
        differences += bool(different)
        missed += bool(lacking)
        if different or lacking:
            note_failure(scenario.name)
    print(
        f"{played} scenarios, {whole.operations} responses compared with etcd {options.reference}, {differences} differ"
    )
    note(
        reference=options.reference,
        kind=record.SCENARIOS,
        members=3,
        cases=played,
        operations=whole.operations,
        differences=differences,
        **whole.as_json(),
    )
    return 1 if differences or missed else 0


if __name__ == "__main__":
    sys.exit(main())

"""Moves random comparisons of feature levels in kvstore/state by one level, and reports the log that reveals each.

The exit code is 1 if a change survives. Such a change lacks a test of state, or makes no difference to the rows.
"""

import argparse
import random
import re
import shutil
import sys
import tempfile
from pathlib import Path

from kvstore.common import levels
from kvstore.mvcc import schema
from tests.properties.levels.comparison import STATE_TESTS, first_difference, record
from tests.support.builds import ROOT

COMPARISON = re.compile(r"level (?:<|>=) (?:\w+\.)?([A-Z_]+)\b")


def comparisons(build):
    for path in sorted((build / "kvstore/state").rglob("*.py")):
        for match in COMPARISON.finditer(path.read_text()):
            named_level = getattr(schema, match[1], None) or getattr(levels, match[1], None)
            if named_level:
                yield path, match, named_level


def count_survivors(build, logs, count, rng):
    survivors = 0
    verified_levels = set()
    for path, match, named_level in rng.sample(list(comparisons(build)), count):
        shift = rng.choice([-1, 1])
        level = min(named_level, named_level + shift)  # the only one at which the comparison has another result
        if level not in verified_levels:
            assert first_difference(build, logs, level) is None, f"the unchanged code differs at level {level}"
            verified_levels.add(level)

        source = match.string
        path.write_text(f"{source[: match.end()]}{shift:+}{source[match.end() :]}")
        log = first_difference(build, logs, level)
        path.write_text(source)
        survivors += log is None
        line = source.count("\n", 0, match.start()) + 1
        print(f"{path.relative_to(build)}:{line} {match[1]}{shift:+}: {log or 'SURVIVED'}", flush=True)
    return survivors


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.properties.levels", description=__doc__)
    parser.add_argument("--count", type=int, default=20)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9))
    parser.add_argument("--logs", type=Path, help="keep the recorded logs in this file, or use those that it has")
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        build = Path(folder)
        for package in ("kvstore", "raft"):
            shutil.copytree(ROOT / package, build / package)
        logs = (options.logs or build / "logs").absolute()
        if not logs.exists():
            record(logs, STATE_TESTS)
        return 1 if count_survivors(build, logs, options.count, random.Random(options.seed)) else 0


if __name__ == "__main__":
    sys.exit(main())

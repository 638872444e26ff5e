"""`make bench WHAT=audit`: what the audit stream, with its default policy, costs put-50."""

import argparse
import tempfile
from pathlib import Path

from bench.__main__ import event_loop
from bench.shipping import measure
from bench.turns import TURN, TURNS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=TURNS)
    parser.add_argument("--seconds", type=float, default=TURN["seconds"], help="the length of a turn")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        path = Path(folder) / "audit.jsonl"
        event_loop()(measure(f"--audit-log={path}", options.turns, options.seconds, "audited"))
        with path.open() as lines:
            if not any("KV/Put" in line for line in lines):
                raise SystemExit("no put was audited, so the comparison means nothing")


if __name__ == "__main__":
    main()

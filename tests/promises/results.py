"""The outcomes of a run, which are saved test by test since a test may kill its process, and the verdict on them."""

import json
import tomllib
from collections import Counter
from pathlib import Path
from typing import Literal, NamedTuple

FILE = "results.jsonl"
EXCEPTIONS = Path(__file__).with_name("exceptions.toml")


class Result(NamedTuple):
    test: str
    outcome: Literal["unfinished", "passed", "failed", "skipped", "excepted"]
    detail: str = ""

    @property
    def function(self) -> str:
        return self.test.partition("[")[0]

    @property
    def is_left_out(self) -> bool:
        """Whether the test applies, but this machine could not run it."""
        return self.outcome == "skipped" and not self.detail.startswith("not applicable: ")


def save(tree: Path, result: Result) -> None:
    with (tree / FILE).open("a") as file:
        file.write(json.dumps(result) + "\n")


def load(tree: Path) -> dict[str, Result]:
    """Return the latest result of each test."""
    file = tree / FILE
    lines = file.read_text().splitlines() if file.exists() else []
    results = [Result(*json.loads(line)) for line in lines]
    return {result.test: result for result in results}


def exceptions(release: str) -> list[Result]:
    return [
        Result(test, "excepted", f"{entry['kind']}: {entry['reason']}")
        for entry in tomllib.loads(EXCEPTIONS.read_text())["exception"]
        if release.startswith(tuple(entry["releases"]))
        for test in entry["tests"]
    ]


def begin(tree: Path, release: str) -> None:
    """Give the exceptions their result, so that they do not run."""
    for result in exceptions(release):
        save(tree, result)


def count_unfinished(tree: Path) -> int:
    return sum(result.outcome == "unfinished" for result in load(tree).values())


def report(results: list[Result]) -> bool:
    """Print each test that did not pass, and return whether those that ran keep the promise."""
    for result in sorted(results, key=lambda result: (result.outcome, result.test)):
        if result.outcome != "passed":
            print(f"{result.outcome}: {result.test}\n    {result.detail}")
    counts = Counter(result.outcome for result in results)
    print(f"{len(results)} tests;", "; ".join(f"{outcome}: {count}" for outcome, count in counts.most_common()))
    return counts["passed"] > 0 and not counts["failed"] and not counts["unfinished"]

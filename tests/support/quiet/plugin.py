"""A pytest plugin with the fixture `quiet`, which fails a test if one of its programs has warned."""

import json
import logging
import re
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.quiet.recorder import FILE_VARIABLE, UNCAUGHT, describe

ROOT = Path(__file__).parents[3]
STARTUP = Path(__file__).with_name("startup")
PRINTED_WARNING = re.compile(r"^(?:kvstore: )?warning: .*", re.IGNORECASE | re.MULTILINE)
# These warnings tell the truth about a machine that lacks CPU time, and nothing about the program.
OF_A_BUSY_MACHINE = (
    r"^raft\.fitness: ",
    "the election timeout is too short",
    "no majority confirms the time",
    "worker was blocked",
    "cluster is unreachable",
    "has no stream to .*: (UNAVAILABLE|no response)",
    "a call keeps failing",
    "the shipped log is stale",
    r"event\W+slow (request|apply)",  # a program may render its fields as a dict or as name=value
)


class Quiet:
    """The warnings of all processes that run with `environment`, and of their children."""

    def __init__(self, environment: dict[str, str]) -> None:
        self.environment = environment
        self._file = Path(environment[FILE_VARIABLE])
        self._printed: list[str] = []
        self._allowed = list(OF_A_BUSY_MACHINE)

    def allow(self, *patterns: str) -> None:
        """Accept the warnings of a failure that is shown on purpose."""
        self._allowed += patterns

    def begin_faults(self) -> None:
        """Check the warnings so far, and accept any that is logged or printed later. Python's warnings stay errors."""
        self.check()
        self.allow(f"^(?!{UNCAUGHT}: )")

    def read_output(self, output: str) -> None:
        """Note the warnings that a command has printed instead of logging them."""
        self._printed += PRINTED_WARNING.findall(output)

    def check(self) -> None:
        """Fail if there was an unexpected warning since the last check."""
        lines = [json.loads(line) for line in self._file.read_text().splitlines()]
        self._file.write_text("")
        lines += self._printed
        self._printed = []

        allowed = re.compile("|".join(self._allowed))
        unexpected = [line for line in lines if not allowed.search(line)]
        if unexpected:
            pytest.fail("unexpected warnings:\n" + "\n".join(unexpected), pytrace=False)


@pytest.fixture(scope="module")
def quiet_environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The variables of `quiet.environment`, for members that the tests of a module share."""
    file = tmp_path_factory.mktemp("quiet") / "warnings.jsonl"
    file.touch()
    return {"PYTHONPATH": f"{STARTUP}:{ROOT}", FILE_VARIABLE: str(file)}


@pytest.fixture
def quiet(quiet_environment: dict[str, str]) -> Iterator[Quiet]:
    quiet = Quiet(quiet_environment)
    yield quiet
    quiet.check()


@pytest.fixture
def quiet_simulation(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """The same check for an example of the Raft library that runs in the test's own process."""
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        # The garbage of earlier tests may be collected during this one.
        warnings.simplefilter("default", ResourceWarning)
        warnings.simplefilter("default", pytest.PytestUnraisableExceptionWarning)
        yield
    records = [record for record in caplog.get_records("call") if record.name.startswith("raft.")]
    lines = [describe(record) for record in records if record.levelno >= logging.WARNING]
    # The examples cut members off on purpose.
    assert [line for line in lines if "is leaderless" not in line] == []

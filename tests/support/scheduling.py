"""A pytest plugin that keeps the cores busy in a parallel run (pytest -n --dist loadfile).

Tests with real members spend much of their time waiting, but running more of them at once would make them miss their
timeouts. So one worker runs in the background: it has a low priority, and gets only tests that never wait in real time.
"""

import os
from contextlib import suppress
from functools import cache, cached_property
from itertools import groupby
from pathlib import Path

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

from tests.support.turns import KINDS, kind_of

# The slowest test files come first, so that no core is idle at the end. `make test` prints the slowest tests.
FIRST = (
    "tests/docs/test_pages.py",
    "tests/e2e/test_old_logs.py",
    "tests/e2e/test_tls.py",
    "tests/jepsen/test_run.py",
    "tests/docs/test_operating.py",
    "tests/compat/clients/test_go.py",
    "tests/test_monitoring.py",
)
# Tests that only compute, and so pass however slowly they run. They come last, where the other workers take what the
# background worker has left. The list begins with very short tests, because the calm tests may have to wait for one.
COMPUTING = (
    "tests/raft/paper/",
    "tests/sim/test_member.py",
    "tests/properties/test_apply.py",
    "tests/sim/",
    "tests/spec/",
    *(f"tests/test_{name}.py" for name in ("ci_rules", "scheduling", "tidy")),
    "tests/bench/test_report.py",
    "tests/kvstore/test_failpoints_listed.py",
    *(f"tests/raft/test_{name}.py" for name in ("codec", "core_random", "segmented_corruption", "segmented_crash")),
    "tests/kvstore/auth/",
    "tests/kvstore/state/",
)
NICENESS = 10  # a tenth of the share of a normal process
BACKGROUND_TIMEOUT_SECONDS = 2400


def file_of(test_id: str) -> str:
    return test_id.partition("::")[0]


@pytest.hookimpl(trylast=True)  # after -m and -k, so that only the tests that run decide the order
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Tests marked `calm` or `alone` come before all others, where they need not wait for long tests to finish."""
    slow = {file_of(item.nodeid) for item in items if item.get_closest_marker("slow")}
    places = (*FIRST, "any other file", *COMPUTING)

    @cache
    def rank(file: str) -> tuple[int, bool]:
        return next((at for at, place in enumerate(places) if file.startswith(place)), len(FIRST)), file not in slow

    items.sort(key=lambda item: (KINDS.index(kind_of(item)), rank(file_of(item.nodeid))))
    if getattr(config, "workerinput", {}).get("background"):
        for item in items:
            item.add_marker(pytest.mark.timeout(BACKGROUND_TIMEOUT_SECONDS), append=False)
        lower_priority()


def lower_priority() -> None:
    """Lower the priority of this process and its children, also against processes in other sessions.

    Linux divides the CPU among sessions first, and each member has its own session.
    """
    os.nice(NICENESS)
    with suppress(OSError):
        os.setsid()
        Path("/proc/self/autogroup").write_text(str(NICENESS))


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: WorkerController) -> None:
    """Make the first of three or more workers the background worker."""
    is_spare = node.workerinput["workerid"] == "gw0" and node.workerinput["workercount"] > 2
    node.workerinput["background"] = is_spare and node.config.getoption("dist") == "loadfile"


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> LoadFileScheduling | None:
    return Scheduler(config, log) if config.getoption("dist") == "loadfile" else None


class Scheduler(LoadFileScheduling):
    """Hands out consecutive tests of one file as a unit, and only computing tests to the background worker.

    xdist's own units are whole files, so the ordinary tests of a file would run right after its `alone` test, and the
    next `alone` test would have to wait for them.
    """

    @cached_property
    def _units(self) -> dict[str, str]:
        """The unit of each test, which is named after its first test."""
        runs = [list(tests) for _, tests in groupby(self.collection, file_of)]
        return {test: run[0] for run in runs for test in run}

    def _split_scope(self, nodeid: str) -> str:
        return self._units[nodeid]

    def schedule(self) -> None:
        # If there are more workers than units, xdist stops the last ones. The background worker must not remain alone.
        self.assigned_work = dict(sorted(self.assigned_work.items(), key=lambda one: one[0].workerinput["background"]))
        super().schedule()

    def _assign_work_unit(self, node: WorkerController) -> None:
        if node.workerinput["background"]:
            unit = next((unit for unit in self.workqueue if unit.startswith(COMPUTING)), None)
            if unit is None:
                node.shutdown()
                return
            self.workqueue.move_to_end(unit, last=False)
        super()._assign_work_unit(node)

"""Tests that the examples in raft/README.md and raft/NODE.md work unchanged, the counters with three processes."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import raft
from tests.support.ports import free_ports
from tests.support.quiet.plugin import Quiet

README = Path(raft.__file__).parent / "README.md"
NODE = README.with_name("NODE.md")
ROOT = README.parent.parent


def examples(page: Path) -> list[str]:
    return re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)


class Counters:
    """Three processes of the counter example, controlled through their stdin and stdout."""

    def __init__(self, path: Path, page: Path, quiet: Quiet) -> None:
        self._path = path
        self._page = page
        self._quiet = quiet
        self._script = path / "counter.py"
        self._script.write_text(examples(page)[0])
        self._ports = [str(port) for port in free_ports(3)]
        self.processes: dict[int, subprocess.Popen[str]] = {}
        self.answers: dict[int, list[int]] = {1: [], 2: [], 3: []}

    def start(self, number: int) -> None:
        directory = str(self._path / f"data{number}")
        addresses = [f"127.0.0.1:{port}" for port in self._ports]
        arguments = [directory, addresses[number - 1], *addresses]
        if self._page == NODE:
            arguments = [str(number), directory, *self._ports]
        process = subprocess.Popen(
            [sys.executable, str(self._script), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=(self._path / f"errors{number}").open("a"),
            env={**os.environ, **self._quiet.environment},
            text=True,
            bufsize=1,
        )
        self.processes[number] = process
        threading.Thread(target=self._listen, args=(number, process), daemon=True).start()

    def _listen(self, number: int, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            self.answers[number].append(int(line))

    def say(self, number: int, line: str) -> None:
        stdin = self.processes[number].stdin
        assert stdin is not None
        stdin.write(line + "\n")
        stdin.flush()

    def add(self, number: int, amount: int) -> None:
        before = len(self.answers[number])
        self.say(number, str(amount))
        if self._page == README:  # this counter prints the result
            self.until(lambda: len(self.answers[number]) > before)

    def sum(self, number: int) -> int:
        """Query a process for the sum. This blocks until there is a leader."""
        before = len(self.answers[number])
        self.say(number, "")
        self.until(lambda: len(self.answers[number]) > before)
        return self.answers[number][-1]

    def until(self, condition: Callable[[], bool]) -> None:
        end = time.monotonic() + 60
        while not condition():
            dead = [number for number, process in self.processes.items() if process.poll() is not None]
            errors = [(self._path / f"errors{number}").read_text()[-2000:] for number in dead]
            assert not dead, errors
            assert time.monotonic() < end, "nothing happens"
            time.sleep(0.01)

    def kill(self, number: int) -> None:
        process = self.processes.pop(number)
        process.send_signal(signal.SIGKILL)
        process.wait()

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()


@pytest.fixture(params=[README, NODE], ids=lambda page: page.name)
def counters(tmp_path: Path, request: pytest.FixtureRequest, quiet: Quiet) -> Iterator[Counters]:
    made = Counters(tmp_path, request.param, quiet)
    try:
        for number in (1, 2, 3):
            made.start(number)
        if request.param == README:  # this counter exits if a call times out, so wait for the bootstrap first
            made.until(
                lambda: sum(json.loads(one.read_text())["cluster_id"] > 0 for one in tmp_path.glob("*/*.json")) == 3
            )
        yield made
    finally:
        made.close()


def test_first_example_has_at_most_20_lines() -> None:
    assert len(examples(README)[0].splitlines()) <= 20


@pytest.mark.usefixtures("quiet_simulation")
def test_example_of_the_fixture_passes(raft_cluster: Callable[..., object]) -> None:
    counter, _, test = examples(README)
    names = {"pytest": pytest}
    exec(counter.partition("directory, address")[0] + test, names)
    names["test_counter_survives_a_partition"](raft_cluster)


@pytest.mark.slow
def test_member_needs_only_grpcio_and_protobuf() -> None:
    script = "import sys, grpc.aio; old = {*sys.modules}; from raft import SyncMember; print(*{*sys.modules} - old)"
    found = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT).stdout
    packages = {name.partition(".")[0] for name in found.split() if "__mypyc" not in name}
    assert packages - sys.stdlib_module_names - {"google", "mypy_extensions"} == {"raft"}


@pytest.mark.slow
def test_three_processes_count_together_and_survive_a_kill(counters: Counters, quiet: Quiet) -> None:
    assert counters.sum(1) == 0
    for number in range(100):
        counters.add(number % 3 + 1, 1)
    counters.until(lambda: counters.sum(1) == 100)
    assert counters.sum(2) == counters.sum(3) == 100

    quiet.begin_faults()
    counters.kill(2)
    assert counters.sum(1) == 100  # waits until there is a leader again
    for _ in range(50):
        counters.add(1, 2)
    counters.until(lambda: counters.sum(1) == 200)

    counters.start(2)
    assert counters.sum(2) == 200
    counters.add(2, -7)
    counters.until(lambda: [counters.sum(number) for number in (1, 2, 3)] == [193] * 3)


def test_names_in_the_readme_are_exported() -> None:
    assert [name for name in raft.__all__ if not hasattr(raft, name)] == []
    named = set(re.findall(r"`([A-Z][A-Za-z]+)`", README.read_text() + NODE.read_text()))
    known = {*raft.__all__, "PeerIdentity", "OSError", "TimeoutError", "TypeError", "ValueError"}
    assert named <= known, named - known

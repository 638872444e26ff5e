"""Fifty callers in three processes increment a counter while the leaders are killed and paused."""

import signal
import subprocess
import sys
from collections import Counter

import pytest

from tests.support.ports import free_ports
from tests.support.waiting import wait_for

CALLERS = (17, 17, 16)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("total", "faults"), [(2_000, 2), pytest.param(100_000, 20, marks=[pytest.mark.long, pytest.mark.timeout(900)])]
)
def test_every_increment_has_a_distinct_result_and_the_sum_is_exact(tmp_path, total, faults):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]

    def start(number):
        arguments = [tmp_path / str(number), addresses[number], ",".join(addresses), CALLERS[number], total // 50]
        command = [sys.executable, "-m", "tests.raft.counting_member", *map(str, arguments)]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)

    def ask(number, request):
        print(request, file=processes[number].stdin)
        return int(processes[number].stdout.readline())

    def done():
        return sum(path.stat().st_size for path in tmp_path.glob("*/results*")) // 16

    def leader_among(numbers):
        found = []
        wait_for(lambda: found.extend(one for one in numbers if ask(one, "leads")) or found, "a leader", 60)
        return found[0]

    processes = [start(number) for number in range(3)]
    injected = Counter()
    try:
        for fault in range(faults):
            wait_for(lambda: done() > total * fault // (faults + 2), "progress", 120)  # noqa: B023
            leader = leader_among(range(3))
            kind = ("kill", "pause")[fault % 2]
            injected[kind] += done() < total
            processes[leader].send_signal(signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
            leader_among({0, 1, 2} - {leader})
            if kind == "kill":
                processes[leader].communicate()
                processes[leader] = start(leader)
            else:
                processes[leader].send_signal(signal.SIGCONT)
        wait_for(lambda: done() == total, "all increments", 120)
        results = [int(word) for path in tmp_path.glob("*/results*") for word in path.read_bytes().split()]
        sums = [ask(number, "sum") for number in range(3)]
        print(f"{len(results):,} increments, {len(set(results)):,} distinct results, sums {sums}, {dict(injected)}")
        assert sorted(results) == list(range(1, total + 1))
        assert sums == [total] * 3
    finally:
        for process in processes:
            process.kill()
            process.communicate()

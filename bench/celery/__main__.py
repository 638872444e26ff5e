"""`make bench WHAT=celery`: the same Celery worker on Redis and on kvstore, in alternating runs.

Redis is one process that syncs every write (appendfsync always), and kvstore has three members. The worker has 20
child processes and `acks_late`. A run submits a backlog from 20 threads, and then lets the worker drain it.

The backlog has 1,500 tasks.
"""

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import psutil

from bench.celery.app import AT_ONCE, make_app
from bench.tasks.job import STAMPS
from kvstore.client import SyncClient
from kvstore.pb.tasks_pb2 import Task
from tests.compat.backends.suite import conda
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

WORKER = "bench@bench"
WAIT_SECONDS = 600
SINGLE_TASKS = 50
COUNTDOWNS = 100_000
COPIES = 500  # countdowns in one request


def start(stack: ExitStack, command: list, **options) -> psutil.Process:
    process = stack.enter_context(subprocess.Popen(command, start_new_session=True, **options))
    stack.callback(os.killpg, process.pid, signal.SIGKILL)
    return psutil.Process(process.pid)


def cpu_seconds(processes: list[psutil.Process]) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in processes)


class Side:
    """A broker, a worker, and the figures that were measured on them."""

    def __init__(self, stack: ExitStack, folder: Path, url: str, servers: list[psutil.Process]) -> None:
        self.figures: dict[str, list[float]] = defaultdict(list)
        self.url = url
        self.app = make_app(url)
        self._servers = servers
        self._stamps = folder / f"{type(self).__name__}.stamps"
        variables = os.environ | {"BENCH_TARGET": url, "BENCH_STAMPS": str(self._stamps)}
        command = [sys.executable, "-m", "celery", "--quiet", "--app=bench.celery.app:app", "worker"]
        command += [f"--concurrency={AT_ONCE}", f"--hostname={WORKER}", "--loglevel=error", "--without-mingle"]
        self._worker = start(stack, command, env=variables)
        self.run_one()

    def run_one(self) -> None:
        self.app.tasks["stored"].delay(time.time()).get(WAIT_SECONDS)

    def set_consuming(self, is_on: bool) -> None:
        command = self.app.control.add_consumer if is_on else self.app.control.cancel_consumer
        command("celery", destination=[WORKER], reply=True, timeout=WAIT_SECONDS)

    def measure_rates(self, results: str, count: int) -> None:
        def submit(_: int) -> None:
            self.app.tasks[results].delay(0)

        self.set_consuming(False)
        self._stamps.write_bytes(b"")
        began = time.perf_counter()
        with ThreadPoolExecutor(AT_ONCE) as threads:
            list(threads.map(submit, range(count)))
        self.figures[f"results {results}: tasks submitted a second"].append(count / (time.perf_counter() - began))

        groups = {"worker": [self._worker, *self._worker.children()], "servers": self._servers}
        before = {name: cpu_seconds(processes) for name, processes in groups.items()}
        self.set_consuming(True)
        wait_for(lambda: self._stamps.stat().st_size >= count * STAMPS.size, "the tasks run", WAIT_SECONDS)
        starts = sorted(started for _sent, started in STAMPS.iter_unpack(self._stamps.read_bytes()))
        steady = starts[count // 10 :]  # without the prefetched burst, and what Redis had sent before the pause
        self.figures[f"results {results}: **tasks run a second**"].append(len(steady) / (steady[-1] - steady[0]))
        for name, processes in groups.items():
            seconds = cpu_seconds(processes) - before[name]
            self.figures[f"results {results}: CPU of the {name} for a task, ms"].append(1000 * seconds / count)

    def measure_latency(self) -> None:
        self._stamps.write_bytes(b"")
        for _ in range(SINGLE_TASKS):
            time.sleep(0.01)
            began = time.perf_counter()
            self.run_one()
            self.figures["one task, from `delay` to its result, ms"].append(1000 * (time.perf_counter() - began))
        for sent, started in STAMPS.iter_unpack(self._stamps.read_bytes()):
            self.figures["one task, from `delay` to its start, ms"].append(1000 * (started - sent))

    def measure_memory(self) -> None:
        self.figures["the worker's main process when idle, MB"].append(self._worker.memory_info().rss / 1e6)
        # Celery would need minutes to send them all, so it sends one, which is copied with new ids.
        template = self.app.tasks["ignored"].apply_async([0], countdown=3000, queue="template")
        self.copy_countdown(template.id.encode())
        self.run_one()  # it is behind the countdowns
        self.figures[f"the same beside {COUNTDOWNS:,} countdowns, MB"].append(self._worker.memory_info().rss / 1e6)

    def copy_countdown(self, id_: bytes) -> None:
        raise NotImplementedError


class Redis(Side):
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        [port] = free_ports(1)
        command = [shutil.which("redis-server") or conda("redis-server") / "redis-server"]
        command += ["--bind", "127.0.0.1", "--port", str(port), "--appendonly", "yes", "--appendfsync", "always"]
        server = start(stack, [*command, "--save", ""], cwd=folder, stdout=subprocess.DEVNULL)
        wait_for(server.net_connections, "Redis listens")
        super().__init__(stack, folder, f"redis://127.0.0.1:{port}/0", [server])

    def copy_countdown(self, id_: bytes) -> None:
        client = self.app.backend.client
        message = client.rpop("template")
        message = message.replace(json.loads(message)["properties"]["delivery_tag"].encode(), id_)
        for _ in range(COUNTDOWNS // COPIES):
            client.lpush("celery", *copies(message, id_))


class Kvstore(Side):
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        members = stack.enter_context(Cluster(3, folder)).members
        url = "kvstore://" + ",".join(member.target for member in members)
        super().__init__(stack, folder, url, [psutil.Process(member.pid) for member in members])

    def copy_countdown(self, id_: bytes) -> None:
        with SyncClient(self.url, timeout=WAIT_SECONDS) as client:
            [template] = client.tasks.find_all(queue="template", state="delayed")
            message = client.tasks.get(template.id).payload
            for _ in range(COUNTDOWNS // COPIES):
                fields = {"queue": "celery", "name": template.name, "start_time_ms": template.time_ms}
                client.tasks.submit([Task(payload=payload, **fields) for payload in copies(message, id_)])
            assert client.tasks.queues("celery")[0].delayed == COUNTDOWNS


def copies(message: bytes, id_: bytes) -> list[bytes]:
    return [message.replace(id_, str(uuid4()).encode()) for _ in range(COPIES)]


def measure_speed(sides: list[Side], rounds: int, tasks: int) -> None:
    for side in sides:
        side.measure_rates("stored", 10 * AT_ONCE)  # lets the child processes connect
        side.figures.clear()
    for number in range(rounds):
        for side in reversed(sides) if number % 2 else sides:
            side.measure_rates("ignored", tasks)
            side.measure_rates("stored", tasks)
            side.measure_latency()


def print_medians(redis: Side, ours: Side) -> None:
    print("| | Redis | kvstore | kvstore / Redis |\n|---|---|---|---|")
    for name in redis.figures:
        medians = [statistics.median(side.figures[name]) for side in (redis, ours)]
        cells = [f"{median:,.0f}" if median >= 20 else f"{median:.2f}" for median in medians]
        print(f"| {name} | {' | '.join(cells)} | {medians[1] / medians[0]:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", nargs="?", choices=["speed", "memory"], default="speed")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=1500, help="in each run")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers and workers are stopped
    for name in [name for name in os.environ if name.startswith("CELERY_")]:
        del os.environ[name]  # they would override our URLs
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        sides = [Redis(stack, folder), Kvstore(stack, folder)]
        if options.what == "speed":
            measure_speed(sides, options.rounds, options.tasks)
        else:
            for side in sides:
                side.measure_memory()
        print_medians(*sides)


if __name__ == "__main__":
    main()

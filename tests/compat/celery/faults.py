"""The job `suite-celery-faults`: real Celery workers and Flower on three members, through a series of faults.

The run fails if an accepted task is lost or missing in Flower, or if a task runs again although the worker of its other
run was neither killed nor frozen around that time. One task runs from before the first fault until after the last.

It sends 10,000 tasks with `acks_late` to workers with the pools prefork, threads and gevent. It kills and partitions
leaders, kills a majority, kills workers, and freezes a worker until its lease has expired. A task may run again if
its worker was killed or frozen within three seconds of its start.
"""

import argparse
import json
import shutil
import signal
import sys
import time
import urllib.request
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

from kombu.exceptions import OperationalError

from kvstore.client import SyncClient
from kvstore.testing.cluster import Cluster
from tests.compat.celery.app import ROOT, Program, make_app
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

OUTPUT = ROOT / "build/celery-faults"
PRODUCERS = 8
TASK_SECONDS = 0.05
OUTAGE_SECONDS = 13  # longer than a worker's lease
EXCUSE_SECONDS = 3  # a fault excuses the runs that its worker has begun within this time of it
WAIT_SECONDS = 180
LONG_TASK = -1


class Run:
    def __init__(self, stack):
        self.stack = stack
        self.cluster = stack.enter_context(Cluster(3))
        self.url = f"kvstore://{self.cluster}"
        self.client = stack.enter_context(SyncClient(self.url, timeout=WAIT_SECONDS))
        self.app = make_app(self.url)
        self.workers = {}  # by pool
        self.accepted = {}  # Celery's id of each task, by its number
        self.refused = []
        self.excuses = []  # a worker, and the times at which its fault began and ended
        [self.flower_port] = free_ports(1)

    def start(self):
        flags = ["--address=127.0.0.1", f"--port={self.flower_port}"]
        self.stack.enter_context(Program(self.url, OUTPUT, "flower", "flower", *flags))
        self.start_worker("prefork", "--queues=celery,long")
        self.start_worker("threads")
        self.start_worker("gevent")
        wait_for(lambda: len(self.flower("workers?status=1")) == 3, "Flower sees the workers", WAIT_SECONDS, 0.5)
        gate = {"until_exists": str(OUTPUT / "gate")}
        self.accepted[LONG_TASK] = self.app.send_task("record", [LONG_TASK], gate, queue="long").id
        wait_for((OUTPUT / "runs").exists, "the long task runs", WAIT_SECONDS)

    def start_worker(self, pool, *flags):
        name = f"{pool}{len(self.excuses)}@test"
        flags = [f"--pool={pool}", "--concurrency=5", f"--hostname={name}", "--task-events", *flags]
        self.workers[pool] = self.stack.enter_context(Program(self.url, OUTPUT, name, "worker", *flags))

    def flower(self, path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError), opener.open(f"http://127.0.0.1:{self.flower_port}/api/{path}", timeout=60) as response:
            return json.load(response)
        return {}

    def submit(self, slot, total):
        """Submit tasks until one is accepted. Each has a number of its own, since a refused one may run too."""
        for number in range(slot, 20 * total, total):
            try:
                self.accepted[number] = self.app.send_task("record", [number, TASK_SECONDS]).id
            except OperationalError:
                self.refused.append(number)
            else:
                return
        raise AssertionError("the cluster has not come back")

    def load_with(self, fault, slots, total):
        """Inject a fault while tasks are being submitted and run, and wait until all workers have caught up."""
        under_way = len(self.accepted) + len(slots) // 3
        with ThreadPoolExecutor(PRODUCERS) as threads:
            submissions = threads.map(lambda slot: self.submit(slot, total), slots)
            wait_for(lambda: len(self.accepted) >= under_way, "tasks are accepted", WAIT_SECONDS)
            print(f"{time.strftime('%X')} {fault.__name__.replace('_', ' ')}", flush=True)
            fault()
            list(submissions)
        wait_for(lambda: self.is_idle("celery", workers=3), "the workers catch up", WAIT_SECONDS, 0.2)

    def is_idle(self, name, workers):
        [queue] = self.client.tasks.queues(name)
        return queue.workers >= workers and not (queue.waiting or queue.delayed or queue.running)

    # Faults

    def kill_leader(self):
        leader = self.cluster.leader()
        leader.kill()
        self.cluster.leader()
        leader.start()

    def partition_leader(self):
        self.cluster.partition(self.cluster.leader())
        time.sleep(OUTAGE_SECONDS)
        self.cluster.heal()

    def kill_majority(self):
        leader = self.cluster.leader()
        follower = next(member for member in self.cluster.members if member is not leader)
        leader.kill()
        follower.kill()
        time.sleep(OUTAGE_SECONDS)
        leader.start()
        follower.start()

    def kill_worker(self, pool="threads"):
        self.workers[pool].kill()
        self.excuses.append((self.workers[pool].name, time.time(), time.time()))
        self.start_worker(pool)

    def kill_worker_and_leader(self):
        self.kill_worker("gevent")
        self.kill_leader()

    def freeze_worker(self):
        worker = self.workers["threads"]
        began = time.time()
        worker.signal(signal.SIGSTOP)
        time.sleep(OUTAGE_SECONDS)
        worker.signal(signal.SIGCONT)
        self.excuses.append((worker.name, began, time.time()))

    # The verdict

    def is_excused(self, worker, started):
        periods = [(began, ended) for name, began, ended in self.excuses if name == worker]
        return any(began - EXCUSE_SECONDS < started < ended + EXCUSE_SECONDS for began, ended in periods)

    def report(self):
        runs = defaultdict(list)
        for line in (OUTPUT / "runs").read_text().splitlines():
            number, worker, started = line.split()
            runs[int(number)].append(self.is_excused(worker, float(started)))
        ids = set(self.accepted.values())
        results = dict(self.app.backend.get_many(list(ids), max_iterations=1))
        lost = [number for number, id_ in self.accepted.items() if results.get(id_, {}).get("result") != number]
        repeated = [number for number in runs if len(runs[number]) > 1]
        unexcused = [number for number in repeated if runs[number].count(False) > 1]
        with suppress(AssertionError):
            wait_for(lambda: ids <= self.flower("tasks").keys(), interval=5)
        listed = Counter(task["state"] for id_, task in self.flower("tasks").items() if id_ in ids)

        print(f"accepted: {len(self.accepted)}; refused during outages: {len(self.refused)}")
        print(f"lost, or without their result: {len(lost)} {lost[:10] or ''}")
        print(f"repeated because their worker was killed or frozen: {len(repeated) - len(unexcused)}")
        print(f"repeated for no such reason: {len(unexcused)} {unexcused[:10] or ''}")
        print(f"runs of the task that lasted through all faults: {len(runs[LONG_TASK])}")
        print(f"listed by Flower: {listed.total()} {dict(listed)}")
        return not lost and not unexcused and listed.total() == len(ids)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=10_000)
    total = parser.parse_args().tasks
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members and workers are stopped
    shutil.rmtree(OUTPUT, ignore_errors=True)
    OUTPUT.mkdir(parents=True)
    print(f"the logs are in {OUTPUT.relative_to(ROOT)}", flush=True)
    with ExitStack() as stack:
        run = Run(stack)
        run.start()
        faults = [run.kill_leader, run.kill_worker, run.partition_leader, run.freeze_worker, run.kill_leader]
        faults += [run.kill_majority, run.kill_worker_and_leader, run.partition_leader]
        for number, fault in enumerate(faults):
            run.load_with(fault, range(number, total, len(faults)), total)
        (OUTPUT / "gate").touch()
        wait_for(lambda: run.is_idle("long", workers=1), "the long task finishes")
        return 0 if run.report() else 1


if __name__ == "__main__":
    sys.exit(main())

"""RQ, for `bench.tasks`: a program that submits tasks."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import job
from redis import Redis
from rq import Queue


def main() -> None:
    queue = Queue(connection=Redis.from_url(os.environ["BENCH_TARGET"]))

    def submit(producer: job.Producer) -> None:
        for now in producer.submit_times():
            queue.enqueue(job.note, now, result_ttl=0)
            if producer.pause:
                time.sleep(producer.pause)

    for command in sys.stdin:
        producer = job.Producer(command)
        with ThreadPoolExecutor(producer.at_once) as threads:
            list(threads.map(submit, [producer] * producer.at_once))
            producer.report()


if __name__ == "__main__":
    main()

"""Celery, for `bench.tasks`: the app, and a program that submits tasks."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import job
from celery import Celery

app = Celery("on_celery", broker=os.environ["BENCH_TARGET"])
app.conf.update(task_acks_late=True, task_ignore_result=True, broker_pool_limit=20)


@app.task
def note(sent: float) -> None:
    job.note(sent)


def main() -> None:
    app.connection().ensure_connection()

    def submit(producer: job.Producer) -> None:
        for now in producer.submit_times():
            note.delay(now)

    for command in sys.stdin:
        producer = job.Producer(command)
        with ThreadPoolExecutor(producer.at_once) as threads:
            list(threads.map(submit, [producer] * producer.at_once))
            producer.report()


if __name__ == "__main__":
    main()

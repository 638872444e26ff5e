"""Celery, for `bench.tasks`: the app, and a program that submits tasks."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

import job
from celery import Celery

app = Celery("on_celery", broker=os.environ["BENCH_TARGET"])
app.conf.update(task_acks_late=True, task_ignore_result=True, broker_pool_limit=20)


@app.task
def note(sent: float) -> None:
    job.note(sent)


def main() -> None:
    count, at_once, pause = job.wanted()

    def submit(number: int) -> None:
        for _ in range(number):
            note.delay(time.time())
            if pause:
                time.sleep(pause)

    app.connection().ensure_connection()
    with ThreadPoolExecutor(at_once) as threads:
        began = time.perf_counter()
        list(threads.map(submit, [count // at_once] * at_once))
        print(time.perf_counter() - began)


if __name__ == "__main__":
    main()

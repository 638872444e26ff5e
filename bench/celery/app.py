"""The app that both brokers serve. Only its URL differs."""

import os

from celery import Celery

import kvstore.contrib.celery  # noqa: F401 (registers the URL's scheme)
from bench.tasks import job

AT_ONCE = 20


def make_app(url: str) -> Celery:
    app = Celery("bench", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_acks_late=True, broker_pool_limit=AT_ONCE)
    app.task(job.note, name="ignored", ignore_result=True, shared=False)
    app.task(job.note, name="stored", shared=False)
    return app


if "BENCH_TARGET" in os.environ:
    app = make_app(os.environ["BENCH_TARGET"])

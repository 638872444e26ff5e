"""The app for tests with real workers. Their environment has its URL, and the file in which tasks record their runs."""

import ctypes
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from celery import Celery

ROOT = Path(__file__).parents[3]

for variable in [name for name in os.environ if name.startswith(("CELERY_BROKER", "CELERY_RESULT"))]:
    del os.environ[variable]  # it would override our URLs


def make_app(url, **settings):
    app = Celery("tests", set_as_current=False, fixups=[])
    app.conf.update(
        broker_transport="kvstore.contrib.celery:Transport",
        broker_url=url,
        result_backend=url,
        task_acks_late=True,
        **settings,
    )

    @app.task(name="add", shared=False)
    def add(*numbers):
        return sum(numbers)

    @app.task(name="total", shared=False)
    def total(numbers):
        return sum(numbers)

    @app.task(name="text", shared=False)
    def text(length):
        return "x" * length

    @app.task(name="second_try", bind=True, shared=False)
    def second_try(self):
        if not self.request.retries:
            raise self.retry(countdown=0.01)
        return self.request.retries

    @app.task(name="hold_gil", shared=False)
    def hold_gil(until_exists):
        ctypes.PyDLL(None).system(f"touch $RUNS; until [ -e {until_exists} ]; do sleep 0.1; done".encode())

    @app.task(name="record", bind=True, shared=False)
    def record(self, number, seconds=0, until_exists="/"):
        with open(os.environ["RUNS"], "a") as runs:
            runs.write(f"{number} {self.request.hostname} {time.time()}\n")
        time.sleep(seconds)
        while not os.path.exists(until_exists):
            time.sleep(0.02)
        return number

    return app


class Program:
    """A `celery` command with this app, in a process group of its own. Leaving the `with` block kills the group."""

    def __init__(self, url, folder, name, *arguments):
        self.name = name
        self.log_path = folder / f"{name}.log"
        variables = os.environ | {"TEST_URL": url, "RUNS": str(folder / "runs"), "FLOWER_UNAUTHENTICATED_API": "true"}
        command = [sys.executable, "-m", "celery", f"--app={__name__}:app", *arguments]
        with self.log_path.open("w") as log:
            self.process = subprocess.Popen(
                command, cwd=ROOT, env=variables, stdout=log, stderr=log, start_new_session=True
            )

    def log(self):
        return self.log_path.read_text()

    def signal(self, number):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def kill(self):
        if self.process.returncode is None:
            self.signal(signal.SIGKILL)
            self.process.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()


if "TEST_URL" in os.environ:
    app = make_app(os.environ["TEST_URL"], beat_schedule={"tick": {"task": "record", "args": [-1], "schedule": 0.2}})

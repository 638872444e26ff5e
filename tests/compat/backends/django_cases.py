"""Runs the downloaded tests on the backend that BACKEND names.

Their assertions are unchanged. Only the names of the backend, its app and the Tasks API are replaced in their text, and
the method that runs a worker.
"""

import os
import sys
import tempfile
from pathlib import Path
from types import ModuleType

import django
import pytest
import redis
import rq
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.management import call_command
from django.test import override_settings
from django.utils.module_loading import import_string

SIDE = os.environ["BACKEND"]
API = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
APP, BACKEND = {
    "kvstore": ("kvstore.contrib.django", "kvstore.contrib.django.KvstoreBackend"),
    "redis": ("django_rq", "django_tasks_rq.RQBackend"),
    "sqlite": ("django_tasks_db", "django_tasks_db.DatabaseBackend"),
}[SIDE]
TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": ["default", "queue-1"]}}
FOLDER = tempfile.TemporaryDirectory()

settings.configure(
    INSTALLED_APPS=[APP] if API == "django.tasks" else ["django_tasks", APP],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{FOLDER.name}/db"}},
    RQ_QUEUES={name: {"URL": os.environ["REDIS_URL"]} for name in ("default", "queue-1") if SIDE == "redis"},
    TASKS=TASKS,
)
django.setup()
call_command("migrate", verbosity=0)


def load(name: str, path: str, replacements: dict[str, str]) -> ModuleType:
    text = Path(path).read_text()
    for old, new in replacements.items():
        text = text.replace(old, new)
    module = sys.modules[name] = ModuleType(name)
    exec(compile(text, path, "exec"), module.__dict__)
    return module


def run_worker(*_: object) -> None:
    if SIDE == "kvstore":
        call_command("kvstore_worker", batch=True, verbosity=0, queues="default")
    else:
        call_command("db_worker", batch=True, verbosity=2, interval=0, startup_delay=False, reload=False)


@pytest.fixture(autouse=True)
def _new_store(request, monkeypatch):
    if SIDE == "kvstore":
        monkeypatch.setenv("KVSTORE_ENDPOINTS", request.getfixturevalue("kvstore"))
    elif SIDE == "sqlite":
        import_string("django_tasks_db.models.DBTaskResult").objects.all().delete()
    with override_settings(TASKS=settings.TASKS):  # creates new backends
        yield


# The source distribution of django-tasks-rq lacks its sample tasks. Use Django's, which differ in one letter's case.
load("rq_tasks", "django/tests/tasks/tasks.py", {"django.tasks": API, "This Task": "This task"})
queued = load(
    "rq_tests",
    "django-tasks-rq/tests/tests.py",
    {
        "from tests import tasks": "import rq_tasks",
        "from django_tasks import": f"from {API} import",
        "from django_tasks.": f"from {API}.",
        '"django_tasks"': f'"{API}"',
        "InvalidTaskError": "InvalidTask" if API == "django.tasks" else "InvalidTaskError",
        "django_tasks_rq.RQBackend": BACKEND,
        '"django_rq", errors': f'"{APP}", errors',
    },
)
rq.SimpleWorker.subscribe = lambda _: None  # RQ's thread for remote commands can hang with a real Redis
queued.RQBackend = import_string(BACKEND)
queued.get_fake_connection = lambda *_, **__: redis.Redis.from_url(os.environ["REDIS_URL"])


class TestQueued(queued.RQBackendTestCase):
    databases = "__all__"
    if SIDE != "redis":
        run_worker = run_worker

        def setUp(self) -> None:
            pass


class Immediate(import_string(BACKEND)):
    """A backend whose `enqueue` returns only after a worker has run the task, as Django's tests expect."""

    def enqueue(self, task, args, kwargs):
        result = super().enqueue(task, args, kwargs)
        run_worker()
        result.refresh()
        return result

    async def aenqueue(self, task, args, kwargs):
        return await sync_to_async(self.enqueue)(task, args, kwargs)


if API == "django.tasks":
    load("django_sample_tasks", "django/tests/tasks/tasks.py", {})
    immediate = load(
        "immediate_tests",
        "django/tests/tasks/test_immediate_backend.py",
        {
            "from . import tasks": "import django_sample_tasks",
            "django.tasks.backends.immediate.ImmediateBackend": f"{__name__}.Immediate",
        },
    )
    immediate.ImmediateBackend = Immediate

    class TestImmediate(immediate.ImmediateBackendTestCase):
        databases = "__all__"

    class TestTransaction(immediate.ImmediateBackendTransactionTestCase):
        available_apps = None

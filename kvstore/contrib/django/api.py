"""Selects the Tasks API of the Django project: Django's own, or the backport `django-tasks` with the same names."""

from importlib.util import find_spec
from typing import TYPE_CHECKING

from django.conf import settings

__all__ = ["BaseTaskBackend", "InvalidTask", "base", "exceptions", "normalize_json", "signals", "task_backends"]


def _uses_backport() -> bool:
    if find_spec("django.tasks") is None:
        return True
    return any(app.partition(".")[0] == "django_tasks" for app in settings.INSTALLED_APPS)


if TYPE_CHECKING or _uses_backport():  # only the backport has annotations
    from django_tasks import base, exceptions, signals, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.exceptions import InvalidTaskError as InvalidTask
    from django_tasks.utils import normalize_json
else:
    from django.tasks import base, exceptions, signals, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.exceptions import InvalidTask
    from django.utils.json import normalize_json

"""The OPTIONS of a backend, and the connection that they describe."""

import json
import os
from collections.abc import Mapping
from typing import Any, Final, cast, final

from django.core.exceptions import ImproperlyConfigured

from kvstore.client import Client
from kvstore.client.durations import InvalidOption, duration_ms
from kvstore.common.client_urls import default_endpoints
from kvstore.common.reserved import DJANGO_KEYS
from kvstore.contrib.endpoints import check_endpoints, check_tls
from kvstore.tasks.app import App, ClientOptions
from kvstore.tasks.options import TaskOptions, task_template

CLIENT_OPTIONS: Final = tuple(ClientOptions.__annotations__)
APP_OPTIONS: Final = (*CLIENT_OPTIONS, "defaults")
TASK_OPTIONS: Final = ("retries", "backoff", "backoff_max", "run_timeout", "start_timeout", "keep")
BACKEND_OPTIONS: Final = ("prefix", "hooks", "enqueue_on_commit", "name", "schedules")
OPTIONS: Final = ("endpoints", *APP_OPTIONS, *BACKEND_OPTIONS, *TASK_OPTIONS)
FAILED_KEEP_SECONDS: Final = 7 * 86400  # a dead letter that is older has only its last error

_APPS: Final[dict[str, App]] = {}  # the shared apps, by their endpoints and options


@final
class Options:
    """The validated OPTIONS of a backend. The constructor raises `ImproperlyConfigured` for an invalid option."""

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        where = f"TASKS[{alias!r}]['OPTIONS']"
        for name in options:
            if name not in OPTIONS:
                raise ImproperlyConfigured(f"{where} has the unknown key {name!r}; the keys are {', '.join(OPTIONS)}")

        values = {name: value for name, value in options.items() if value is not None}
        endpoints = values.get("endpoints", os.environ.get("KVSTORE_ENDPOINTS") or default_endpoints())
        self.prefix = str(values.get("prefix", DJANGO_KEYS))
        self.hooks = str(values.get("hooks", ""))  # a function's path, which only the worker imports
        self.enqueue_on_commit = values.get("enqueue_on_commit", True)
        self.name = str(values.get("name", ""))  # the owner of the schedules
        self.schedules = values.get("schedules", {})
        self.task = cast(TaskOptions, {name: values[name] for name in TASK_OPTIONS if name in values})
        self._app_options = {name: values[name] for name in APP_OPTIONS if name in values}

        try:
            self._check_backend_options()
            self._endpoints = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
            task_template("", self.task)  # validates the task options
            if "timeout" in values:
                self._app_options["timeout"] = duration_ms("timeout", values["timeout"]) / 1000
            self._app = self._shared_app()
        except (ValueError, TypeError) as error:
            raise ImproperlyConfigured(f"{where}: {error}") from None

        # How long the records of attempts are kept.
        keep_seconds = duration_ms("keep", values.get("keep", 0)) / 1000
        self.keep_seconds = keep_seconds or FAILED_KEEP_SECONDS

    def _check_backend_options(self) -> None:
        if not isinstance(self.enqueue_on_commit, bool):
            raise TypeError("enqueue_on_commit must be True or False")
        if not isinstance(self.schedules, Mapping):
            raise TypeError("schedules must be a dict, with the schedules' names as its keys")
        if self.schedules and not self.name:
            raise ValueError("schedules need an owner; add a 'name' that is unique in the cluster")

    def _shared_app(self) -> App:
        key = repr((self._endpoints, self._app_options))
        if key not in _APPS:
            check_endpoints(self._endpoints)
            if "tls" in self._app_options:
                check_tls(self._app_options["tls"])
            _APPS[key] = self.new_app()
        return _APPS[key]

    def conflicts_with(self, other: Options) -> bool:
        """Return whether a worker would record attempts where the other backend does not look for them."""
        return self._endpoints == other._endpoints and self.prefix != other.prefix

    def new_app(self) -> App:
        return App(self._endpoints, name=self.name, **self._app_options)

    @property
    def client(self) -> Client:
        """The client for the running event loop. Django creates a backend per thread or request, and they share it."""
        return self._app.client


def check_json(data: object) -> None:
    """Raise `InvalidOption` if these arguments or this result have a value that JSON lacks, such as NaN."""
    try:
        json.dumps(data, allow_nan=False)
    except (TypeError, ValueError) as error:
        raise InvalidOption(f"the arguments and the result of a task must be JSON data: {error}") from None

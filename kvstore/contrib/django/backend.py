"""The task backend, which enqueues tasks and reads their results.

Here a `task` is Django's object, and a `message` is the kvstore task that carries it.
"""

import json
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from kvstore.client.background_loop import loop_thread
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import ClientError, RequestTooLarge
from kvstore.contrib.django import records
from kvstore.contrib.django.api import BaseTaskBackend, InvalidTask, base, exceptions, signals, task_backends
from kvstore.contrib.django.messages import build_message, declare_schedules
from kvstore.contrib.django.options import Options
from kvstore.contrib.django.results import build_result, read_task
from kvstore.contrib.django.transactions import defer_until_commit, is_deferred, log_unsent
from kvstore.contrib.errors import also_as
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.options import task_template

APP: Final = "kvstore.contrib.django"


class KvstoreBackend(BaseTaskBackend):
    """Stores Django's tasks in kvstore's queues. `manage.py kvstore_worker` runs them.

    Even the asynchronous methods run on the client's background event loop. The caller's loop would need a new
    connection each time, because under WSGI each asynchronous view gets a new loop.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @cached_property
    def settings(self) -> Options:
        """The checked OPTIONS. They are read on first use, so that `check` can report a mistake in them."""
        return Options(self.alias, self.options)  # Django sets `self.options` to the raw dict

    def validate_task(self, task: base.Task[..., Any]) -> None:
        # Django documents that `run_after` may be a timedelta, but its own validation fails on one.
        super().validate_task(_with_absolute_time(task))

    def enqueue[T](self, task: base.Task[..., T], args: Sequence[Any], kwargs: Mapping[str, Any]) -> base.TaskResult[T]:
        message, result = self._prepare(task, args, kwargs)
        send = partial(self._send_after_commit, message, result)
        if self.settings.enqueue_on_commit and defer_until_commit(message, send):
            return result
        self._send(message)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    async def aenqueue[T](
        self, task: base.Task[..., T], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> base.TaskResult[T]:
        message, result = self._prepare(task, args, kwargs)
        send = partial(self._send_after_commit, message, result)
        # A transaction belongs to the thread that runs this coroutine's queries.
        if self.settings.enqueue_on_commit and await sync_to_async(defer_until_commit)(message, send):
            return result
        await loop_thread().run_async(self._submit(message))
        await signals.task_enqueued.asend(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> base.TaskResult[Any]:
        _refuse_deferred(str(result_id))
        stored = loop_thread().run(read_task(self.settings, str(result_id)))
        return build_result(self.alias, stored)

    async def aget_result(self, result_id: str) -> base.TaskResult[Any]:
        try:
            stored = await loop_thread().run_async(read_task(self.settings, str(result_id)))
        except exceptions.TaskResultDoesNotExist:
            await sync_to_async(_refuse_deferred)(str(result_id))  # only here, since it waits for the queries' thread
            raise
        return build_result(self.alias, stored)

    def check(self, **kwargs: Any) -> list[Any]:
        """Report mistakes in the settings, without connecting to the cluster."""
        return [*self._check_installed(), *self._check_options(), *self._check_queue_names()]

    def _check_installed(self) -> Iterator[checks.CheckMessage]:
        if not apps.is_installed(APP):
            hint = f"Add {APP!r} to INSTALLED_APPS."
            yield checks.Error("The command kvstore_worker is not installed.", hint=hint, id="kvstore.E001")

    def _check_options(self) -> Iterator[checks.CheckMessage]:
        try:
            settings = Options(self.alias, self.options)
            declare_schedules(self, settings.new_app())  # only to validate them
            yield from self._check_shared_queues(settings)
        except ImproperlyConfigured as error:
            yield checks.Error(str(error), id="kvstore.E002")

    def _check_shared_queues(self, settings: Options) -> Iterator[checks.CheckMessage]:
        for other in task_backends.all():
            if not isinstance(other, KvstoreBackend):
                continue
            if self._shares_queues_with(other) and settings.conflicts_with(other.settings):
                text = f"TASKS[{self.alias!r}] and TASKS[{other.alias!r}] share queues, but not their 'prefix'."
                yield checks.Error(text, hint="Results would lack their errors.", id="kvstore.E004")

    def _check_queue_names(self) -> Iterator[checks.CheckMessage]:
        for queue in self.queues:
            try:
                task_template("", {"queue": queue})  # validates the name
            except InvalidOption as error:
                yield checks.Error(f"TASKS[{self.alias!r}]['QUEUES']: {error}", id="kvstore.E003")

    def _shares_queues_with(self, other: KvstoreBackend) -> bool:
        if not self.queues or not other.queues:  # a backend without QUEUES accepts every queue
            return True
        return not set(self.queues).isdisjoint(other.queues)

    def _prepare[T](
        self, task: base.Task[..., T], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[Task, base.TaskResult[T]]:
        """Return the message to submit, and a result that shows the arguments as a worker will decode them."""
        task = _with_absolute_time(task)
        message = build_message(self, task, args, kwargs, enqueued_at=time.time())

        # The payload's keyword arguments hold the task's own, and the metadata of this call.
        task_args, payload_kwargs = json.loads(message.payload)
        enqueued, task_kwargs = records.extract_enqueued(self.alias, payload_kwargs)
        result = records.task_result(task, id_=message.id, enqueued=enqueued, args=task_args, kwargs=task_kwargs)
        return message, result

    def _send_after_commit(self, message: Task, result: base.TaskResult[Any]) -> None:
        try:
            self._send(message)
        except BaseException:
            log_unsent(message)
            raise
        signals.task_enqueued.send(type(self), task_result=result)

    def _send(self, message: Task) -> None:
        try:
            loop_thread().run(self._submit(message))
        except ClientError as error:  # after a commit, the traceback does not lead to the call of `enqueue`
            error.add_note(f"while enqueuing the task {message.name} with the id {message.id}")
            raise

    async def _submit(self, message: Task) -> None:
        try:
            await self.settings.client.tasks.submit([message])
        except RequestTooLarge as error:
            raise also_as(InvalidTask, error) from None


def _refuse_deferred(id_: str) -> None:
    if is_deferred(id_):
        raise exceptions.TaskResultDoesNotExist(f"the task {id_} is not sent until its SQL transaction commits")


def _with_absolute_time[T](task: base.Task[..., T]) -> base.Task[..., T]:
    run_after: object = task.run_after
    return task.using(run_after=timezone.now() + run_after) if isinstance(run_after, timedelta) else task

"""The calls for queues, schedules and subscriptions."""

from typing import Final

from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.client.errors import NotFound, PreconditionFailed
from kvstore.client.logs import warn
from kvstore.client.task_ids import is_chosen
from kvstore.client.tasks.base import TaskCallsBase
from kvstore.client.tasks.records import QueueInfo, ScheduleInfo, SubscriptionInfo
from kvstore.common import levels
from kvstore.common.queues.task_rules import DEFAULT_QUEUE
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Task

# How often `pause_schedule` tries its write, which fails if the schedule has changed or run since it was read.
_PAUSE_TRIES: Final = 10


class AdministrationCalls(TaskCallsBase):
    """The part of `TaskCalls` that lists and changes queues, schedules and subscriptions."""

    async def queues(self, *names: str, with_finished: bool = False, timeout: float | None = None) -> list[QueueInfo]:
        """Return the queues that the user may read, or those of `names` that exist, with their limits and task counts.

        A queue exists while it has a waiting, delayed, running or dead-lettered task, a worker or a limit.

        with_finished: also return the queues that have only completed or cancelled tasks.
        """
        request = pb.TaskQueuesRequest(names=names, with_finished=with_finished)
        response = await self._read(lambda e: e.tasks.Queues, request, timeout)
        return [
            QueueInfo(
                name=queue.name,
                paused=queue.paused,
                concurrency=queue.concurrency,
                rate=queue.rate,
                waiting=queue.waiting,
                delayed=queue.delayed,
                running=queue.running,
                dead=queue.dead,
                workers=queue.workers,
                stored_bytes=queue.stored_bytes,
                key_concurrency=queue.key_concurrency,
            )
            for queue in response.queues
        ]

    async def set_queue(
        self,
        name: str,
        *,
        paused: bool | None = None,
        concurrency: int | None = None,
        rate: float | None = None,
        key_concurrency: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Pause a queue or change its limits. A limit of 0 means no limit, and omitted settings are unchanged.

        key_concurrency: the limit on the tasks of one key that have started and not finished. A lower limit stops no
            task that has started, and a higher one reaches the waiting keys in steps.
        rate: the limit on assignments per second. A consumer group's prefetched messages count when they are assigned.
        """
        for option, limit in (("concurrency", concurrency), ("key_concurrency", key_concurrency)):
            if limit is not None and not (isinstance(limit, int) and 0 <= limit < 2**32):
                raise InvalidOption(f"{option} must be a whole number of tasks, or 0 for no limit, not {limit!r}")
        if isinstance(rate, str):
            raise InvalidOption(f"rate must be a number of starts per second, not {rate!r}")
        request = pb.TaskSetQueueRequest(
            name=name, paused=paused, concurrency=concurrency, rate=rate, key_concurrency=key_concurrency
        )
        await self._write(lambda e: e.tasks.SetQueue, request, timeout)

    async def schedules(self, *, name: str = "", owner: str = "", timeout: float | None = None) -> list[ScheduleInfo]:
        """Return all schedules, the one with this `name`, or those that the app named `owner` has declared."""
        return [ScheduleInfo.of(schedule) for schedule in await self._schedules(name, owner, timeout)]

    async def _schedules(self, name: str, owner: str, timeout: float | None) -> list[pb.TaskSchedule]:
        schedules: list[pb.TaskSchedule] = []
        more = True
        while more:
            after = schedules[-1].name if schedules else ""
            request = pb.TaskSchedulesRequest(after=after, name=name, owner=owner)
            response = await self._read(lambda e: e.tasks.Schedules, request, timeout)
            schedules += response.schedules
            more = response.more
        return schedules

    async def _find_one_schedule(self, name: str, queue: str, timeout: float | None) -> pb.TaskSchedule:
        any_owner = ""
        schedules = await self._schedules(name, any_owner, timeout)
        if queue:
            schedules = [schedule for schedule in schedules if schedule.task.queue == queue]

        if not name or not schedules:
            raise NotFound("kvstore: there is no such schedule")
        if len(schedules) > 1:
            queues = ", ".join(schedule.task.queue for schedule in schedules)
            raise PreconditionFailed(f"several queues have a schedule {name}; give one of these queues: {queues}")
        return schedules[0]

    async def pause_schedule(
        self, name: str, paused: bool = True, *, queue: str = "", timeout: float | None = None
    ) -> None:
        """Pause or resume a schedule, and change nothing else. Raises `NotFound` if it does not exist.

        queue: the schedule's queue. It is needed only if the user sees several schedules with this name.
        """
        for tries_left in reversed(range(_PAUSE_TRIES)):
            schedule = await self._find_one_schedule(name, queue, timeout)
            schedule.paused = paused
            # A compare-and-swap: `timer` is a number that changes with each write and each run of the schedule.
            request = pb.TaskSetScheduleRequest(schedule=schedule, if_timer=schedule.timer)
            try:
                await self._write(lambda e: e.tasks.SetSchedule, request, timeout)
                return
            except PreconditionFailed as error:
                if error.outcome_unknown or not tries_left:
                    raise

    async def set_schedule(
        self,
        name: str,
        task: Task,
        *,
        cron: str = "",
        every: Duration = 0,
        time_zone: str = "",
        paused: bool | None = None,
        may_overlap: bool = False,
        owner: str = "",
        timeout: float | None = None,
    ) -> None:
        """Create or replace a schedule that submits `task` repeatedly. An unchanged schedule keeps its next time.

        cron, time_zone: a cron expression (minute hour day month weekday) and its time zone, by default UTC.
        every: an interval in seconds or as a `timedelta`, instead of `cron`.
        paused: whether the schedule is paused. By default, a new one is not, and an existing one stays as it is.
        may_overlap: submit the task even if the previous run has not finished.
        owner: the app that declares the schedule. An existing schedule must have this owner, and keeps its pause.
        """
        if not isinstance(task, Task):
            raise InvalidOption(f"task must be a Task, such as report.task('sales'), not {task!r:.200}")
        if is_chosen(task.id):
            raise InvalidOption("the task of a schedule cannot have an id, because each run gets its own")
        for option, text in (("name", name), ("cron", cron), ("time_zone", time_zone)):
            if not isinstance(text, str | None):
                raise InvalidOption(f"{option} must be text, not {text!r}")

        for option, flag in (("paused", paused), ("may_overlap", may_overlap)):
            if flag not in (True, False, None):
                raise InvalidOption(f"{option} must be True or False, not {flag!r}")

        schedule = pb.TaskSchedule(
            name=name,
            cron=cron,
            every_ms=duration_ms("every", every),
            time_zone=time_zone,
            task=task,
            paused=bool(paused),
            may_overlap=may_overlap,
        )
        schedule.task.id = ""  # each run gets its own id
        if paused is None and not owner and await self._lacks_level(levels.EXPLICIT_RESUME, timeout):
            # The cluster would end a pause, until its upgrade is complete.
            namesakes = await self._schedules(name, "", timeout)
            schedule.paused = any(old.paused and old.task.queue == (task.queue or DEFAULT_QUEUE) for old in namesakes)
        request = pb.TaskSetScheduleRequest(schedule=schedule, owner=owner, resume=paused is not None and not paused)
        response = await self._write(lambda e: e.tasks.SetSchedule, request, timeout)

        if response.moved_from:
            warn(f"this call has replaced the schedule {name} of the queue {response.moved_from}")
        if response.declared_by:
            warn(f"this call lasts only until the app {response.declared_by} synchronizes its schedule {name}")

    async def delete_schedule(
        self, name: str, *, owner: str = "", queue: str = "", timeout: float | None = None
    ) -> None:
        """Delete a schedule, but not the tasks that it has created. Raises `NotFound` if it does not exist.

        owner: raise `PreconditionFailed` unless the app of this name has declared the schedule.
        queue: as for `pause_schedule`.
        """
        if queue:
            schedule = await self._find_one_schedule(name, queue, timeout)
            name = schedule.qualified_name or name  # set only if several queues have a schedule of this name
        request = pb.TaskDeleteScheduleRequest(name=name, owner=owner)
        await self._write(lambda e: e.tasks.DeleteSchedule, request, timeout)

    async def subscriptions(self, *, timeout: float | None = None) -> list[SubscriptionInfo]:
        """Return the consumer groups and ordered subscriptions that the user may read.

        The list shows a subscription's topic or keys, and counts its unread changes, only for users who may read those
        keys. Other users who may list it still see its offset and the numbers of messages in its queue.
        """
        subscriptions: list[SubscriptionInfo] = []
        more = True
        while more:
            request = pb.TaskSubscriptionsRequest(after=subscriptions[-1].name if subscriptions else "")
            response = await self._read(lambda e: e.tasks.Subscriptions, request, timeout)
            subscriptions += map(SubscriptionInfo.of, response.subscriptions)
            more = response.more
        return subscriptions

    async def set_subscription(self, request: pb.TaskSetSubscriptionRequest, *, timeout: float | None = None) -> None:
        """Send the request behind `Client.consume` and `Client.set_subscription`.

        Raises `PreconditionFailed` if the request has `keep` set and the existing subscription reads other keys.
        """
        response = await self._write(lambda e: e.tasks.SetSubscription, request, timeout)
        warn(response.warning)

    async def delete_subscription(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a subscription with its backlog and dead letters. The messages stay in their topic.

        Raises `NotFound` if the subscription does not exist.
        """
        await self._write(lambda e: e.tasks.DeleteSubscription, pb.TaskDeleteSubscriptionRequest(name=name), timeout)

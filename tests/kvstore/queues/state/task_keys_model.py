"""A model of the three rules for the keys of tasks. It searches plain lists, and knows nothing of lines and offers."""

from dataclasses import dataclass, field
from itertools import count

from kvstore.pb.tasks_pb2 import CANCELLED, DELAYED, RUNNING, WAITING, Task


@dataclass
class Job:
    task: Task
    due_ms: int
    first_submitted_ms: int
    state: int = DELAYED
    arrival: int = 0  # orders the tasks by when they were last enqueued
    has_started: bool = False

    @property
    def turn(self) -> tuple[str, int]:
        return self.task.key, self.task.priority


@dataclass
class Model:
    now_ms: int
    limit: int = 0
    jobs: dict[str, Job] = field(default_factory=dict)
    turns: dict[tuple[str, int], int] = field(default_factory=dict)  # when each began to wait, or was last served
    ticks: count = field(default_factory=count)

    def in_state(self, *states: int) -> list[Job]:
        return [job for job in self.jobs.values() if job.state in states]

    def unfinished(self) -> list[Job]:
        return self.in_state(WAITING, DELAYED, RUNNING)

    def enqueue(self, job: Job) -> None:
        job.arrival = next(self.ticks)
        job.state = DELAYED
        if job.due_ms > self.now_ms or any(other.has_started for other in self._duplicates(job)):
            return
        if not any(other.turn == job.turn for other in self.in_state(WAITING)):
            self.turns[job.turn] = job.arrival
        job.state = WAITING

    def pass_time(self, milliseconds: int) -> None:
        self.now_ms += milliseconds
        for job in sorted(self.in_state(DELAYED), key=lambda job: (job.due_ms, job.arrival)):
            if job.due_ms <= self.now_ms:
                self.enqueue(job)

    # Rule 1: keys take turns.

    def start_next(self) -> str | None:
        job = min([job for job in self.in_state(WAITING) if not self.waits_for_key(job)], key=self._rank, default=None)
        if job is None:
            return None
        job.state = RUNNING
        job.has_started = True
        self.turns[job.turn] = next(self.ticks)
        return job.task.id

    def _rank(self, job: Job) -> tuple[int, ...]:
        if job.task.key:
            return -job.task.priority, self.turns[job.turn], not job.has_started, job.arrival
        return -job.task.priority, max(self.turns[job.turn], job.arrival), job.arrival

    # Rule 2: a key's started tasks are limited.

    def waits_for_key(self, job: Job) -> bool:
        if job.state != WAITING or job.has_started or not job.task.key:
            return False
        started = [other for other in self.unfinished() if other.has_started and other.task.key == job.task.key]
        return 0 < self.limit <= len(started)

    # Rule 3: a submission debounces.

    def submit(self, task: Task) -> None:
        job = Job(task, due_ms=self.now_ms + task.delay_ms, first_submitted_ms=self.now_ms)
        replaced = next((other for other in self._duplicates(job) if not other.has_started), None)
        if replaced:
            job.first_submitted_ms = replaced.first_submitted_ms
        if task.debounce_max_ms:
            job.due_ms = min(job.due_ms, job.first_submitted_ms + task.debounce_max_ms)
        self.jobs[task.id] = job
        self.enqueue(job)
        if replaced:
            if replaced.state == job.state == WAITING and replaced.turn == job.turn:
                job.arrival = replaced.arrival
            replaced.state = CANCELLED

    def finish(self, job: Job, state: int) -> None:
        job.state = state
        if job.has_started:
            for heir in self._duplicates(job):
                self.enqueue(heir)

    def _duplicates(self, job: Job) -> list[Job]:
        others = [other for other in self.unfinished() if other is not job]
        return [other for other in others if job.task.unique_key and other.task.unique_key == job.task.unique_key]

"""A backend for Django's Tasks API, and the command `manage.py kvstore_worker`.

INSTALLED_APPS += ["kvstore.contrib.django"]
TASKS = {"default": {"BACKEND": "kvstore.contrib.django.KvstoreBackend", "OPTIONS": {"endpoints": "db1:2379"}}}

These are the details that docs/guides/django.md leaves out.

Enqueuing:
- `enqueue` raises Django's `InvalidTask` (`InvalidTaskError` in the backport) if the arguments exceed the request
  limit, or if `run_after` is after the start of 7 December 2069 (UTC). `get_result` raises `TaskResultDoesNotExist` for
  the id of another program's task.
- In a transaction, `enqueue` returns the result and its id at once. The task exists, and `task_enqueued` is
  sent, once every database that is in a transaction has committed. That also holds for the tasks of other parties'
  apps.
- Django's tasks are ordinary kvstore tasks, named by their function's path, with Django's priority plus 100. A schedule
  in OPTIONS uses the task's queue and priority, and the backend's options. A schedule that is made with kvctl can
  submit a task by its name, with JSON arguments and options of its own.
- `endpoints` is a list, comma-separated addresses or a URL, and `tls` is a `kvstore.rpc.ChannelTls`. `manage.py check`
  does not connect to the cluster. It fails if aliases share a queue but not their `prefix`.

Running:
- The worker logs to the logger `kvstore`, and prints the start and the completion of each task on stdout. With
  `--verbosity 0`, these lines go to that logger at the level INFO. `--reload` survives a broken task module, but not
  broken settings or models.
- The function that `hooks` names is called before the worker starts, and in each child process.
- A task costs three writes: to enqueue it, to record its start, and to complete it. If the second fails, the worker
  logs a warning and runs the task, whose result then stays READY until it has finished.
- Deleting a task deletes its attempts' keys under the default `prefix`, and warns if they are under another.

Failures and signals:
- The last error of a task is `TaskFailed` after a timeout or an oversized return value, `TypeError` after one that is
  not JSON data, and `TaskCancelled` after a cancellation. A successful result keeps the tracebacks of its last 20
  attempts. Earlier ones read `(traceback not kept)`.
- If the arguments do not fit the function, the task goes to the other workers first, and only the last of them records
  an attempt. `kvctl task` shows why no worker could import a task.
- The worker sends `task_started` for each attempt, and `task_finished` when an attempt has succeeded, was cancelled, or
  has failed or timed out for the last time. An exception in a receiver of these two is logged.
- The stored result is the record, not the signal. `task_finished` precedes the commit. If that is refused for good, a
  second signal reports the failure.
"""

from kvstore.contrib.django.backend import KvstoreBackend

__all__ = ["KvstoreBackend"]

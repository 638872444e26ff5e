"""A broker and a result backend for Celery. See docs/guides/celery.md.

import kvstore.contrib.celery

broker_transport = "kvstore.contrib.celery:Transport"
broker_url = "kvstore://HOST:PORT,HOST:PORT"
result_backend = broker_url

These are the details that the guide leaves out.

Delivery:
- Messages and results are pushed. Routing, broadcasts, `revoke`, `inspect` and events work. `revoke` lasts in the
  workers' memory or `--statedb`, by default for three hours. If a worker already holds a message, `kvctl task cancel`
  revokes its task there.
- A task can run twice without `task_acks_late`, since Celery starts it without waiting for its acknowledgement. The
  pool solo sends that only after the task.
- While a task holds the GIL or blocks gevent, a keeper process stands in for the worker. There is none on Windows or in
  a frozen program, such as PyInstaller's. Within `lease_ttl` after `max_blocked_seconds`, all of the worker's
  unacknowledged messages return to their queues. A task that hangs in another way needs Celery's `task_time_limit`.
- A message is stored under the name of Celery's task. It is `delayed` during its countdown, and also `failed` once it
  has outlived 1,000 workers.
- Workers hold an `eta` without a time zone for up to its last 26 hours, and all countdowns of `task_protocol = 1`.
- The callbacks of `result.then` run when the program reads or waits for the result, also under gevent.
- A queue cannot be polled with Kombu's `get`, which is why the result backend `rpc://` does not work.

Outages:
- A worker's main loop waits one second for an event or a reply to remote control. After that it skips heartbeats, and
  holds up to 1,000 other events and replies in memory. The pool solo runs its tasks in that loop.
- The main process records that a task has expired, timed out, been revoked or lost its process, and calls its errbacks.
  If the cluster does not take one of these writes or an errback's message within a second, the worker goes on. A thread
  holds such writes in memory, in order, until the cluster is reachable and has room. A deferred write never replaces a
  finished state. If it completes a chord, that thread also fails the chord's body and calls the body's errbacks.
- A warm shutdown waits for the deferred writes through any outage. A cold shutdown or a kill loses them.
- `retry_policy` in `result_backend_transport_options` by default repeats a request 20 times if no task has made it,
  which takes over a minute. Celery's own reads in a worker's main loop are not repeated.
- Airflow's scheduler gives each message one second (`operation_timeout`). If an election takes longer, it publishes
  again, up to `task_publish_max_retries` times. Airflow sets `task_acks_late`, and its queue is `default`.

Space:
- The `OperationalError` of a refused message is also the client's `RequestTooLarge`, `NoSpace`, `QuotaExceeded` or
  `PermissionDenied`.
- A task that sends a successor, an errback or a replacement waits at 93 or 98 % of the store, and one that stores its
  result at 98 %. While the store refuses all writes, a worker starts only `--without-mingle`.
- Without `keep`, an acknowledged message may be pruned after a minute if space is short. With `keep` at 0, it stays for
  a day, and may be pruned too. A rejected message stays until it is deleted. A purged one is deleted at once.
- `result_failure_expires` becomes the TTL of failures. `result_chord_expires` defaults to a week, or to
  `result_expires` if that is longer.
- The prefix `celery/` has the results, chords, bindings and broadcasts.
"""

from celery.worker.consumer import Gossip, Mingle
from kombu.transport import TRANSPORT_ALIASES

from kvstore.contrib.celery.backend import Backend
from kvstore.contrib.celery.transport import Transport

__all__ = ["Backend", "Transport"]

# Kombu has no entry points, and `celery report` looks up the URL's scheme whatever `broker_transport` says.
TRANSPORT_ALIASES["kvstore"] = TRANSPORT_ALIASES["kvstores"] = f"{__name__}:Transport"
# Celery runs these steps only on the brokers that it lists. Without them, a new worker would run revoked tasks.
Mingle.compatible_transports.add(Transport.driver_type)
Gossip.compatible_transports.add(Transport.driver_type)

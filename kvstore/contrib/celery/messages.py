"""How a Kombu message is stored: as one JSON object, in which a body of text stays readable and searchable."""

import math
from base64 import b64decode, b64encode
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any, Final

from kombu.message import Message
from kombu.utils import json

from kvstore.contrib.celery.options import Options
from kvstore.pb.tasks_pb2 import Task

PRIORITY_MAX: Final = 255
TRANSIENT: Final = 1  # AMQP's delivery mode for a message that may be lost
# The cluster's retry settings. Celery retries a task by sending a new message, so the cluster retries a message only
# when its worker is lost.
LOST_WORKERS_MAX: Final = 1000
BACKOFF_MS: Final = 100
BACKOFF_MAX_MS: Final = 60_000
EARLIEST_ZONE: Final = timezone(timedelta(hours=14))  # a local time comes in this zone before it does in any other


@dataclass(slots=True)
class Outgoing:
    """A message that is about to be published."""

    body: str | bytes
    priority: int | None
    content_type: str | None
    content_encoding: str | None
    headers: dict[str, Any]
    properties: dict[str, Any]
    is_under_way: bool = False  # whether Celery sends it to continue a task

    @property
    def is_transient(self) -> bool:
        return self.properties.get("delivery_mode") == TRANSIENT

    @property
    def task_name(self) -> str:
        """The name of Celery's task, or "" for any other message."""
        return str(self.headers.get("task", ""))

    def encode(self, exchange: str, routing_key: str) -> bytes:
        body = self.body if isinstance(self.body, str) else b64encode(self.body).decode()
        record = {
            "body": body,
            "is_base64": not isinstance(self.body, str),
            "content_type": self.content_type,
            "content_encoding": self.content_encoding,
            "headers": self.headers,
            "properties": self.properties | {"priority": self.priority or 0},
            "exchange": exchange,
            "routing_key": routing_key,
        }
        text: str = json.dumps(record, separators=(",", ":"))
        return text.encode()

    def as_task(self, queue: str, payload: bytes, options: Options) -> Task:
        return Task(
            queue=options.task_queue(queue),
            name=self.task_name or "message",
            payload=payload,
            priority=self._task_priority(options),
            start_time_ms=self._start_time_ms(),
            keep_ms=options.keep * 1000,
            is_prunable=options.is_prunable,
            retries=LOST_WORKERS_MAX,
            backoff_ms=BACKOFF_MS,
            backoff_max_ms=BACKOFF_MAX_MS,
        )

    def _task_priority(self, options: Options) -> int:
        requested = int(self.priority or 0)
        priority = min(max(requested, 0), PRIORITY_MAX)
        if options.lowest_priority_first:
            return PRIORITY_MAX - priority
        return priority

    def _start_time_ms(self) -> int:
        """Return when the message is due, or 0 for at once. That is its ETA, or its expiry if that is earlier."""
        eta = _unix_ms(self.headers.get("eta"))
        expires = _unix_ms(self.headers.get("expires"))
        if not expires:
            return eta
        return min(eta, expires)  # only a worker can record that a task has expired


def _unix_ms(header: object) -> int:
    """Return the time in a header, or 0 if it has none."""
    if not isinstance(header, str):
        return 0
    try:
        time = datetime.fromisoformat(header)
    except ValueError:  # Celery's worker reports the invalid header
        return 0
    if time.tzinfo is None:
        # Only the worker knows the time zone. Deliver at the earliest possible moment, and let it wait for the rest.
        time = time.replace(tzinfo=EARLIEST_ZONE)
    return max(math.ceil(time.timestamp() * 1000), 0)


def decode(payload: bytes, channel: object, delivery_tag: str | None, *, is_redelivered: bool) -> Message:
    """Return the message in a payload. Raises ValueError if another program has written it."""
    try:
        record = json.loads(payload)
        return Message(
            body=b64decode(record["body"]) if record["is_base64"] else record["body"].encode(),
            content_type=record["content_type"],
            content_encoding=record["content_encoding"],
            headers=record["headers"],
            properties=record["properties"],
            delivery_info={
                "exchange": record["exchange"],
                "routing_key": record["routing_key"],
                "redelivered": is_redelivered,
            },
            delivery_tag=delivery_tag,
            channel=channel,
        )
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise ValueError(f"the payload is not a message of Celery: {error!r}") from None

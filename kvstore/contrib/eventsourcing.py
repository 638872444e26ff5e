"""A persistence module for the library `eventsourcing`. Set PERSISTENCE_MODULE=kvstore.contrib.eventsourcing.

An application has these keys under "eventsourcing/NAME/":

    events/ID/VERSION       an aggregate's event, as a line of JSON followed by its state
    snapshots/ID/VERSION    a snapshot, in the same form
    log/NUMBER              an event stream with a copy of each event, whose number is the notification ID
    tracking/UPSTREAM       the last notification ID of another application that has been processed

Only current keys are read, so neither compaction nor pruning affects an application.

Since each event is stored twice, a save holds 64 events by default, or 63 with a tracking record. A larger one raises
`DataError`, which names the members' flag. A conflict raises `IntegrityError`. Other failures raise `OperationalError`,
which is also an instance of the client's error.

A view in kvstore subclasses `KvstoreTrackingRecorder`, and writes with `insert_tracking(tracking, operations)`.

The library's own test cases for recorders, factories and applications pass (9.5.6). Two of them save 100 and 1,000
events at once, so they run with `--max-txn-ops=2000`.
"""

import json
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice, takewhile
from typing import Any, Final, cast
from uuid import UUID

from eventsourcing import persistence
from eventsourcing.persistence import Notification, StoredEvent, Tracking
from eventsourcing.utils import Environment, EnvType, resolve_topic

from kvstore.client import AppendResult, SyncClient, TxnResult, errors, txn
from kvstore.client.sync.streams import SyncWatch
from kvstore.client.types import prefix_end
from kvstore.contrib.endpoints import check_endpoints
from kvstore.contrib.errors import also_as
from kvstore.contrib.key_paths import folder, root, segment
from kvstore.pb.rpc_pb2 import Compare

__all__ = [
    "KvstoreAggregateRecorder",
    "KvstoreApplicationRecorder",
    "KvstoreFactory",
    "KvstoreProcessRecorder",
    "KvstoreTrackingRecorder",
]

_PAGE_EVENTS: Final = 100


@contextmanager
def _library_errors() -> Iterator[None]:
    """Raise each error of the client so that it can also be caught as one of the library's."""
    try:
        yield
    except (errors.DuplicateKey, errors.VersionConflict) as error:
        raise also_as(persistence.IntegrityError, error) from None
    except errors.TooManyOperations as error:
        limit = "a save takes two operations for each event, and must fit the members' --max-txn-ops"
        raise also_as(persistence.DataError, errors.TooManyOperations(f"{error}: {limit}")) from None
    except errors.RequestTooLarge as error:
        limit = "a save has two copies of each event, and must fit the members' --max-request-bytes"
        raise also_as(persistence.DataError, errors.RequestTooLarge(f"{error}: {limit}")) from None
    except errors.ClientError as error:
        raise also_as(persistence.OperationalError, error) from None


def _sortable(number: int) -> bytes:
    return b"%020d" % number


def _encode(event: StoredEvent) -> bytes:
    id_field = "uuid" if isinstance(event.originator_id, UUID) else "id"
    header = {id_field: str(event.originator_id), "version": event.originator_version, "topic": event.topic}
    return json.dumps(header).encode() + b"\n" + event.state


def _decode(value: bytes) -> tuple[UUID | str, int, str, bytes]:
    """Return the fields of a `StoredEvent`."""
    line, _, state = value.partition(b"\n")
    header = json.loads(line)
    originator_id = UUID(header["uuid"]) if "uuid" in header else header["id"]
    return originator_id, header["version"], header["topic"], state


class _Recorder:
    def __init__(self, client: SyncClient, prefix: bytes, purpose: str = "events") -> None:
        self.client = client
        self.prefix = prefix
        self._purpose = purpose

    def _tracking_key(self, application_name: str) -> bytes:
        return self.prefix + b"tracking/" + segment(application_name)

    @_library_errors()
    def _commit(self, compares: list[Compare], writes: list[txn.Operation], tracking: Tracking | None) -> TxnResult:
        """Commit the writes with the tracking record, or raise `IntegrityError`."""
        if tracking is None:
            result = self.client.txn(compares, writes)
        else:
            key = self._tracking_key(tracking.application_name)
            position = _sortable(tracking.notification_id)
            compares = [*compares, txn.value(key).less(position)]
            writes = [*writes, txn.put(key, position)]
            result = self.client.txn(compares, writes)
            if not result.succeeded:
                # Every comparison with the value of a missing key is false, so create the key and try again.
                self.client.txn([txn.version(key).equals(0)], [txn.put(key, b"")])
                result = self.client.txn(compares, writes)
        if not result.succeeded:
            raise persistence.IntegrityError("an event's version or the tracked notification is already recorded")
        return result


class KvstoreAggregateRecorder(_Recorder, persistence.AggregateRecorder):
    """Stores the events or snapshots of aggregates."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        self._insert(stored_events, kwargs.get("operations", ()), None)
        return None

    def _insert(
        self, events: Sequence[StoredEvent], operations: Sequence[txn.Operation], tracking: Tracking | None
    ) -> TxnResult:
        """Commit the events after the operations. These are puts, because versions may start at 0 and have gaps."""
        compares = []
        writes = list(operations)
        for event in events:
            if event.originator_version < 0:
                raise persistence.DataError(f"an event's version must not be negative: {event.originator_version}")
            key = self._aggregate_prefix(event.originator_id) + _sortable(event.originator_version)
            compares.append(txn.version(key).equals(0))
            writes.append(txn.put(key, _encode(event)))
        return self._commit(compares, writes, tracking)

    def _aggregate_prefix(self, originator_id: UUID | str) -> bytes:
        return self.prefix + folder(self._purpose, str(originator_id))

    @_library_errors()
    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        prefix = self._aggregate_prefix(originator_id)
        first = prefix if gt is None else prefix + _sortable(gt + 1)
        end = prefix_end(prefix) if lte is None else prefix + _sortable(lte + 1)
        events: list[StoredEvent] = []
        while first < end and (limit is None or len(events) < limit):
            count = _PAGE_EVENTS if limit is None else min(limit - len(events), _PAGE_EVENTS)
            page = self.client.get(first, end, limit=count, order="descend" if desc else "ascend")
            events += [StoredEvent(*_decode(kv.value)) for kv in page.kvs]
            if not page.more:
                break
            if desc:
                end = page.kvs[-1].key
            else:
                first = page.kvs[-1].key + b"\0"
        return events


class KvstoreApplicationRecorder(KvstoreAggregateRecorder, persistence.ApplicationRecorder):
    """Also appends each event to the application's log, so notification IDs are in commit order and have no gaps."""

    @property
    def _log(self) -> str:
        return self.prefix.decode() + "log"

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int]:
        append = txn.append(self._log, *map(_encode, stored_events))
        result = self._insert(stored_events, [append, *kwargs.get("operations", ())], kwargs.get("tracking"))
        last = cast(AppendResult, result.responses[0]).version
        return list(range(last - len(stored_events) + 1, last + 1))

    @_library_errors()
    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        after = start or 0
        if inclusive_of_start:
            after -= 1
        count = 0 if topics else limit  # a filter may have to read any number of events
        events = self.client.read_stream(self._log, after=max(after, 0), limit=count, page_size=_PAGE_EVENTS)
        in_range = takewhile(lambda event: stop is None or event.number <= stop, events)
        notifications = (Notification(*_decode(event.value), id=event.number) for event in in_range)
        return list(islice((item for item in notifications if not topics or item.topic in topics), limit))

    @_library_errors()
    def max_notification_id(self) -> int | None:
        return self.client.append(self._log) or None  # without events, this only reads the version

    def subscribe(
        self, gt: int | None = None, topics: Sequence[str] = ()
    ) -> persistence.Subscription[persistence.ApplicationRecorder]:
        return _Subscription(self, gt, topics)


class _Subscription(persistence.Subscription[KvstoreApplicationRecorder]):
    """Reads the log in pages. A watch only ends the wait for new events, so a compaction cannot lose any."""

    def __init__(self, recorder: KvstoreApplicationRecorder, gt: int | None, topics: Sequence[str]) -> None:
        super().__init__(recorder, gt, topics)
        self._page: deque[Notification] = deque()
        self._watch: SyncWatch | None = None

    def __next__(self) -> Notification:
        while not self._has_been_stopped:
            if self._page:
                notification = self._page.popleft()
                self._last_notification_id = notification.id
                if not self._topics or notification.topic in self._topics:
                    return notification
            elif not self._read_page():
                self._wait()
        raise StopIteration

    def _read_page(self) -> bool:
        start = self._last_notification_id
        self._page += self._recorder.select_notifications(start, _PAGE_EVENTS, inclusive_of_start=False)
        return bool(self._page)

    @_library_errors()
    def _wait(self) -> None:
        with suppress(errors.Compacted), self._recorder.client.watch(self._recorder._log + "/", prefix=True) as watch:
            self._watch = watch
            # An event, or a call of `stop`, may have come before the watch existed.
            if not self._has_been_stopped and not self._read_page():
                next(iter(watch), None)

    def stop(self) -> None:
        super().stop()
        if self._watch is not None:
            self._watch.close()


class KvstoreTrackingRecorder(_Recorder, persistence.TrackingRecorder):
    """The base class of a view in kvstore. A subclass has a `client`, and a `prefix` for its keys."""

    def insert_tracking(self, tracking: Tracking, operations: Sequence[txn.Operation] = ()) -> None:
        """Commit the view's operations with its position. Raises `IntegrityError` unless the position advances."""
        self._commit([], list(operations), tracking)

    @_library_errors()
    def max_tracking_id(self, application_name: str) -> int | None:
        position = self.client.get(self._tracking_key(application_name)).value
        return int(position) if position else None


class KvstoreProcessRecorder(KvstoreTrackingRecorder, KvstoreApplicationRecorder, persistence.ProcessRecorder):
    """Commits an application's events with its position in another application's log."""


class KvstoreFactory(persistence.InfrastructureFactory[KvstoreTrackingRecorder]):
    """Creates recorders from the settings KVSTORE_URL and KVSTORE_KEY_PREFIX. They share one client."""

    def __init__(self, env: Environment | EnvType | None) -> None:
        super().__init__(env)
        url = self.env.get("KVSTORE_URL") or None
        if url is not None:
            check_endpoints(url)
        self._prefix = root(self.env.get("KVSTORE_KEY_PREFIX", "eventsourcing")) + folder(self.env.name)
        self.client = SyncClient(url)

    def aggregate_recorder(self, purpose: str = "events") -> KvstoreAggregateRecorder:
        return KvstoreAggregateRecorder(self.client, self._prefix, purpose)

    def application_recorder(self) -> KvstoreApplicationRecorder:
        return self._create(KvstoreApplicationRecorder, self.APPLICATION_RECORDER_TOPIC)

    def process_recorder(self) -> KvstoreProcessRecorder:
        return self._create(KvstoreProcessRecorder, self.PROCESS_RECORDER_TOPIC)

    def tracking_recorder(
        self, tracking_recorder_class: type[KvstoreTrackingRecorder] | None = None
    ) -> KvstoreTrackingRecorder:
        return self._create(KvstoreTrackingRecorder, self.TRACKING_RECORDER_TOPIC, tracking_recorder_class)

    def _create[R: _Recorder](self, base: type[R], setting: str, recorder_class: type[R] | None = None) -> R:
        topic = self.env.get(setting)
        chosen: type[R] = recorder_class or (resolve_topic(topic) if topic else base)
        if not issubclass(chosen, base):
            raise persistence.InfrastructureFactoryError(f"{chosen.__name__} must be a subclass of {base.__name__}")
        return chosen(self.client, self._prefix)

    def close(self) -> None:
        self.client.close()

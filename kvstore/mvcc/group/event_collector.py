"""EventCollector: keeps the events of uncommitted requests, so that watchers get them without a read of the store.

A request calls `add` for each change, and then `end_request`. An `event` is an encoded Event, and `prev` is the
encoded KeyValue that the change replaces.
"""

from typing import Final, final

from kvstore.mvcc.events import AppliedEvent, RevisionEvents

EVENTS_BYTES_MAX: Final = 32 << 20  # if the events are larger, watchers read them from the store instead


@final
class EventCollector:
    def __init__(self, revisions: list[RevisionEvents], is_enabled: bool = True) -> None:
        self.is_enabled = is_enabled  # callers check this before they add anything
        self._revisions = revisions  # the caller's list, which receives the events of each finished request
        self._bytes = 0
        self._request_events: list[AppliedEvent] = []
        # For each key that the request has changed, the KeyValue that the key had before the request.
        self._kvs_before_request: dict[bytes, bytes | None] = {}

    def add(self, key: bytes, event: bytes, is_delete: bool, prev: bytes | None) -> None:
        # A delete event's prev_kv comes from the previous revision, even if this request has already put the key.
        before = self._kvs_before_request.setdefault(key, prev)
        self._request_events.append(AppliedEvent(key, event, is_delete, before if is_delete else prev))
        self._bytes += len(event) + len(prev or b"")
        if self._bytes > EVENTS_BYTES_MAX:
            self._disable()

    def count_bytes(self, size: int) -> None:
        """Count the size of an event that the caller has appended to its list by itself."""
        self._bytes += size
        if self._bytes > EVENTS_BYTES_MAX:
            self._disable()

    def _disable(self) -> None:
        """Drop all events, and collect no more."""
        self.is_enabled = False
        self._revisions.clear()
        self._request_events = []
        self._kvs_before_request = {}

    def end_request(self, revision: int, has_big_delete: bool) -> None:
        """Finish a revision. The events of a big delete are not collected, so it is marked as only stored."""
        events = [] if has_big_delete else self._request_events
        self._revisions.append(RevisionEvents(revision, events, has_big_delete))
        self._request_events = []
        self._kvs_before_request = {}


DISABLED_COLLECTOR: Final = EventCollector([], is_enabled=False)  # shared by all writes that nobody watches

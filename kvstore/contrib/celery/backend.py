"""The result backend. A result is a key with a TTL, and a caller watches it for as long as it waits."""

import math
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import Any, Final, TypeAlias, cast
from urllib.parse import quote

from celery import exceptions, states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.result import ResultSet, allow_join_result, result_from_tuple
from celery.utils.functional import _regen
from kombu.utils.functional import retry_over_time

from kvstore.client import Client
from kvstore.client.errors import ClientError, Overloaded, RequestTooLarge, Unavailable
from kvstore.client.logs import Logger
from kvstore.client.types import KeyValue
from kvstore.contrib.celery import callers, clients, outcomes, results, urls
from kvstore.contrib.celery.chords import Chord, Header
from kvstore.contrib.celery.options import Options

Meta: TypeAlias = dict[str, Any]  # Celery's record of a task's state and result

CHORD_SECONDS: Final = 7 * 86_400  # how long an unfinished chord is kept by default

log = Logger(__name__)


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    """Celery's result backend for kvstore. Celery finds it by the scheme of the setting `result_backend`."""

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True
    is_async = True  # lets a group call its `then` callbacks

    def __init__(self, app: Any, url: str | None = None, **kwargs: Any) -> None:
        configured = urls.without_backend_name(app.conf.result_backend or "")
        if not url or url == urls.without_login(configured):  # an unpickled backend gets its login back here
            url = configured
        super().__init__(app, url=urls.check_url(url, "result_backend"), **kwargs)
        settings = app.conf.result_backend_transport_options
        self._retry_policy = self.retry_policy | settings.get("retry_policy", {})
        self._prefix = Options.of(settings).key_prefix
        self.task_keyprefix = f"{self._prefix}results/".encode()
        self.group_keyprefix = f"{self._prefix}groups/".encode()

    def __reduce__(self) -> Any:
        # A pickled result includes its backend, and may end up in a cache or a message. The URL may have a password.
        return super().__reduce__((), {"url": urls.without_login(self.url), "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        return str(self.url) if include_password else urls.masked(self.url)

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return clients.is_outage(exc)

    def _call[R](self, call: Callable[[Client], Coroutine[Any, Any, R]]) -> R:
        """Run an idempotent call of the client, and repeat it during an outage as the retry policy says."""

        def delay_or_raise(error: ClientError, intervals: Iterator[float], _retries: int) -> float:
            if not clients.is_outage(error):
                raise error
            log.warning("result backend is unreachable; retrying", reason=error.message)
            return next(intervals)

        run = partial(clients.run, self.url, call, is_result=True)
        if callers.is_called_by_worker(self):
            return run()  # this is a read in the main loop, and Celery goes on without it
        result: R = retry_over_time(run, (Unavailable, Overloaded), errback=delay_or_raise, **self._retry_policy)
        return result

    def _write(self, call: Callable[[Client], Coroutine[Any, Any, object]]) -> None:
        """Like `_call`, for a request whose response is not needed, and which can therefore be deferred."""
        outcomes.write(partial(self._call, call))

    def _ttl(self, override: object = None) -> float | None:
        """Return `result_expires` in seconds, unless a more specific setting overrides it."""
        seconds = self.expires if override is None else self.prepare_expires(override)
        ttl = float(seconds or 0)
        return ttl or None  # Celery writes "never expires" as 0 or None, and the client as None

    # Keys

    def get(self, key: bytes) -> bytes | None:
        return self._call(lambda client: client.get(key)).value

    def mget(self, keys: Sequence[bytes]) -> list[bytes | None]:
        values, _revision = self._call(lambda client: results.read(client, keys))
        return [values.get(self.key_t(key)) for key in keys]

    def set(self, key: bytes, value: bytes | str) -> None:
        self._write(lambda client: results.put(client, key, value, self._ttl()))

    def delete(self, key: bytes) -> None:
        self._write(lambda client: client.delete(key))

    def expire(self, key: bytes, value: float | None) -> None:
        self._write(lambda client: client.expire(key, value or None))  # 0 removes the TTL

    def _store_result[R](
        self, task_id: str, result: R, state: str, traceback: str | None = None, request: Any = None, **_: Any
    ) -> R:
        """Store a task's state, unless a success is already stored. Storing the first state takes only one request."""
        key = self.get_key_for_task(task_id)
        meta = self._get_result_meta(result, state, traceback, request) | {"task_id": self._strip_prefix(key)}
        ttl = self._ttl(self.app.conf.get("result_failure_expires") if state == states.FAILURE else None)
        value = self.encode(meta)

        def try_write(expected_revision: int) -> KeyValue | None:
            """Write and return None, or return the conflicting record if the key was written after this revision."""
            return self._call(partial(results.replace, key=key, value=value, ttl=ttl, revision=expected_revision))

        def is_final(stored: KeyValue) -> bool:
            # A late outcome must not replace that of a later run.
            final_states = states.READY_STATES if outcomes.is_recording_late() else {states.SUCCESS}
            return self.decode(stored.value)["status"] in final_states

        def store() -> None:
            conflict = try_write(expected_revision=0)  # a missing key has revision 0
            while conflict is not None and not is_final(conflict):
                conflict = try_write(conflict.mod_revision)

        outcomes.write(store)
        return result

    # Outcomes that a worker's main process may record

    def mark_as_failure(self, task_id: str, *args: Any, **kwargs: Any) -> Any:
        return self._record(task_id, partial(super().mark_as_failure, task_id, *args, **kwargs))

    def mark_as_revoked(self, task_id: str, *args: Any, **kwargs: Any) -> Any:
        return self._record(task_id, partial(super().mark_as_revoked, task_id, *args, **kwargs))

    def mark_as_retry(self, task_id: str, *args: Any, **kwargs: Any) -> Any:
        return self._record(task_id, partial(super().mark_as_retry, task_id, *args, **kwargs))

    def _record[R](self, task_id: str, mark: Callable[[], R]) -> R | None:
        if not callers.is_called_by_worker(self):
            return mark()
        with outcomes.deferring(task_id):
            mark()
        return None

    def get_state(self, task_id: str) -> str:
        """Return a task's state. While an outcome's writes are deferred, it is unknown, which Celery calls PENDING."""
        if not outcomes.is_deferring():
            return cast(str, super().get_state(task_id))
        # Celery reads it between those writes, so as not to count a task twice in its chord. Ours count it once anyway.
        responses: list[str] = []
        outcomes.write(partial(super().get_state, task_id), then=responses.append)
        return responses[0] if responses else states.PENDING

    # Waiting

    def wait_for_pending(self, result: Any, callback: Any = None, propagate: bool = True, **options: Any) -> Any:
        for _id, meta in self._as_completed([result.id], **options):
            result._maybe_set_cache(meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def iter_native(self, result: Any, **options: Any) -> Iterator[tuple[str, Any]]:
        """Yield the id and the record of each member of a group. For a nested group, Celery expects its members."""
        pending = {}
        for member in result.results:
            if isinstance(member, ResultSet):
                yield member.id, list(member.results)
            elif member._cache:  # Celery has kept the record of this finished task
                yield member.id, member._cache
            else:
                pending[member.id] = member
        for id_, meta in self._as_completed(pending, **options):
            yield id_, pending[id_]._maybe_set_cache(meta)

    def _as_completed(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **_: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield the id and the record of each task when it has finished."""
        self._ensure_not_eager()
        pending = {self.get_key_for_task(id_): id_ for id_ in task_ids}
        # `updates` shares `pending` with this loop, and ends when the loop has removed the last key.
        with closing(results.updates(self.url, pending, timeout, interval, on_interval)) as changes:
            for key, value in changes:
                meta = self.decode_result(value)
                if on_message is not None:
                    on_message(meta)
                if meta["status"] in states.READY_STATES:
                    yield pending.pop(key), meta

    # Chords: a group of tasks, the *header*, whose results go to a final task, the *body*

    def _chord(self, group_id: str) -> Chord:
        setting = self.app.conf.get("result_chord_expires")  # Celery declares this setting only from 5.7 on
        if setting is not None:
            ttl = self._ttl(setting)
        elif result_ttl := self._ttl():
            ttl = max(result_ttl, CHORD_SECONDS)
        else:  # results never expire, but an abandoned chord does
            ttl = CHORD_SECONDS
        return Chord(f"{self._prefix}chords/{quote(str(group_id), safe='')}/", ttl)

    def apply_chord(self, header_result_args: Sequence[Any], body: Any, **_: Any) -> None:
        """Store the structure of a header with nested groups, so that the body gets its results in that structure."""
        group_id, members = header_result_args[:2]
        if isinstance(members, _regen):  # reading a generator here would hold back its first tasks
            return
        if any(isinstance(member, ResultSet) for member in members):
            shape = self.encode(self.app.GroupResult(group_id, members).as_tuple())
            self._write(partial(self._chord(group_id).set_shape, shape=shape))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._write(partial(self._chord(group_id).set_size, size=chord_size))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._write(partial(self._chord(chord_id).add_task, task_id=result.id))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        """Record the outcome of a header's task. The last task to finish sends the body."""
        if not (request.group and request.id):
            return
        chord = self._chord(request.group)
        part = {
            "task_id": request.id,
            "index": request.group_index,
            "status": state,
            "result": self.encode_result(result, state),
        }
        finish_task = partial(chord.finish_task, task_id=request.id, outcome=self.encode(part))

        def count_task() -> Header | None:
            is_last = self._call(finish_task)
            return self._call(chord.read) if is_last else None

        def finish_chord(header: Header | None) -> None:
            if header is not None:
                self._send_body(maybe_signature(request.chord, app=self.app), header)
                self._write(chord.delete)

        outcomes.write(count_task, then=finish_chord)

    def _send_body(self, body: Any, header: Header) -> None:
        try:
            body.delay(self._header_results(header))
        except Exception as error:  # whatever has failed, those who wait for the body must learn of it
            log.exception("chord failed", body=body.id)
            self.chord_error_from_stack(body, _failure_of_body(error))

    def _header_results(self, header: Header) -> Any:
        """Return the argument of a chord's body. Raises ChordError if a task of the header has failed."""
        parts = [self.decode_result(part) for part in header.parts]
        # Restore the order of the header. Tasks without an index go last.
        parts.sort(key=lambda part: math.inf if part["index"] is None else part["index"])
        for part in parts:
            if part["status"] in states.PROPAGATE_STATES:
                raise _chord_error(f"Dependency {part['task_id']}", part["result"])
        if header.shape is None:
            return [part["result"] for part in parts]
        group = result_from_tuple(self.decode(header.shape), self.app)
        with allow_join_result():
            return group.get(timeout=self.app.conf.result_chord_join_timeout)


def _failure_of_body(error: Exception) -> Exception:
    if isinstance(error, RequestTooLarge):
        error = exceptions.ChordError(
            "The results of a chord's header must together fit in one request, which the members limit by "
            "max-request-bytes (1.5 MiB by default). Let the tasks store their data and return references to it, "
            f"or raise that setting ({error})"
        )
    return error if isinstance(error, exceptions.ChordError) else _chord_error("The chord", error)


def _chord_error(subject: str, cause: Exception) -> Exception:
    error: Exception = exceptions.ChordError(f"{subject} raised {cause!r}")
    error.__cause__ = cause
    return error

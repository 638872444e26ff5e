"""A live view: the keys of a prefix in memory, which a watch keeps current.

Silence on a watch proves nothing, since its member may be cut off. So the view regularly makes a linearizable read: if
one that was sent at 12:00:05 returns revision 40, then a view that has reached revision 40 was current at 12:00:05.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from typing import Any, Final, Self

from kvstore.client.calls.endpoints import with_jitter
from kvstore.client.errors import ClientError, Compacted, InvalidValue, WatchCanceled
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import Logger
from kvstore.client.types import Event, Header
from kvstore.client.view_types import converter
from kvstore.client.watch import Watch, watch_request
from kvstore.client.watch_hub import WatchHub
from kvstore.common.boot_clock import time_since_boot

CHECK_SECONDS: Final = 1.0  # the pause between two checks, and before the view starts over
log: Final = Logger(__name__)


def _now() -> float:
    return time_since_boot() / 1e9  # a value also ages while the machine sleeps


class View[T]:
    """The keys of a prefix in memory, returned by `Client.view`. Iteration yields `value`, and then each newest one."""

    value: T  # a change replaces it, so read it once to use several keys of the same revision
    revision: int = 0  # the newest revision at which the prefix is known to have had `value`
    error: ClientError | None = None  # why `value` is not being updated, such as `InvalidValue` or `Unavailable`

    def __init__(self, client: KeysAndLeases, prefix: bytes, model: Any, open_views: set[View[Any]]) -> None:
        self._client = client
        self._prefix = prefix
        self._convert = converter(prefix, model)
        self._open_views = open_views
        self._hub = WatchHub(client._pool, client._watches.dial_timeout)  # progress requests affect a whole stream
        self._task: asyncio.Task[None] | None = None
        self._updated = asyncio.Event()
        self._keys: dict[str, bytes] = {}
        self._position = 0  # the revision of `_keys`
        self._shown_keys: dict[str, bytes] | None = None  # those that were last converted
        self._misfit: InvalidValue | None = None
        self._check: tuple[int, float] | None = None  # a revision still to reach, and when it was the newest
        self._current_at = float("-inf")

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise RuntimeError("a view can be entered only once; call `view` again")
        self._task = asyncio.create_task(self._run(), name="view")
        self._open_views.add(self)
        try:
            await self._updated.wait()
            if not self.revision:
                raise self.error or WatchCanceled("the view was closed")
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop following the prefix. `value` stays readable."""
        self._open_views.discard(self)
        self._updated.set()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    @property
    def staleness(self) -> float:
        """The seconds since `value` was last known to be current. It has every write acknowledged before then."""
        return _now() - self._current_at

    async def changed(self, previous: T, timeout: float | None = None) -> T:
        """Return `value` once it is not `previous`. Raises `TimeoutError`, or `WatchCanceled` if the view is closed."""
        async with asyncio.timeout(timeout):
            while self.value is previous:
                if self not in self._open_views:
                    raise WatchCanceled("the view was closed")
                self._updated.clear()
                await self._updated.wait()
        return self.value

    async def __aiter__(self) -> AsyncIterator[T]:
        yield (value := self.value)
        with suppress(WatchCanceled):
            while True:
                yield (value := await self.changed(value))

    async def _run(self) -> None:
        while True:
            try:
                with suppress(Compacted):
                    await self._follow()
            except Exception as error:  # nobody awaits this task
                self._report(error if isinstance(error, ClientError) else ClientError(f"view: {error}"))
            await asyncio.sleep(with_jitter(CHECK_SECONDS))

    async def _follow(self) -> None:
        """Read the prefix and apply its changes. Returns if a restored cluster has replaced the one that was read."""
        sent_at = _now()
        result = await self._client.get(self._prefix, prefix=True)
        cluster_id = result.header.cluster_id
        self._keys = {self._name_of(kv.key): kv.value for kv in result.kvs}
        self._position = result.header.revision
        self._check = (self._position, sent_at)
        del result  # it would keep the first values in memory

        with closing(await self._open_watch()) as watch:
            self._show_keys()
            checking = asyncio.create_task(self._check_regularly(watch, cluster_id), name="view checks")
            try:
                async for response in watch:
                    if response.header.cluster_id != cluster_id:
                        return
                    self._apply(response.events, response.header, watch.next_revision)
            finally:
                checking.cancel()

    async def _open_watch(self) -> Watch:
        """Watch from the keys that were read. A refusal, as by a quota, must not make the view read them in a loop."""
        request = watch_request(self._prefix, prefix=True, start_revision=self._position + 1, progress_notify=True)
        while True:
            watch = await Watch(self._hub, request, self._client._calls.timeout).__aenter__()
            if watch._error is None or watch.was_permitted or isinstance(watch._error, Compacted):
                return watch
            watch.close()
            self._report(watch._error)
            await asyncio.sleep(with_jitter(CHECK_SECONDS))

    def _apply(self, events: tuple[Event, ...], header: Header, next_revision: int) -> None:
        for event in events:
            if event.type == "PUT":
                self._keys[self._name_of(event.kv.key)] = event.kv.value
            else:
                self._keys.pop(self._name_of(event.kv.key), None)  # a read omits an expired key before it is deleted
        self._position = max(self._position, events[-1].kv.mod_revision if events else header.revision)
        if self._position + 1 >= next_revision:  # showing takes all keys, so it waits for the last buffered response
            self._show_keys()

    async def _check_regularly(self, watch: Watch, cluster_id: int) -> None:
        with closing(watch):
            while True:
                await asyncio.sleep(CHECK_SECONDS)
                position = self._position
                sent_at = _now()
                try:
                    header = (await self._client.get(self._prefix or b"\0", count_only=True)).header
                except ClientError as error:  # the watch resumes by itself, so the keys need not be read again
                    self._report(error)
                    continue
                if header.cluster_id != cluster_id or header.revision < position:
                    return
                self._check = self._check or (header.revision, sent_at)
                self._confirm()
                if header.revision > self._position:  # perhaps only other keys have changed
                    self._hub.request_progress()

    def _name_of(self, key: bytes) -> str:
        return key.removeprefix(self._prefix).decode(errors="surrogateescape")

    def _show_keys(self) -> None:
        if self._keys != self._shown_keys:
            self._shown_keys = self._keys.copy()
            try:
                self.value = self._convert(self._shown_keys)
                self._misfit = None
            except InvalidValue as error:
                self._misfit = error
        self._confirm()

    def _confirm(self) -> None:
        self._report(self._misfit)
        if self._misfit is None:
            self.revision = self._position
            if self._check is not None and self._check[0] <= self._position:
                self._current_at = self._check[1]
                self._check = None

    def _report(self, error: ClientError | None) -> None:
        if error is not None and self.revision and str(error) != str(self.error):
            log.warning("a view keeps its last value", prefix=self._prefix, revision=self.revision, error=str(error))
        self.error = error
        self._updated.set()

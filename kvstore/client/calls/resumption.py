"""Reconnects the long-lived streams: those of watches, keep-alives, workers and consumers.

    async def run_stream(endpoint):
        call = endpoint.watch.Watch(requests, metadata=resumption.metadata)
        async for message in resumption.messages(call):
            resumption.succeeded()

    permanent_error = await resumption.run(run_stream, dial_timeout)

`run` picks a member, connects, and calls `run_stream`. When that fails, it waits as the error demands, and starts over.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, final

from kvstore.client.calls.credentials import TokenFile
from kvstore.client.calls.endpoint import LOGIN_SECONDS, Connection, Endpoint
from kvstore.client.calls.endpoints import EndpointPool, wait_for_quota, with_jitter
from kvstore.client.calls.failover.diversions import MAY_FAIL_OVER, Diversions
from kvstore.client.calls.failover.silence import POLLS_PER_HEARTBEAT, SilenceTimer
from kvstore.client.calls.polled_reader import PolledReader
from kvstore.client.calls.retry_rules import is_refused_by_learner, is_temporary
from kvstore.client.calls.statuses import rpc_error, to_client_error
from kvstore.client.errors import ClientError, NotConnected, QuotaExceeded, RateLimited, Unavailable, UpgradeRequired
from kvstore.common.reserved import FREQUENT, HEARTBEAT_SECONDS, HEARTBEATS
from kvstore.errors import Code, Reason

# An interruption is reported as an outage only after this long. A proxy's reset or an election takes less time.
OUTAGE_SECONDS: Final = 2.0
# If the token in a token file expires, a stream that has worked before waits this long for a new token.
LATE_TOKEN_SECONDS: Final = 60.0
# A member without a leader gets no events, so "hasleader" makes it close the stream.
STREAM_METADATA: Final = (("hasleader", "true"), (HEARTBEATS, FREQUENT))


@final
class _Interruption:
    """What has gone wrong since the stream's last message."""

    def __init__(self, pool: EndpointPool) -> None:
        self.began_at: float | None = None
        self.token_refused_at: float | None = None  # when the token of a token file was first refused
        self.diversions = Diversions(pool)  # the refusals with which unhealthy members have sent the stream elsewhere

    def note_failure(self) -> float:
        """Begin the interruption if this is its first failure, and return the seconds that it has lasted."""
        now = _now()
        if self.began_at is None:
            self.began_at = now
        return now - self.began_at


@final
class Resumption:
    """Chooses the member and the time for a stream's next attempt.

    connection_of: selects the endpoint's connection that the stream uses.
    waits_for_quota: if the user's quota has no room for the first stream, wait instead of raising.
    is_urgent: try the next member at once, instead of waiting for a rate limit.
    """

    def __init__(
        self,
        pool: EndpointPool,
        connection_of: Callable[[Endpoint], Connection] = lambda endpoint: endpoint,
        *,
        waits_for_quota: bool = False,
        is_urgent: bool = False,
    ) -> None:
        self.last_failure: ClientError | None = None
        # Called with the reason once no member has served the stream for a while, and with None when one does again.
        self.on_outage: Callable[[ClientError | None], None] = lambda _: None
        self._pool = pool
        self._connection_of = connection_of
        self._waits_for_quota = waits_for_quota
        self._is_urgent = is_urgent

        self._endpoint = pool.preferred  # where the current stream runs

        self._has_ever_worked = False  # this stream or an earlier one has delivered a message
        self.silence = SilenceTimer(pool)
        self._interruption = _Interruption(pool)

    @property
    def has_responded(self) -> bool:
        """Whether the current stream has had any message, such as the heartbeat that a member sends at once."""
        return self.silence.has_responded

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The metadata for the next stream."""
        return (*STREAM_METADATA, MAY_FAIL_OVER) if self._interruption.diversions.are_allowed else STREAM_METADATA

    async def run(self, run_stream: Callable[[Endpoint], Awaitable[None]], dial_timeout: float) -> ClientError:
        """Call `run_stream` again whenever its stream ends. Returns the first permanent error."""
        while True:
            endpoint = self.pick()
            try:
                await self.connect(dial_timeout)
                await run_stream(endpoint)
                raise Unavailable(f"{endpoint.url} closed the stream")
            except ClientError as error:
                if not await self.wait_to_resume(error):
                    return error

    async def connect(self, dial_timeout: float) -> None:
        """Connect to the endpoint that `pick` returned last.

        If there are other endpoints, the login gets half of the usual time, which leaves time to try a second member.
        After a failure to connect, it gets the full time, in case all members are slow.
        """
        login_seconds = LOGIN_SECONDS
        if len(self._pool.endpoints) > 1 and not isinstance(self.last_failure, NotConnected):
            login_seconds /= 2
        await self._connection_of(self._endpoint).connect(dial_timeout, login_seconds)

    async def messages(self, call: Any) -> AsyncGenerator[Any]:
        """Yield the messages of a call that was made with `metadata`, and cancel it at the end. Raises ClientError."""
        endpoint = self._endpoint
        reader = PolledReader(call)
        self.silence.begin()
        try:
            with reader.polling(HEARTBEAT_SECONDS / POLLS_PER_HEARTBEAT, should_give_up=self.silence.poll):
                while message := await reader.read():
                    is_heartbeat = not message.ListFields()
                    if is_heartbeat:
                        self.silence.note_heartbeat()
                    else:
                        self.silence.note_message()
                        yield message
        except TimeoutError:
            raise Unavailable(f"the member at {endpoint.url} has stopped responding on its stream") from None
        except rpc_error() as failure:
            raise to_client_error(failure, endpoint.url, mutation=False, is_stream=True) from None
        finally:
            with suppress(Exception):  # the channel or its event loop may be closed
                call.cancel()

    def timeout_error(self, problem: str, seconds: float) -> Unavailable:
        reason = f": {self.last_failure}" if self.last_failure else ""
        return Unavailable(f"{problem} within {seconds:.1f} s{reason}")

    def pick(self) -> Endpoint:
        """Choose the endpoint and the token for the next stream."""
        if isinstance(self._pool.credentials, TokenFile):
            # The cached token may be why the last stream was closed, and its refusal can outlast a worker's tasks.
            self._pool.credentials.read()
        self._endpoint = self._pool.pick()
        return self._endpoint

    def succeeded(self) -> None:
        """Note that the stream has delivered a message, which ends any outage."""
        self._pool.succeeded(self._endpoint)
        self._interruption.token_refused_at = None  # a single refusal sets this without beginning an interruption

        # This runs for every message, so report only a change: the first message ever, or the first after a failure.
        was_interrupted = self._interruption.began_at is not None
        if was_interrupted or not self._has_ever_worked:
            self._interruption = _Interruption(self._pool)
            self._has_ever_worked = True
            self.on_outage(None)

    # After a failure

    async def wait_to_resume(self, error: ClientError) -> bool:
        """Wait until the next stream may be opened. Returns False if that would not help."""
        self.last_failure = error
        if isinstance(error, RateLimited) and not self._is_urgent:
            await asyncio.sleep(with_jitter(error.retry_after))
            await self._back_off()
            return True
        if isinstance(error, QuotaExceeded) and (self._waits_for_quota or self._has_ever_worked):
            await wait_for_quota(error)  # the broken stream may still count towards the quota
            await self._back_off()
            return True
        is_level_too_low = isinstance(error, UpgradeRequired)  # an outage that ends when the level is raised
        if is_temporary(error) or is_level_too_low or is_refused_by_learner(error, self._pool):
            await self._fail_over(error)
            return True
        return await self._wait_for_new_token(error)

    async def _wait_for_new_token(self, error: ClientError) -> bool:
        """Back off and return True if the error is a rejected token, and the next attempt may have a valid one."""
        was_token_rejected = self._endpoint.discard_token_if_rejected(error)
        if not was_token_rejected:
            return False

        # With a password, a new login either yields a valid token or fails. A file's token may be refused forever.
        is_from_file = isinstance(self._pool.credentials, TokenFile) and error.code is Code.UNAUTHENTICATED
        if is_from_file:
            should_retry = self._handle_refused_token_file(error)
            if not should_retry:
                return False
        self._pool.failed(self._endpoint)
        await self._back_off()
        return True

    async def _back_off(self) -> None:
        """Wait until an endpoint may be tried. After another wait, this takes only what is left of the backoff."""
        await asyncio.sleep(self._pool.wait_seconds())

    async def _fail_over(self, error: ClientError) -> None:
        """Turn to the next member, and report an outage if the failures have lasted long enough."""
        self._pool.failed(self._endpoint)
        failing_seconds = self._interruption.note_failure()
        is_diverted = await self._interruption.diversions.move_if_diverted(error, self._endpoint)
        if is_diverted:  # the member has asked the client to use another, which needs no backoff
            return
        if failing_seconds >= OUTAGE_SECONDS:
            self.on_outage(error)
        await self._back_off()

    def _handle_refused_token_file(self, error: ClientError) -> bool:
        """Record the refusal, and return whether to read the file again.

        A token file gets only one more attempt. The exception is an expired token on a stream that has worked before:
        this method then reports an outage, and allows attempts for LATE_TOKEN_SECONDS.
        """
        first_refused_at = self._interruption.token_refused_at
        if first_refused_at is None:
            self._interruption.token_refused_at = _now()
            return True

        is_replacement_late = self._has_ever_worked and error.reason_code == Reason.TOKEN_EXPIRED
        if not is_replacement_late:
            return False
        self._interruption.note_failure()
        self.on_outage(error)
        return _now() < first_refused_at + LATE_TOKEN_SECONDS


async def requests_from[T](outbox: asyncio.Queue[T]) -> AsyncIterator[T]:
    while True:
        yield await outbox.get()


def _now() -> float:
    return asyncio.get_running_loop().time()

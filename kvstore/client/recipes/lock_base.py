"""What locks and elections share. An election is a lock that is acquired within its block, by `campaign`.

A holder has passed three queues, each in the order of arrival:

    the object's     one thread or task is in the block of a `Lock` or `Election`, so the attributes are its own
    the session's    one claim on a name uses the session's key, since a session has only one key for each name
    the cluster's    the oldest key under the name wins (lock_queue.py)

The release finds out whether the lock was held to the end. If not, the block raises, unless the program has seen the
loss.
"""

import asyncio
from abc import ABC, abstractmethod
from contextlib import nullcontext, suppress
from types import TracebackType
from typing import Final, Self, final
from weakref import WeakSet

from kvstore.client.errors import ClientError, NotLeader, SessionExpired
from kvstore.client.keep_alive import KeepAlive
from kvstore.client.kv import KeysAndLeases
from kvstore.client.recipes.callers import Caller, acts_for, identify
from kvstore.client.recipes.lock_queue import Contender, WaitLimit, prefix_of
from kvstore.client.recipes.session import Session
from kvstore.client.types import Bytes, to_bytes

RESIGNED: Final = "the candidate has resigned, or its block has ended"


@final
class Claim:
    """One attempt to hold a name, from the wait for the session's key to the release."""

    def __init__(self, session: Session, name: Bytes) -> None:
        self.contender = Contender(session, name)
        self.kept = session._kept  # a session that is entered again has another lease
        self.is_won = False
        self.was_lost = False  # set by `release`
        self._session = session
        self._turn = session._turns.setdefault(to_bytes(name), asyncio.Lock())
        self._has_turn = False
        self._is_released = False
        self._waits: set[asyncio.Task[None]] = set()
        self._winning = asyncio.Lock()  # several threads may campaign for one candidate

    async def win(self, value: Bytes, limit: WaitLimit) -> None:
        """Wait until the name is held, with this value. Call `release` afterwards, also if this raises."""
        self._raise_if_lost()
        wait = asyncio.create_task(self._win(value, limit))  # a task, so that `release` can end it
        self._waits.add(wait)
        try:
            await self._session.run(asyncio.wait([wait]))
        finally:
            self._waits.remove(wait)
            wait.cancel()

        if self._is_released:
            raise NotLeader(RESIGNED)
        if wait.cancelled():
            self._session._raise_if_client_closed()
        wait.result()
        self._raise_if_lost()  # the response may have waited for a paused process
        self.is_won = True

    def _raise_if_lost(self) -> None:
        self._session._raise_if_lost()
        if self.kept is not self._session._kept:
            raise SessionExpired("the candidate's session has ended, so another client may lead")

    async def _win(self, value: Bytes, limit: WaitLimit) -> None:
        async with self._winning:
            if not self._has_turn:
                async with limit():
                    self._has_turn = await self._turn.acquire()
                await self.contender.win(value, limit)
            elif self.contender.header is None or not await self.contender.put(value):
                raise SessionExpired("the candidate's key is gone, so another client may lead")

    async def release(self) -> None:
        """Leave the queues. If this is cancelled, the key is deleted in the background."""
        self._is_released = True
        for wait in self._waits:
            wait.cancel()
        if not self._has_turn:
            return

        assert self.kept is not None
        self.was_lost = self.is_won and self.kept._has_run_out  # unless the cluster knows better
        try:
            had_key = await self.contender.delete()
            if had_key is not None:
                self.was_lost = self.is_won and not had_key
        except asyncio.CancelledError:
            self._session._clean_up_later(self.contender.delete)
            raise
        finally:
            self._turn.release()


class LockBase(ABC):
    """The base class of Lock and Election. Its session is private or shared."""

    def __init__(self, client: KeysAndLeases, name: Bytes, ttl: int, session: Session | None) -> None:
        """Use `session`, which must outlive this object, or create a session with `ttl` if it is None."""
        self._client = client
        self._own_session = session is None
        self._session = Session(client, ttl) if session is None else session
        self._name = name
        self._block = asyncio.Lock()
        self._caller: Caller | None = None  # who is in the block
        self._queued = 0  # how many wait for the block with a shared session
        self._sharers = WeakSet[object]()  # the threads and tasks that have been in the block
        self._claim: Claim | None = None
        self._newest_claim: Claim | None = None  # of the latest block; it stays after the release
        self._was_lost = False  # a release has found a loss that the program had not seen
        self._is_loss_seen = False

    async def __aenter__(self) -> Self:
        await self._enter(identify(asyncio.current_task()))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._leave()
        if self._was_lost and kind is None:
            self._see_loss_of_session()
            reason = (self._kept and self._kept._loss) or "its key is gone"
            raise SessionExpired(f"{self._title} was lost before its block ended; another client may hold it: {reason}")

    @abstractmethod
    async def _enter(self, caller: Caller) -> None: ...

    async def _begin_block(self, caller: Caller, limit: WaitLimit = nullcontext) -> None:
        async with limit():
            await self._wait_for_block()
        try:
            if self._own_session:
                await self._session.__aenter__()
        except BaseException:
            self._block.release()
            raise
        self._caller = caller
        caller.block = self
        self._sharers.add(caller.runner())
        self._newest_claim = self._claim
        self._was_lost = False

    async def _wait_for_block(self) -> None:
        """Wait until nobody else is in the block. Raises `SessionExpired` if a shared session is lost first."""
        if self._own_session or not (self._block.locked() or self._queued):
            await self._block.acquire()
            return
        self._queued += 1
        turn = asyncio.create_task(self._block.acquire())
        try:
            await self._session.run(turn)
        except BaseException:
            if turn.done() and not turn.cancelled():
                self._block.release()
            raise
        finally:
            self._queued -= 1

    async def _leave(self) -> None:
        caller = self._caller
        if caller is None:
            return
        self._caller = None
        caller.block = None
        try:
            with suppress(ClientError):  # if the release fails, the key is deleted with the session
                await self._release()
        finally:
            try:
                if self._own_session:
                    await self._session._close()
            finally:
                self._block.release()

    async def _acquire(self, value: Bytes = b"", limit: WaitLimit = nullcontext) -> Contender:
        if self._claim is None:
            self._claim = self._newest_claim = Claim(self._session, self._name)
            self._is_loss_seen = False
        claim = self._claim
        try:
            await claim.win(value, limit)
        except BaseException as error:
            if isinstance(error, SessionExpired):
                self._see_loss()
            await self._abandon(claim)
            raise
        return claim.contender

    async def _abandon(self, claim: Claim) -> None:
        if self._claim is claim:  # another thread may have resigned, and campaigned again
            with suppress(ClientError):
                await self._release()

    async def _release(self) -> None:
        claim = self._claim
        if claim is None:
            return
        self._claim = None
        try:
            await claim.release()
        finally:
            if claim.was_lost and not self._is_loss_seen:
                self._was_lost = True

    def _is_ahead_of(self, other: LockBase) -> bool:
        """Whether this object holds a key that `other` would wait for. The keys of `a/b` are under `a/` too."""
        if self._claim is None or not self._claim.is_won or self._is_lost:
            return False
        return self._claim.contender.key.startswith(prefix_of(other._name))

    @property
    def key(self) -> bytes:
        """The holder's key. It exists while the lock or leadership is held, which a transaction can check."""
        return self._held.key

    @property
    def revision(self) -> int:
        """The fencing token: the revision that created the key. Every later holder has a higher one."""
        return self._held.revision

    @property
    def is_lost(self) -> bool:
        """Whether the lease may have expired, so that another client may have taken over."""
        is_lost = self._is_lost
        if is_lost:
            self._report_loss()
        return is_lost

    @property
    def _is_lost(self) -> bool:
        kept = self._kept
        return kept is None or kept.is_lost

    @property
    def _kept(self) -> KeepAlive | None:
        claim = self._newest_claim
        return self._session._kept if claim is None else claim.kept

    async def lost(self) -> None:
        """Wait until `is_lost` is True. Leaving the block does not end the wait."""
        kept = self._kept
        if kept is not None:
            await kept.lost()
        if kept is self._kept:  # the next holder may have a new lease
            self._report_loss()

    def _report_loss(self) -> None:
        """Note that the running code knows of the loss. That spares the holder its error only if it is the holder's."""
        holder = self._caller
        if holder is not None and acts_for(holder, self._sharers):
            self._see_loss()
        if self._kept is self._session._kept:
            self._session._see_loss()

    def _see_loss(self) -> None:
        self._is_loss_seen = True
        self._was_lost = False
        self._see_loss_of_session()

    def _see_loss_of_session(self) -> None:
        if self._kept is self._session._kept:
            self._session._is_loss_seen = True

    @property
    @abstractmethod
    def _title(self) -> str: ...

    @property
    @abstractmethod
    def _held(self) -> Contender: ...

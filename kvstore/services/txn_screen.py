"""Measures writes that may read much before they are proposed, so that one that is too costly changes nothing.

The measurement uses this member's current state, which may differ from the one that apply meets. So it is no promise,
and apply enforces the same limits (mvcc/entry_cost.py).
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, TypeVar, final

import structlog

from kvstore.auth.requests import refuse_txn
from kvstore.errors import NOT_APPLIED, RESPONSE_MEMORY_FULL, KvError, not_applied
from kvstore.mvcc.entry_cost import EntryCost
from kvstore.mvcc.meter import Meter
from kvstore.rpc.server.base import UNEXPECTED, Call
from kvstore.server.background import Background
from kvstore.server.server import KvServer
from kvstore.state.checks import AnyTxn
from kvstore.state.txn import measure_txn

log = structlog.get_logger(__name__)

MEASURED_MAX: Final = 16  # at the same time: each holds a view, and takes a slice in every turn of the loop

Message = TypeVar("Message")


@final
class TxnScreen:
    def __init__(self, server: KvServer, background: Background) -> None:
        self._server = server
        self._background = background
        self._slots = asyncio.Semaphore(MEASURED_MAX)

    def admit(
        self,
        calls: list[tuple[Call, Message]],
        costly: Callable[[Message], Sequence[AnyTxn]],
        later: Callable[[list[tuple[Call, Message]]], None],
    ) -> list[tuple[Call, Message]]:
        """Return the calls that need no measuring. Each other one is refused, or passed to `later` once it is measured.

        costly: returns the txns of a request for which `check_txn` returns True.
        """
        cheap = []
        for call, request in calls:
            txns = costly(request)
            if txns:
                self._background.start(self._screen(call, request, txns, later))
            else:
                cheap.append((call, request))
        return cheap

    async def _screen(
        self, call: Call, request: Message, txns: Sequence[AnyTxn], later: Callable[[list[tuple[Call, Message]]], None]
    ) -> None:
        try:
            async with self._slots:
                cost = await self._measure(call, txns)
            # Raising the level rules out a downgrade, so requests that no limit can affect do not raise it.
            if cost.compares.exceeds_share or cost.copies.exceeds_share:
                await self._server.features.prefer_level()
            if not call.cancelled:
                later([(call, request)])
        except KvError as error:
            call.fail(error.fresh())
        except Exception:  # nothing above would answer the caller
            log.exception("could not measure a transaction")
            call.fail(UNEXPECTED)

    async def _measure(self, call: Call, txns: Sequence[AnyTxn]) -> EntryCost:
        """Raises KvError."""
        store, cost = self._server.store, EntryCost()
        if call.cancelled:
            return cost
        if store.auth.enabled:
            who = self._server.auth.identify(call)
            # Apply refuses these, and their caller must not learn how much the keys hold.
            txns = [txn for txn in txns if refuse_txn(store.auth, who, txn) is None]
        meter = Meter(store.responses, cost.ranges)
        try:
            with store.view() as view:
                for txn in txns:
                    await measure_txn(view, txn, cost, meter)
        except KvError as error:
            if error == RESPONSE_MEMORY_FULL or error.message.startswith(NOT_APPLIED):
                raise
            raise not_applied(error.message.removeprefix("kvstore: ")) from None
        finally:
            meter.release()
        return cost

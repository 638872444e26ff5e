"""Reads, writes and watches the keys that hold results."""

import asyncio
import math
import os
import queue
import time
from collections.abc import Callable, Collection, Generator, Sequence
from typing import Final, TypeAlias, cast

from celery import exceptions

from kvstore.client import Client, txn
from kvstore.client.background_loop import loop_thread
from kvstore.client.errors import ClientError, Compacted
from kvstore.client.types import GetResult, KeyValue, TxnResult
from kvstore.common.transactions import AnyTxn
from kvstore.contrib.celery.clients import RETRY_SECONDS, client_on, is_outage
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.rpc_pb2 import Compare

Arrival: TypeAlias = tuple[bytes, bytes] | ClientError  # a key with its value, or the error that has ended a watch

INTERVAL_SECONDS: Final = 0.5
READ_BATCH: Final = 64  # below the limit on the operations of a transaction
# The first read gets at least this long, so that even a very short timeout finds a result that already exists.
READ_SECONDS_MIN: Final = 1.0
WATCHES_MAX: Final = 64  # for more keys, one watch covers their common prefix
NOT_READ: Final = 0  # in place of a revision: the keys' current values have yet to be read


async def read(client: Client, keys: Sequence[bytes]) -> tuple[dict[bytes, bytes], int]:
    """Return the values of the keys that exist, and a revision that is no newer than any of the reads."""
    values = {}
    revision = NOT_READ
    for start in range(0, len(keys), READ_BATCH):
        batch = await client.txn(then=[txn.get(key) for key in keys[start : start + READ_BATCH]])
        if revision == NOT_READ:
            revision = batch.header.revision
        for response in batch.responses:
            for stored in cast(GetResult, response).kvs:
                values[stored.key] = stored.value
    return values, revision


def _under_way(transaction: AnyTxn) -> KeysTxnRequest:
    """Return the request for a write that must leave the last of the store to other programs."""
    request = KeysTxnRequest.FromString(transaction.SerializeToString())  # etcd's message has the same encoding
    request.is_under_way = True
    return request


async def commit(client: Client, transaction: AnyTxn) -> TxnResult:
    response = await client._calls.mutate(lambda endpoint: endpoint.keys.Txn, _under_way(transaction), timeout=None)
    return TxnResult.of(response)


async def put(client: Client, key: bytes | str, value: bytes | str, ttl: float | None) -> None:
    await commit(client, txn.txn(then=[txn.put(key, value, ttl=ttl)]))


async def replace(client: Client, key: bytes, value: bytes | str, ttl: float | None, revision: int) -> KeyValue | None:
    """Write the key unless it has changed after `revision`. Otherwise return its current state."""
    is_unchanged = Compare(key=key, target=Compare.MOD, result=Compare.LESS, mod_revision=revision + 1)
    request = _under_way(txn.txn([is_unchanged], then=[txn.put(key, value, ttl=ttl)], otherwise=[txn.get(key)]))
    # The comparison makes the request idempotent.
    response = await client._calls.repeat(lambda endpoint: endpoint.keys.Txn, request, timeout=None)
    if response.succeeded:
        return None
    return GetResult.of(response.responses[0].response_range).kvs[0]


def updates(
    url: str,
    pending: Collection[bytes],
    timeout: float | None,
    interval: float | None,
    on_interval: Callable[[], object] | None,
) -> Generator[tuple[bytes, bytes]]:
    """Yield each key with its current value and with all later ones, until the caller has emptied `pending`."""
    deadline = math.inf if timeout is None else time.monotonic() + timeout
    thread = loop_thread()
    client = client_on(thread, url)
    values, revision = thread.run(_first_read(client, list(pending), timeout))
    yield from values.items()
    if not pending:
        return

    arrivals: queue.Queue[Arrival] = queue.Queue()
    following = asyncio.run_coroutine_threadsafe(_follow(client, list(pending), revision, arrivals.put), thread.loop)
    try:
        while pending:
            remaining = deadline - time.monotonic()
            if remaining <= 0 and arrivals.empty():
                raise exceptions.TimeoutError(f"no result within {timeout} s")

            update = _next_update(arrivals, min(remaining, interval or INTERVAL_SECONDS))
            if update is not None:
                key, value = update
                if key in pending:
                    yield key, value
            if on_interval is not None:
                on_interval()
    finally:
        following.cancel()


async def _first_read(client: Client, keys: Sequence[bytes], timeout: float | None) -> tuple[dict[bytes, bytes], int]:
    """Like `read`, but return no values and NOT_READ if the cluster does not respond in time."""
    seconds = None if timeout is None else max(timeout, READ_SECONDS_MIN)
    try:
        async with asyncio.timeout(seconds):
            return await read(client, keys)
    except TimeoutError:
        return {}, NOT_READ
    except ClientError as error:
        if not is_outage(error):
            raise
        return {}, NOT_READ


def _next_update(arrivals: queue.Queue[Arrival], seconds: float) -> tuple[bytes, bytes] | None:
    """Return a key with its new value, or None if none arrives in time. Raises the error of a failed watch."""
    try:
        arrival = arrivals.get(timeout=max(seconds, 0))
    except queue.Empty:
        return None
    if isinstance(arrival, ClientError):
        raise arrival
    return arrival


async def _follow(client: Client, keys: Sequence[bytes], revision: int, receive: Callable[[Arrival], None]) -> None:
    """Pass on the keys' writes after `revision`, through any outage. With NOT_READ, begin with their values."""
    groups = [keys] if len(keys) > WATCHES_MAX else [[key] for key in keys]
    await asyncio.gather(*[_watch(client, group, revision, receive) for group in groups])


async def _watch(client: Client, keys: Sequence[bytes], revision: int, receive: Callable[[Arrival], None]) -> None:
    own_keys = set(keys)
    prefix = os.path.commonprefix(keys)  # noqa: RUF071 (these are not paths)
    while True:
        try:
            if revision == NOT_READ:
                values, revision = await read(client, keys)
                for item in values.items():
                    receive(item)
            async with client.watch(prefix, prefix=len(keys) > 1, start_revision=revision + 1, only="PUT") as watch:
                async for event in watch.events():
                    if event.kv.key in own_keys:
                        receive((event.kv.key, event.kv.value))
        except ClientError as error:
            if not (is_outage(error) or isinstance(error, Compacted)):
                receive(error)
                return
        revision = NOT_READ
        await asyncio.sleep(RETRY_SECONDS)

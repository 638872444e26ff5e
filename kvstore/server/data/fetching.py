"""Fetches a snapshot from other members, whose side is in sharing.py.

One member, the *first source*, makes a frozen copy of its store and lists the files. They are then downloaded from it
and from any other member that has them too (transfer.py). If the first source fails, the next member takes its place.
Data that has already arrived is kept for the files that the new frozen copy also has.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Final, TypeAlias, final

import structlog

from kvstore.errors import Code, KvError
from kvstore.mvcc.slices import in_thread
from kvstore.pb.peer_pb2 import OpenStateRequest, OpenStateResponse, ReadStateRequest
from kvstore.server.data.snapshot_writer import FolderWriter
from kvstore.server.data.transfer import SOURCE_ERRORS, Transfer
from kvstore.server.members.leader_calls import OPEN_STATE, READ_STATE, Ask
from raft.snapshot import SnapshotArrival, SnapshotFile, SnapshotHeader
from raft.transport.snapshot_codec import decode_header
from raft.types import SnapshotMeta

log = structlog.get_logger(__name__)

# Prepares this member to receive the snapshot with the given header, as SnapshotReceiver.begin does.
BeginArrival: TypeAlias = Callable[[SnapshotHeader], Awaitable[SnapshotArrival]]
# Takes the first source's id, and returns a context manager that records the transfer in the metrics.
TransferMeter: TypeAlias = Callable[[int], AbstractContextManager[object]]

OPEN_SECONDS: Final = 600.0  # a source may need this long to compute the checksums of a large state
RELEASE_SECONDS: Final = 5.0

NO_SOURCE: Final = KvError(Code.NOT_FOUND, "etcdserver: no other member could provide a snapshot")


async def fetch(
    ask: Ask, own_id: int, members: list[int], begin: BeginArrival, meter: TransferMeter = nullcontext
) -> SnapshotMeta:
    """Fetch a snapshot from `members`. Returns once all files have arrived and `SnapshotArrival.finish` is done.

    `ask` calls an RPC of another member. Raises NO_SOURCE if no member can provide a snapshot. Errors from `begin` and
    from the SnapshotArrival propagate.
    """
    for first in members:
        others = [member for member in members if member != first]
        try:
            return await _fetch_from(ask, own_id, first, others, begin, meter)
        except SOURCE_ERRORS as error:
            log.warning("could not fetch a snapshot from a member", member=f"{first:x}", reason=str(error))
    raise NO_SOURCE.fresh()


async def _fetch_from(
    ask: Ask, own_id: int, first: int, others: list[int], begin: BeginArrival, meter: TransferMeter
) -> SnapshotMeta:
    request = OpenStateRequest(member=own_id).SerializeToString()
    frozen_copy = OpenStateResponse.FromString(await ask(first, OPEN_STATE, request, OPEN_SECONDS))
    header = decode_header(frozen_copy.header, first)

    with meter(first):
        arrival = await begin(header)
        try:
            await Transfer(ask, first, frozen_copy.number, header, arrival).run(others)
            await arrival.finish()
        finally:
            arrival.abandon()  # has no effect after `finish`

    await _release_copy(ask, first, frozen_copy.number)
    return header.meta


async def _release_copy(ask: Ask, source: int, copy_number: int) -> None:
    """Let the source remove its frozen copy now. If this call fails, the copy expires by itself."""
    request = ReadStateRequest(number=copy_number, done=True).SerializeToString()
    with suppress(KvError):
        await ask(source, READ_STATE, request, RELEASE_SECONDS)


def begin_in_folder(writer: FolderWriter) -> BeginArrival:
    """Return a `begin` callback for `fetch` that writes into the data directory of a member that is not running."""

    async def begin(header: SnapshotHeader) -> SnapshotArrival:
        received = await in_thread(lambda: writer.begin(header.meta, header.files))
        return _FolderArrival(writer, header.files, [received[file.name] for file in header.files])

    return begin


@final
class _FolderArrival(SnapshotArrival):
    """Passes a fetched snapshot to a FolderWriter, whose methods block."""

    def __init__(self, writer: FolderWriter, files: list[SnapshotFile], offsets: list[int]) -> None:
        self.offsets = offsets
        self._writer = writer
        self._files = files

    async def write(self, file: int, offset: int, data: bytes) -> None:
        await in_thread(partial(self._writer.write, self._files[file].name, offset, data))

    async def finish(self) -> None:
        await in_thread(self._writer.finish)

    def abandon(self) -> None:
        pass

"""Fetches a snapshot from another member, whose side is in sharing.py.

The *source* makes a frozen copy of its store and lists the files, which are then downloaded (transfer.py). If the
source fails, the next member takes its place. Complete files are kept if the next frozen copy has them too.
A failure of the receiver ends the fetch, since another source would not help and has none of the complete files.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Final, TypeAlias, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import KvError
from kvstore.pb.peer_pb2 import OpenStateRequest, OpenStateResponse, ReadStateRequest
from kvstore.store.data.snapshots.snapshot_writer import FolderWriter, InvalidSnapshot
from kvstore.store.data.snapshots.stalls import STALL_SECONDS
from kvstore.store.data.snapshots.transfer import Transfer
from kvstore.store.membership.leader_calls import OPEN_STATE, READ_STATE, Ask
from kvstore.store.state.mvcc.slices import in_thread
from raft.errors import MalformedMessage
from raft.snapshot import SnapshotArrival, SnapshotFailed, SnapshotFile, SnapshotHeader
from raft.transport.snapshot_codec import decode_header
from raft.types import SnapshotMeta

log = structlog.get_logger(__name__)

# Prepares this member to receive the snapshot with the given header, as SnapshotReceiver.begin does.
BeginArrival: TypeAlias = Callable[[SnapshotHeader], Awaitable[SnapshotArrival]]
# Takes the source's id, and returns a context manager that records the transfer in the metrics.
TransferMeter: TypeAlias = Callable[[int], AbstractContextManager[object]]

RELEASE_SECONDS: Final = 5.0


async def fetch(
    ask: Ask, own_id: int, members: list[int], begin: BeginArrival, meter: TransferMeter = nullcontext, index: int = 0
) -> SnapshotMeta:
    """Fetch a snapshot from the first of `members` that provides one. Raises SnapshotFailed, OSError.

    `ask` calls an RPC of another member. The snapshot includes the entry `index`, or by default all committed ones.
    """
    request = OpenStateRequest(member=own_id, index=index, accepts_tags=True).SerializeToString()
    reason = "no other member has one"
    for source in members:
        try:
            return await _fetch_from(ask, source, request, begin, meter)
        except (KvError, DecodeError, MalformedMessage, SnapshotFailed) as error:
            if _is_own_failure(error):
                raise
            reason = str(error)
            log.warning("could not fetch a snapshot from a member", member=f"{source:x}", reason=reason)
    raise SnapshotFailed(f"could not fetch a snapshot: {reason}")


def _is_own_failure(error: Exception) -> bool:
    is_invalid = isinstance(error, InvalidSnapshot) or isinstance(error.__cause__, InvalidSnapshot)  # raft wraps it
    return isinstance(error, SnapshotFailed) and not is_invalid


async def _fetch_from(ask: Ask, source: int, request: bytes, begin: BeginArrival, meter: TransferMeter) -> SnapshotMeta:
    frozen_copy = OpenStateResponse.FromString(await ask(source, OPEN_STATE, request, STALL_SECONDS))
    header = decode_header(frozen_copy.header, source)

    try:
        with meter(source):
            await _receive(Transfer(ask, source, frozen_copy.number, header.files), header, begin)
    except SnapshotFailed, OSError, DecodeError, MalformedMessage:
        # Not after a KvError: the source may be gone, or have restarted and given the number to another frozen copy.
        await _release_copy(ask, source, frozen_copy.number, failed=True)
        raise
    await _release_copy(ask, source, frozen_copy.number, failed=False)
    return header.meta


async def _receive(transfer: Transfer, header: SnapshotHeader, begin: BeginArrival) -> None:
    arrival = await begin(header)
    source = f"{transfer.source:x}"
    missing_bytes = header.size - sum(arrival.offsets)
    log.info("fetching a snapshot", member=source, bytes=header.size, missing_bytes=missing_bytes)
    try:
        await transfer.run(arrival)
        log.info("fetched a snapshot", bytes_by_member={source: missing_bytes})
        await arrival.finish()
    finally:
        arrival.abandon()  # has no effect after `finish`


async def _release_copy(ask: Ask, source: int, copy_number: int, *, failed: bool) -> None:
    """Let the source remove its frozen copy now. If this call fails, the copy expires by itself."""
    request = ReadStateRequest(number=copy_number, done=True, failed=failed).SerializeToString()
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

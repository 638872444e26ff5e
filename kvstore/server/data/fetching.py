"""Fetches a snapshot from several members in parallel.

    the first source   OpenState: a frozen copy, and the checksums of its files
                       ReadState: chunks of those files
    all other sources  OpenState: which of these files they have too
                       ReadState: chunks of those files

RocksDB never modifies a file, so members whose stores began as snapshots of one another share their older files, under
the same names. Members that were bootstrapped together share none; then the first source provides everything.

A file is accepted when its checksum matches, no matter which member sent which chunk. If the first source fails, the
next one makes a frozen copy, and data already received for files that it also has is not sent again (FolderWriter).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Final, TypeAlias, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import TIMEOUT_CONNECTION_LOST, Code, KvError
from kvstore.mvcc.slices import in_thread
from kvstore.pb.peer_pb2 import OpenStateRequest, OpenStateResponse, ReadStateRequest, ReadStateResponse
from kvstore.server.data.snapshots import CorruptFile, FolderWriter
from kvstore.server.members.leader_calls import OPEN_STATE, READ_STATE, Ask
from raft.errors import MalformedMessage
from raft.snapshot import SnapshotArrival, SnapshotFile, SnapshotHeader
from raft.transport.snapshot_codec import decode_header, decode_piece, encode_header
from raft.types import SnapshotMeta

log = structlog.get_logger(__name__)

Watch: TypeAlias = Callable[[int], AbstractContextManager[object]]
Begin: TypeAlias = Callable[[SnapshotHeader], Awaitable[SnapshotArrival]]  # the signature of SnapshotReceiver.begin

OPEN_SECONDS: Final = 600.0  # a source may need this long to compute the checksums of a large state
COMPARE_SECONDS: Final = 5.0
READ_SECONDS: Final = 60.0  # read timeout; long, because the source may throttle its sending rate
CONCURRENT_FILES: Final = 4  # files fetched in parallel from each member, to hide the network's latency
AHEAD_BYTES: Final = 512 << 10  # how many bytes of one file are requested in parallel
TRIES: Final = 5  # attempts to read a piece from the first source, one second apart

NOBODY: Final = KvError(Code.NOT_FOUND, "etcdserver: no other member could provide a snapshot")
# Errors that are the fault of the source, not of this member.
_PEER_ERRORS: Final = (KvError, DecodeError, MalformedMessage, CorruptFile)


async def fetch(ask: Ask, own: int, members: list[int], begin: Begin, watch: Watch = nullcontext) -> SnapshotMeta:
    """Fetch a snapshot from `members`. Returns once all files have arrived and `SnapshotArrival.finish` is done.

    `own` is this member's ID. The context manager `watch(member)` is held while that member is the first source. Raises
    NOBODY if no member can provide a snapshot. Errors from `begin` and from the SnapshotArrival propagate.
    """
    for first in members:
        try:
            request = OpenStateRequest(member=own).SerializeToString()
            opened = OpenStateResponse.FromString(await ask(first, OPEN_STATE, request, OPEN_SECONDS))
            header = decode_header(opened.header, first)
            others = [member for member in members if member != first]
            with watch(first):
                arrival = await begin(header)
                try:
                    await _Transfer(ask, first, opened.number, header, arrival).run(others)
                    await arrival.finish()
                finally:
                    arrival.abandon()
        except _PEER_ERRORS as error:
            log.warning("could not fetch a snapshot from a member", member=f"{first:x}", reason=str(error))
        else:
            done = ReadStateRequest(number=opened.number, done=True).SerializeToString()
            with suppress(KvError):
                await ask(first, READ_STATE, done, COMPARE_SECONDS)
            return header.meta
    raise NOBODY.fresh()


@final
class _Transfer:
    """Fetches the files of one frozen copy."""

    def __init__(self, ask: Ask, first: int, number: int, header: SnapshotHeader, arrival: SnapshotArrival) -> None:
        self._ask = ask
        self._first = first
        self._number = number
        self._header = header
        self._files = header.files
        self._arrival = arrival
        self._here = list(arrival.offsets)  # how many bytes of each file have arrived
        # The indexes of the incomplete files that are not being fetched.
        self._left = [at for at, file in enumerate(self._files) if self._here[at] < file.size]
        self._common: dict[int, set[int]] = {}  # for each member, the indexes of the files that it also has
        self._given: dict[int, int] = {}  # by member: the bytes that it has sent

    async def run(self, others: list[int]) -> None:
        found = await asyncio.gather(*[self._compare(other) for other in others])
        self._common = dict(zip(others, found, strict=True))
        self._left.sort(key=lambda at: -sum([at in common for common in found]))
        work = [self._take_rest() for _ in range(CONCURRENT_FILES)]
        work += [self._take_common(other) for other in others for _ in range(CONCURRENT_FILES)]
        tasks = [asyncio.create_task(one) for one in work]
        try:
            await asyncio.gather(*tasks)
            await self._take_rest()  # fetch the files that other sources failed to provide
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        log.info("fetched a snapshot", bytes_by_member={f"{member:x}": size for member, size in self._given.items()})

    async def _compare(self, member: int) -> set[int]:
        request = OpenStateRequest(header=encode_header(self._header)).SerializeToString()
        try:
            answer = OpenStateResponse.FromString(await self._ask(member, OPEN_STATE, request, COMPARE_SECONDS))
        except _PEER_ERRORS as error:
            log.info("member cannot provide snapshot files", member=f"{member:x}", reason=str(error))
            return set()
        return set(answer.common)

    async def _take_rest(self) -> None:
        """Fetch the remaining files from the first source, beginning with those that no other source has."""
        while self._left:
            await self._take(self._left.pop(), self._first)

    async def _take_common(self, member: int) -> None:
        while (at := next((one for one in self._left if one in self._common[member]), None)) is not None:
            self._left.remove(at)
            try:
                await self._take(at, member)
            except _PEER_ERRORS as error:
                log.info("could not fetch a snapshot file from a member", member=f"{member:x}", reason=str(error))
                self._left.append(at)
                if isinstance(error, KvError) and error.code is Code.NOT_FOUND:
                    self._common[member].discard(at)  # a RocksDB compaction has removed that member's copy
                else:
                    self._common[member].clear()

    async def _take(self, at: int, member: int) -> None:
        file = self._files[at]
        began = self._here[at]
        size = 0
        try:
            while self._here[at] < file.size:
                # The source chooses the piece size, so fetch one piece first and then the others in parallel.
                offsets = range(self._here[at], min(self._here[at] + AHEAD_BYTES, file.size), size or file.size)
                reads = [self._read(at, offset, member) for offset in offsets]
                pieces = await asyncio.gather(*reads, return_exceptions=True)
                for piece in pieces:  # keep the pieces that precede the first failed read
                    if isinstance(piece, BaseException):
                        raise piece
                    await self._arrival.write(at, self._here[at], piece)
                    self._here[at] += len(piece)
                    self._given[member] = self._given.get(member, 0) + len(piece)
                    size = size or len(piece)
        except CorruptFile:
            self._here[at] = 0
            if not began:
                raise
            # The corrupt bytes may come from an earlier, interrupted transfer, so fetch the whole file again.
            await self._take(at, member)

    async def _read(self, at: int, offset: int, member: int) -> bytes:
        file = self._files[at]
        request = ReadStateRequest(file=at, offset=offset)
        if member == self._first:
            request.number = self._number
        else:
            request.name, request.size = file.name, file.size
        answer = ReadStateResponse.FromString(await self._try(member, request.SerializeToString()))
        piece = decode_piece(answer.piece)
        if (piece.file, piece.offset) != (at, offset) or offset + len(piece.data) > file.size:
            raise MalformedMessage("received a snapshot chunk other than the requested one")
        return piece.data

    async def _try(self, member: int, request: bytes) -> bytes:
        for _ in range(TRIES - 1 if member == self._first else 0):
            try:
                return await self._ask(member, READ_STATE, request, READ_SECONDS)
            except KvError as error:
                if error != TIMEOUT_CONNECTION_LOST:
                    raise
                await asyncio.sleep(1)
        return await self._ask(member, READ_STATE, request, READ_SECONDS)


def into(writer: FolderWriter) -> Begin:
    """Return a `begin` callback for `fetch` that writes into the data directory of a member that is not running."""

    async def begin(header: SnapshotHeader) -> SnapshotArrival:
        here = await in_thread(lambda: writer.begin(header.meta, header.files))
        return _Arrival(writer, header.files, [here[file.name] for file in header.files])

    return begin


@final
class _Arrival(SnapshotArrival):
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
